//! Writes orders to MySQL or MariaDB, each exactly once. It needs `DATABASE_URL`. Orders that are malformed or break a
//! constraint go to the stream `orders-dead`. `cargo test` checks the implementation of `SinkDatabase`. If instances
//! overlap, as in a rolling deploy, give the broker a `lease_store`. For TLS to Amazon RDS, add `SslOpts` with its root
//! certificates in `pool`, because a URL cannot name them.
//!
//! ```toml
//! anyhow = "1"
//! kinesis-stream = { path = "../kinesis-stream", features = ["contract", "json"] }
//! mysql_async = { version = "0.37", default-features = false, features = ["default-rustls"] }
//! serde = { version = "1", features = ["derive"] }
//! tokio = { version = "1", features = ["full"] }
//! tracing-subscriber = "0.3"
//! ```
//!
//! Without AWS, use the variables that `kinesis-stream serve orders` prints, and run
//! `echo '{"id": 1, "customer": 3}' | kinesis-stream put`.

use std::time::Duration;

use anyhow::Context;
use kinesis_stream::{DatabaseFault, DatabaseSink, SinkDatabase, SinkKey, payload, prelude::*};
use mysql_async::{DriverError, Error, Opts, OptsBuilder, Pool, Result, Transaction, TxOpts, prelude::Queryable};

// Both tables need InnoDB, because MyISAM ignores a rollback. Unlike text, `varbinary` does not ignore case.
const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS orders (id bigint NOT NULL CHECK (id >= 0), customer bigint NOT NULL) ENGINE = InnoDB;
    CREATE TABLE IF NOT EXISTS sink_states (consumer varbinary(255), stream varbinary(255), shard varbinary(128),
        state varbinary(4000) NOT NULL, PRIMARY KEY (consumer, stream, shard)) ENGINE = InnoDB";

pub(crate) struct MySql(pub(crate) Pool);

impl SinkDatabase for MySql {
    type Transaction = Transaction<'static>;
    type Error = Error;

    async fn create(&self, key: &SinkKey) -> Result<()> {
        let create = "INSERT IGNORE INTO sink_states VALUES (?, ?, ?, '')";
        self.0.get_conn().await?.exec_drop(create, (key.consumer(), key.stream(), key.shard())).await
    }

    async fn begin(&self, timeout: Duration) -> Result<Self::Transaction> {
        let mut transaction = self.0.start_transaction(TxOpts::default()).await?;
        // The server would keep the locks of a dead host for 8 hours. With `autocommit`, a statement after a deadlock
        // would take effect alone. The pool resets the settings after each use.
        let idle = timeout.as_millis().div_ceil(1_000);
        let limits = format!("wait_timeout = {idle}, innodb_lock_wait_timeout = {}", idle.div_ceil(3));
        transaction.query_drop(format!("SET SESSION autocommit = 0, {limits}")).await?;
        Ok(transaction)
    }

    async fn lock(&self, transaction: &mut Self::Transaction, key: &SinkKey) -> Result<Option<String>> {
        let lock = "SELECT state FROM sink_states WHERE consumer = ? AND stream = ? AND shard = ? FOR UPDATE";
        transaction.exec_first(lock, (key.consumer(), key.stream(), key.shard())).await
    }

    async fn store(&self, transaction: &mut Self::Transaction, key: &SinkKey, state: &str) -> Result<()> {
        let store = "UPDATE sink_states SET state = ? WHERE consumer = ? AND stream = ? AND shard = ?";
        transaction.exec_drop(store, (state, key.consumer(), key.stream(), key.shard())).await
    }

    async fn commit(&self, transaction: Self::Transaction) -> Result<()> {
        transaction.commit().await
    }

    async fn rollback(&self, transaction: Self::Transaction) -> Result<()> {
        transaction.rollback().await
    }

