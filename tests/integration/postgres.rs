//! `PostgresLeaseStore` and `PostgresSink`. The tests in this file need no server. `.ci/run postgres` runs the others,
//! and those of `anywhere` once more through PgBouncer.
//!
//! The tests run in parallel on one server, each with tables of its own. A test that restarts the server, counts its
//! locks or holds a transaction open starts an [`Exclusive`](servers::Exclusive) one.

use std::{env, net::TcpListener};

use kinesis_stream::{
    Held, KinesisError, LeaseKey, LeaseStore, PostgresLeaseStore, PostgresSink, StoreErrorKind, Take, Write,
};
use kinesis_stream_support::{chain, unique};
use tokio::time::{Duration, sleep, timeout};
use tokio_postgres::{Client, NoTls};

use crate::log;

mod addresses;
mod anywhere;
mod conflicts;
mod default_mode;
mod format;
mod job;
mod limits;
mod logins;
mod round_trips;
mod servers;
mod settings;
mod standby;
mod statement_mode;
mod tls;
mod wire;

/// The limit of every wait.
const PATIENCE: Duration = Duration::from_mins(1);

/// A table with a new name, and a connection beside the store.
struct Site {
    store: PostgresLeaseStore,
    name: String,
    admin: Client,
}

impl Site {
    async fn new() -> Self {
        Self::at(&url()).await
    }

    async fn at(url: &str) -> Self {
        let name = unique("leases").replace('-', "_").to_lowercase();
        let store = PostgresLeaseStore::new(url, &name).unwrap().create_if_missing();
        Self { store, name, admin: connect_to(url).await }
    }

    /// Runs statements, in which `{table}` is the table.
    async fn run(&self, sql: &str) {
        self.admin.batch_execute(&sql.replace("{table}", &self.name)).await.unwrap();
    }

    async fn count(&self, from: &str) -> i64 {
        let sql = format!("SELECT count(*) FROM {}", from.replace("{table}", &self.name));
        self.admin.query_typed_one(&sql, &[]).await.unwrap().get(0)
    }

