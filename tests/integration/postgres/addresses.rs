//! Connection strings that must lead to the server to which they lead libpq.

use kinesis_stream::{KinesisError, LeaseStore, PostgresLeaseStore};
use tokio::time::{Duration, timeout};

use super::{
    connect_to,
    job::{Job, insert},
    servers::Server,
};

async fn use_table(connection: &str, table: &str) {
    let store = PostgresLeaseStore::new(connection, table).unwrap().create_if_missing();
    store.leases("default", "stream").await.unwrap();
}

#[tokio::test]
#[ignore = "needs PostgreSQL's programs"]
async fn a_later_host_replaces_an_earlier_one() {
    let (one, two) = (Server::primary(), Server::primary());
    let [first, second] = [one.port, two.port];
    use_table(&format!("postgres://postgres@127.0.0.1:{first}/postgres?host=localhost&port={second}"), "a").await;
    use_table(&format!("host=127.0.0.1 port={first} user=postgres host=localhost port={second}"), "b").await;
    for (server, tables) in [(one, 0), (two, 2)] {
        let admin = connect_to(&server.url()).await;
        assert_eq!(admin.query("SELECT FROM pg_tables WHERE schemaname = 'public'", &[]).await.unwrap().len(), tables);
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL's programs"]
async fn an_at_sign_in_the_query_is_part_of_its_value() {
    let server = Server::primary();
    let admin = connect_to(&server.url()).await;
    admin.batch_execute("CREATE ROLE guarded LOGIN SUPERUSER PASSWORD 'p@localhost'").await.unwrap();
    use_table(&format!("postgres://127.0.0.1:{}/postgres?user=guarded&password=p@localhost", server.port), "a").await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL's programs"]
async fn a_unix_socket_needs_no_tls_in_any_mode() {
    let server = Server::primary();
    server.admit("local all all trust\nhost");
    for mode in ["require", "verify-full"] {
        use_table(&format!("host={} port={} user=postgres sslmode={mode}", server.file(""), server.port), "a").await;
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL's programs"]
async fn channel_binding_without_tls_is_a_wrong_setup() {
    let server = Server::primary();
    let job = Job::at(server.url(), 1, 0..1).await;
    job.sql("CREATE ROLE guarded LOGIN SUPERUSER PASSWORD 'right'").await;
    for login in ["postgres@", "guarded:right@"] {
        let sink = job.sink_at(&format!("{}?channel_binding=require", server.url().replace("postgres@", login)));
        let written = job.backfill(sink, async |transaction, rows| insert(&job.table, transaction, rows).await);
        let error = timeout(Duration::from_secs(20), written).await.expect("the write ends").unwrap_err();
        assert!(
            matches!(error, KinesisError::Invalid { .. }) && error.to_string().contains("channel_binding"),
            "{error}"
        );
    }
}