    fn fault(&self, error: &Error) -> DatabaseFault {
        match error {
            Error::Server(refusal) => fault_of(refusal.code, &refusal.state),
            Error::Driver(DriverError::StmtParamsNumberExceedsLimit { .. }) => DatabaseFault::TOO_LARGE,
            Error::Io(_) | Error::Driver(DriverError::ConnectionClosed | DriverError::PacketOutOfOrder) => {
                DatabaseFault::OUTAGE
            }
            _ => DatabaseFault::SETUP,
        }
    }
}

fn fault_of(number: u16, sqlstate: &str) -> DatabaseFault {
    match (number, sqlstate.get(..2).unwrap_or_default()) {
        // A row that has changed, a lock wait timeout, a deadlock.
        (1020 | 1205 | 1213, _) => DatabaseFault::CONFLICT,
        // Beyond `max_allowed_packet`, the cache of the binary log, the lock table, 65,535 parameters, or a time limit.
        (1153 | 1197 | 1206 | 1390 | 1969 | 3024, _) => DatabaseFault::TOO_LARGE,
        // A foreign key, whose parent row may still come.
        (1216 | 1452, _) => DatabaseFault::UNKNOWN,
        // A full disk, too many connections, a server that is read-only or stops, a killed statement or connection.
        (1021 | 1114 | 1203 | 1226 | 1290 | 1792 | 1836 | 4031, _) | (_, "08" | "70") => DatabaseFault::OUTAGE,
        // An ambiguous column has the SQLSTATE of a constraint.
        (1052, _) => DatabaseFault::SETUP,
        // A character that a character set lacks, a subquery with several rows, a value that is refused, a view's check
        // option, `SIGNAL`, a constraint.
        (1267 | 1270 | 1271 | 1300 | 1366 | 1977 | 3988 | 1242 | 1265 | 1411 | 1525 | 3751 | 1369 | 1644 | 3819, _)
        | (_, "22" | "23") => DatabaseFault::BAD_ROW,
        _ => DatabaseFault::SETUP,
    }
}

#[derive(serde::Deserialize)]
struct Order {
    id: i64,
    customer: i64,
}

/// This must return each error, and run no statement that commits, such as `CREATE TABLE`.
async fn insert(transaction: &mut Transaction<'static>, orders: &[Delivery<Order>]) -> Result<()> {
    let values: Vec<i64> = orders.iter().map(Delivery::payload).flat_map(|order| [order.id, order.customer]).collect();
    let rows = vec!["(?, ?)"; orders.len()].join(", ");
    transaction.exec_drop(format!("INSERT INTO orders (id, customer) VALUES {rows}"), values).await
}

pub(crate) fn pool(options: Opts) -> Pool {
    // Just after a failover, the host name may lead to the old writer. The pool would keep that connection forever.
    let lifetime = options.abs_conn_ttl().unwrap_or(Duration::from_secs(30));
    let limits = options.pool_opts().clone().with_abs_conn_ttl(Some(lifetime));
    // When the pool resets a connection, MySQL returns to the server's character set, which may be latin1.
    Pool::new(OptsBuilder::from_opts(options).pool_opts(limits).setup(vec!["SET NAMES utf8mb4"]))
}

pub(crate) async fn connect() -> anyhow::Result<MySql> {
    let pool = pool(Opts::from_url(&std::env::var("DATABASE_URL").context("set DATABASE_URL")?)?);
    pool.get_conn().await?.query_drop(SCHEMA).await?;
    Ok(MySql(pool))
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().init();
    let sink = DatabaseSink::new(connect().await?);
    let broker = KinesisBroker::new().consumer("order-table").close_on_signals().connect().await?;
    let orders = KinesisStream::reliable("orders").dead_letter("orders-dead").dead_letter_if_missing(1);
    let orders = broker.subscribe(sink.resume(orders.stop_after_rejections(100))).await?;
    let written = sink.write(orders.decode_each(payload::json), insert).await;
    broker.shutdown().await?;
    Ok(written?)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_database_keeps_the_contract() -> anyhow::Result<()> {
    kinesis_stream::contract::run_database(connect().await?, connect().await?).await;
    Ok(())
}
