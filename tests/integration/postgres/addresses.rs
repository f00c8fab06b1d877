//! Connection strings that must lead to the server to which they lead libpq.

use kinesis_stream::{KinesisError, LeaseStore, PostgresLeaseStore, PostgresSink};
use tokio::time::{Duration, timeout};

use super::{
    connect_to,
    job::{Job, insert},
    log::Log,
    servers::Server,
    shown,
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
    let log = Log::capture();
    use_table(&format!("postgres://postgres@127.0.0.1:{first}/postgres?host=localhost&port={second}"), "a").await;
    use_table(&format!("host=127.0.0.1 port={first} user=postgres host=localhost port={second}"), "b").await;
    assert_eq!(log.with(&["WARN", "replaces"]).len(), 2, "one for each store, which has connected twice");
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

// X3
#[test]
fn a_replaced_host_gets_one_warning_that_names_the_remedy_and_no_value() {
    let table = [
        ("postgres://u:secret@secret/d?host=b", 1),
        ("postgres:///d?host=secret&host=b&host=c", 1),
        ("host=secret password=secret host=b", 1),
        ("host=a port=1 host=a port=2", 1),
        ("hostaddr=127.0.0.1 hostaddr=127.0.0.2", 1),
        ("host=a host=a port=1", 0),
        ("host='' host=a", 0),
        ("host=a,b hostaddr=127.0.0.1,127.0.0.2", 0),
        ("postgres://:1,:2/d?host=a,b", 0),
        ("postgres://a:1/d?port=2", 0),
    ];
    for (connection, warnings) in table {
        let log = Log::capture();
        drop(PostgresLeaseStore::new(connection, "leases").unwrap().max_connections(2));
        assert_eq!(log.with(&["WARN", "commas"]).len(), warnings, "{connection}");
        drop(PostgresSink::new(connection, "positions").unwrap().max_connections(2));
        assert_eq!(log.with(&["WARN", "commas"]).len(), 2 * warnings, "{connection}");
        assert!(log.with(&["secret"]).is_empty(), "{connection}");
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL's programs"]
async fn a_password_with_a_raw_slash_logs_the_store_and_the_sink_in() {
    let server = Server::primary();
    let job = Job::at(server.url(), 1, 0..3).await;
    job.sql("CREATE ROLE guarded LOGIN SUPERUSER PASSWORD 'a/b?c,d:e//f='").await;
    let url = server.url().replace("postgres@", "guarded:a/b?c,d:e//f=@");
    use_table(&url, "leases").await;
    let written =
        job.backfill(job.sink_at(&url), async |transaction, rows| insert(&job.table, transaction, rows).await);
    written.await.unwrap();
    job.reaches(0..3).await;
}

// X3
#[tokio::test]
#[ignore = "needs PostgreSQL's programs"]
async fn the_end_of_a_password_that_libpq_takes_for_the_database_is_not_shown() {
    let server = Server::primary();
    let job = Job::at(server.url(), 1, 0..1).await;
    let log = Log::capture();
    // The user has the name of a host, and the password begins with its port.
    let url = format!("postgres://localhost:{}/secret@localhost/postgres?user=postgres", server.port);
    let of_store = PostgresLeaseStore::new(&url, "leases").unwrap().leases("default", "stream").await.unwrap_err();
    let of_sink = job.backfill(job.sink_at(&url), async |_, _| Ok(())).await.unwrap_err();
    for text in [shown(&of_store), shown(&of_sink)] {
        assert!(text.contains("no such database") && text.contains("%2F") && !text.contains("secret"), "{text}");
    }
    assert!(log.with(&["secret"]).is_empty());
}
