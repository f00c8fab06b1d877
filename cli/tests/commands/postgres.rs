//! The commands on a table in PostgreSQL. `.ci/run postgres` runs those that need a server.

use std::env;

use kinesis_stream_testing::unique;

use super::{Site, finish, tool};

fn url() -> String {
    env::var("EXACTLY_ONCE_POSTGRES").expect(".ci/with-postgres starts a server")
}

async fn site(shards: u32, options: &str) -> Site {
    let postgres = Some((url() + options, unique("Leases")));
    Site { postgres, ..Site::new(shards).await }
}

/// They also run through PgBouncer.
mod anywhere {
    use super::site;
    use crate::{fields, next, subscribe};

    // Z1
    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs PostgreSQL"]
    async fn a_reset_outranks_the_position_of_a_sink() {
        crate::reset_under_a_sink(&site(1, "?sslmode=disable").await).await;
    }

    // A3, E2
    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs PostgreSQL"]
    async fn the_commands_show_and_move_a_consumer() {
        let site = site(2, "?sslmode=disable").await;
        site.put(&["a", "b", "c", "d"]).await;
        let broker = site.broker("worker-1").await;
        let mut records = subscribe(&broker).await;
        next(&mut records, 4).await;
        assert_eq!(fields(&site.run("leases --watch 0s --json").await.json(), "owner"), ["worker-1", "worker-1"]);
        assert_eq!(fields(&site.run("lag --json").await.json(), "lag_seconds"), [0.0, 0.0]);

        assert!(site.run("reset --to horizon --apply").await.failed(3).contains("worker-1 holds"));
        site.run("reset --to horizon --apply --force").await.done();
        assert_eq!(next(&mut records, 4).await, ["a", "b", "c", "d"]);
        let freed = site.run("release --owner worker-1 --apply --force --json").await.json();
        assert_eq!(fields(&freed, "applied"), [true, true]);
        broker.shutdown().await.unwrap();

        site.kinesis.create_stream("returns", 1).await;
        let hint = site.run_on("returns", "leases --watch 0s").await.err;
        assert!(hint.ends_with("It has:\n  --consumer billing --stream orders\n"), "{hint}");
        assert_eq!(site.run("streams orders --json").await.json()[0]["consumers"], serde_json::json!(["billing"]));
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs PostgreSQL"]
    async fn a_missing_table_names_the_options_of_the_tool() {
        let said = site(1, "?sslmode=disable").await.run("lag").await.failed(1);
        assert!(said.contains("there is no such table: check --table and --postgres"), "{said}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL"]
async fn a_server_is_verified_unless_it_is_local_or_the_mode_says_otherwise() {
    let site = site(1, "").await;
    site.put(&["a"]).await;
    super::settle(&site, 1).await;
    let leases = async |options: &str, roots: Option<&str>| {
        let mut command = tool();
        command.args(["leases", "--watch", "0s", "--json", "--stream", "orders", "--consumer", "billing"]);
        command.args(["--endpoint", &site.kinesis.endpoint(), "--table", &site.postgres.as_ref().unwrap().1]);
        command.env("KINESIS_STREAM_POSTGRES", url() + options);
        finish(command.envs(roots.map(|file| ("SSL_CERT_FILE", file))), b"").await
    };
    for options in ["?host=one.db.test&hostaddr=127.0.0.1", "?sslrootcert=system"] {
        let refused = leases(options, None).await.failed(1);
        assert!(refused.contains("invalid peer certificate") && refused.contains("add sslrootcert=FILE"), "{refused}");
    }
    let file = env::var("EXACTLY_ONCE_POSTGRES_CERT").unwrap();
    let verified = format!("?sslmode=verify-full&sslrootcert={file}");
    let table = [("", None), ("?sslmode=require", None), ("?sslrootcert=system", Some(&*file)), (&verified, None)];
    for (options, roots) in table {
        assert_eq!(super::fields(&leases(options, roots).await.json(), "state"), ["free"]);
    }
}

// X3
#[tokio::test(flavor = "multi_thread")]
async fn neither_help_nor_an_error_shows_the_password() {
    let connection = "postgres://user:my@secret@localhost/db";
    let help = finish(tool().args(["leases", "--help"]).env("KINESIS_STREAM_POSTGRES", connection), b"").await.done();
    assert!(help.contains("KINESIS_STREAM_POSTGRES") && !help.contains("secret"), "{help}");
    let site = Site { postgres: Some((connection.to_owned(), "leases".to_owned())), ..Site::new(1).await };
    for (command, cause) in [("leases", "`%40`"), ("leases --kcl", "a table of the KCL is in DynamoDB")] {
        let refused = site.run(command).await.failed(2);
        assert!(refused.contains(cause) && !refused.contains("secret"), "{refused}");
    }
}