    /// Waits until this many statements wait for a lock, in the whole server.
    async fn blocked(&self, statements: i64) {
        let blocked = async {
            while self.count("pg_locks WHERE NOT granted").await != statements {
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(PATIENCE, blocked).await.unwrap_or_else(|_| panic!("{statements} statements should wait for a lock"));
    }
}

fn url() -> String {
    env::var("EXACTLY_ONCE_POSTGRES").expect(".ci/with-postgres starts a server")
}

fn store(table: &str) -> PostgresLeaseStore {
    PostgresLeaseStore::new(&url(), table).unwrap()
}

async fn connect_to(url: &str) -> Client {
    let (client, connection) = tokio_postgres::connect(url, NoTls).await.unwrap();
    tokio::spawn(connection);
    client
}

fn key(shard: &str) -> LeaseKey {
    LeaseKey::new("default", "stream", shard)
}

async fn taken(store: &PostgresLeaseStore, take: Take) -> Held {
    let Write::Applied(row) = store.take(&take).await.unwrap() else { panic!("{take:?} is refused") };
    Held::new(take.key, take.owner, row.epoch)
}

/// All that a log may show of an error.
fn shown(error: &(dyn std::error::Error + 'static)) -> String {
    format!("{} {error:?} {error:#?}", chain(error))
}

// X3
#[test]
fn a_malformed_connection_string_is_refused_and_not_shown() {
    let table = [
        ("host=localhost password=my secret=word", "malformed, or with an unknown option"),
        ("host=localhost password='secret", "malformed"),
        ("postgres://user:my@secret@localhost/db", "write that as `%40`"),
        ("postgres://user:secret@localhost/db?sslmode=verify_full", "invalid value for option `sslmode`"),
        ("postgres://user:secret@localhost/db?sslmode=require&sslrootcert=system", "needs sslmode=verify-full"),
        ("postgres://user:secret@localhost/db?sslcert=secret.pem", "the option `sslcert` is not supported"),
        ("postgres://user:secret@localhost/db?sslmod=require", "the option `sslmod` is not supported"),
        ("host=localhost password=secret gssencmode=disable", "the option `gssencmode` is not supported"),
        ("postgres://localhost/db?password=my&secret=word", "an unknown option"),
        ("postgres://user:m@y?secret=word@localhost/db", "an unknown option"),
        ("postgres://user:secret@localhost/db?port=secret", "invalid value for option `port`"),
        ("postgres://user:1/a?secret=b&c=d@localhost/db", "an unknown option"),
        ("postgres://user:secret/secret@secret@localhost/db", "write that as `%40`"),
        ("postgres://user:secret/secret@localhost:x/db", "invalid value for option `port`"),
        ("postgres://localhost:x/db?password=my@secret", "invalid value for option `port`"),
        ("postgres://user:secret@/db", "it names no host"),
        ("mysql://user:secret@localhost/db", "expected postgres://"),
        ("", "it names no host"),
    ];
    for (connection, cause) in table {
        let error = PostgresLeaseStore::new(connection, "leases").unwrap_err();
        assert!(matches!(error, KinesisError::Invalid { .. }) && error.to_string().contains(cause), "{error}");
        assert!(!shown(&error).contains("secret"), "{error:?}");
    }
    let swapped = PostgresLeaseStore::new("host=localhost", "postgres://user:secret@localhost").unwrap_err();
    assert!(!shown(&swapped).contains("secret"), "{swapped:?}");
}

// X3
#[tokio::test(start_paused = true)]
async fn a_verification_that_a_connector_of_the_user_would_ignore_is_refused() {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    for options in ["sslmode=verify-full", "sslmode=verify-ca", "sslmode=require&sslrootcert=roots.pem"] {
        let connection = format!("postgres://user@{}/db?{options}", silent.local_addr().unwrap());
        let store = PostgresLeaseStore::new(&connection, "leases").unwrap().tls(NoTls);
        let error = store.leases("default", "stream").await.unwrap_err();
        assert!(error.kind() == StoreErrorKind::Unusable && error.to_string().contains("remove tls()"), "{error}");
    }
}

#[test]
fn a_pool_has_1_to_1000_connections() {
    let store = PostgresLeaseStore::new("host=localhost", "leases").unwrap();
    let accepted = [0, 1, 1_000, usize::MAX].map(|most| store.clone().max_connections(most).is_ok());
    assert_eq!(accepted, [false, true, true, false]);
}

// X3
#[test]
fn a_sink_refuses_settings_outside_their_limits_and_shows_no_password() {
    let sink = PostgresSink::new("host=localhost password=secret", "jobs.positions").unwrap();
    assert_eq!(format!("{sink:?}"), r#"PostgresSink { positions: "jobs"."positions", .. }"#);
    assert_eq!([0, 1, 10_000, 10_001].map(|most| sink.clone().batch_size(most).is_ok()), [false, true, true, false]);
    let timeouts = [Duration::ZERO, Duration::from_millis(100), Duration::from_hours(1), Duration::MAX];
    assert_eq!(timeouts.map(|timeout| sink.clone().timeout(timeout).is_ok()), [false, true, true, false]);
    assert!(PostgresSink::new("host=localhost", "").unwrap_err().to_string().contains("table of positions"));
}

// X3
#[tokio::test(start_paused = true)]
async fn a_silent_server_is_a_transient_error_without_the_password() {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let connection = format!("postgres://user:secret@{}/db", silent.local_addr().unwrap());
    let store = PostgresLeaseStore::new(&connection, "jobs.leases").unwrap();
    assert_eq!(format!("{store:?}"), r#"PostgresLeaseStore { table: "jobs"."leases", .. }"#);
    let error = timeout(PATIENCE, store.leases("default", "stream")).await.unwrap().unwrap_err();
    assert_eq!(error.kind(), StoreErrorKind::Temporary);
    assert!(error.to_string().starts_with(r#"PostgreSQL table "jobs"."leases": "#), "{error}");
    assert!(!shown(&error).contains("secret"), "{error:?}");
}
