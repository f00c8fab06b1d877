//! `DatabaseSink` with the `SinkDatabase` of the example for MySQL. `.ci/run mysql` runs these tests on MySQL, and
//! `.ci/run copied` on MariaDB.

#![expect(clippy::unwrap_used, reason = "a failed helper fails the test")]

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use kinesis_stream::{DatabaseFault, DatabaseSink, SinkDatabase, SinkKey, contract, prelude::*};
use kinesis_stream_testing::{Emulator, unique};
use mysql_async::{
    Error, Opts, OptsBuilder, PoolConstraints, PoolOpts, Result, Transaction, TxOpts, Value, prelude::Queryable,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::watch,
    time::{Instant, sleep, timeout},
};

use self::example::MySql;

#[expect(dead_code, reason = "this needs only the database of that program")]
#[path = "../examples/mysql.rs"]
mod example;

/// The database of the example, with one change.
struct Changed(MySql, Change);

#[derive(Clone, Copy, Debug)]
enum Change {
    None,
    IgnoresTimeout,
    /// A statement after the end of the transaction takes effect alone.
    Autocommits,
    /// Each error has this fault.
    Judges(DatabaseFault),
}

impl SinkDatabase for Changed {
    type Transaction = Transaction<'static>;
    type Error = Error;

    async fn create(&self, key: &SinkKey) -> Result<()> {
        self.0.create(key).await
    }

    async fn begin(&self, timeout: Duration) -> Result<Self::Transaction> {
        if let Change::Autocommits = self.1 {
            return self.0.0.start_transaction(TxOpts::default()).await;
        }
        let mut transaction = self.0.begin(timeout).await?;
        if let Change::IgnoresTimeout = self.1 {
            transaction.query_drop("SET SESSION wait_timeout = DEFAULT").await?;
        }
        Ok(transaction)
    }

    async fn lock(&self, transaction: &mut Self::Transaction, key: &SinkKey) -> Result<Option<String>> {
        self.0.lock(transaction, key).await
    }

    async fn store(&self, transaction: &mut Self::Transaction, key: &SinkKey, state: &str) -> Result<()> {
        self.0.store(transaction, key, state).await
    }

    async fn commit(&self, transaction: Self::Transaction) -> Result<()> {
        self.0.commit(transaction).await
    }

    async fn rollback(&self, transaction: Self::Transaction) -> Result<()> {
        self.0.rollback(transaction).await
    }

    fn fault(&self, error: &Error) -> DatabaseFault {
        match self.1 {
            Change::Judges(fault) => fault,
            _ => self.0.fault(error),
        }
    }
}

/// A database of its own, and a stream whose keys are the numbers from 0.
struct Site {
    options: Opts,
    kinesis: Emulator,
    dead_letters: Arc<AtomicUsize>,
}

impl Site {
    async fn new(records: usize, bytes: usize) -> Self {
        let name = unique("shop").replace('-', "_");
        let tables = format!(
            "CREATE DATABASE {name}; CREATE TABLE {name}.sink_states LIKE sink_states;
             CREATE TABLE {name}.numbers (n bigint, data mediumblob)"
        );
        example::connect().await.unwrap().0.get_conn().await.unwrap().query_drop(tables).await.unwrap();
        let options = Opts::from_url(&std::env::var("DATABASE_URL").unwrap()).unwrap();
        let kinesis = Emulator::start();
        kinesis.create_stream("numbers", 1).await;
        for first in (0..records).step_by(100) {
            kinesis
                .put_all("numbers", (first..records.min(first + 100)).map(|n| (n.to_string(), vec![b'.'; bytes])))
                .await;
        }
        let options = OptsBuilder::from_opts(options).db_name(Some(name)).into();
        Self { options, kinesis, dead_letters: Arc::default() }
    }

    fn database(&self, change: Change) -> Changed {
        Changed(MySql(example::pool(self.options.clone())), change)
    }

    async fn connect(&self) -> mysql_async::Conn {
        mysql_async::Conn::new(self.options.clone()).await.unwrap()
    }

    async fn sql(&self, statements: &str) {
        self.connect().await.query_drop(statements).await.unwrap();
    }

    async fn rows(&self) -> Vec<usize> {
        self.connect().await.query("SELECT n FROM numbers ORDER BY n").await.unwrap()
    }

    /// Writes all that the stream has. A record that is given up is only counted.
    async fn backfill(
        &self,
        change: Change,
        insert: impl AsyncFnOnce(&mut Transaction<'static>, &[Delivery]) -> Result<()> + Clone + Send,
    ) -> std::result::Result<(), KinesisError> {
        let broker = KinesisBroker::new()
            .consumer("default")
            .endpoint(self.kinesis.endpoint())
            .region("us-east-1")
            .test_credentials();
        let broker = broker.connect().await.unwrap();
        // Short pauses show at once if a failure was charged to a record (B3).
        let pause = Duration::from_millis(1);
        let stream = KinesisStream::reliable("numbers").retry_backoff(pause..=pause).stop_at_tip();
        let dead_letters = Arc::clone(&self.dead_letters);
        let stream = stream.patience(Duration::from_secs(5)).max_attempts(1).dead_letter_with(move |_| {
            dead_letters.fetch_add(1, Relaxed);
            future::ok::<_, KinesisError>(())
        });
        let sink = DatabaseSink::new(self.database(change));
        let records = broker.subscribe(sink.resume(stream)).await.unwrap();
        let written = timeout(Duration::from_mins(1), sink.write(records, insert)).await;
        let closed = broker.shutdown().await;
        written.expect("the write ends").and(closed.map(drop))
    }

    /// The message with which the suite fails.
    async fn verdict(&self, change: Change) -> String {
        let suite = tokio::spawn(contract::run_database(self.database(change), self.database(change)));
        *suite.await.expect_err("the suite fails").into_panic().downcast().unwrap()
    }
}

async fn insert(transaction: &mut Transaction<'static>, rows: &[Delivery]) -> Result<()> {
    let values = |row: &Delivery| [Value::from(row.partition_key()), Value::from(row.payload().to_vec())];
    let statement = format!("INSERT INTO numbers VALUES {}", vec!["(?, ?)"; rows.len()].join(", "));
    transaction.exec_drop(statement, rows.iter().flat_map(values).collect::<Vec<_>>()).await
}

fn assert_ended(written: std::result::Result<(), KinesisError>, cause: &str) {
    let error = written.expect_err("the write fails");
    assert!(matches!(error, KinesisError::Invalid { .. }) && error.to_string().contains(cause), "{error}");
}

// Z6
#[tokio::test(flavor = "multi_thread")]
async fn a_batch_beyond_max_allowed_packet_is_halved_whatever_its_fault() {
    for change in [Change::None, Change::Judges(DatabaseFault::UNKNOWN), Change::Judges(DatabaseFault::OUTAGE)] {
        let site = Site::new(1_200, 25_000).await;
        let largest = AtomicUsize::new(0);
        let insert_as_text = async |transaction: &mut Transaction<'static>, rows: &[Delivery]| {
            // The first transaction is slow, so that a full batch waits behind it.
            if largest.fetch_max(rows.len(), Relaxed) == 0 {
                sleep(Duration::from_secs(8)).await;
            }
            let row =
                |row: &Delivery| format!("({}, '{}')", row.partition_key().unwrap(), row.payload().escape_ascii());
            let rows: Vec<_> = rows.iter().map(row).collect();
            transaction.query_drop(format!("INSERT INTO numbers VALUES {}", rows.join(", "))).await
        };
        site.backfill(change, insert_as_text).await.unwrap();
        assert!(largest.into_inner() * 25_000 > 16 << 20);
        assert_eq!(site.rows().await, (0..1_200).collect::<Vec<_>>(), "{change:?}");
    }
}

// Z6
#[tokio::test(flavor = "multi_thread")]
async fn a_function_that_goes_on_after_a_deadlock_loses_no_row() {
    let site = Site::new(100, 1).await;
    let totals: Vec<_> = (1..=2_000).map(|id| format!("({id}, 0)")).collect();
    site.sql("CREATE TABLE totals (id int PRIMARY KEY, n int)").await;
    site.sql(&format!("INSERT INTO totals VALUES {}", totals.join(", "))).await;
    // The server ends the transaction that has changed fewer rows.
    let mut rival = site.connect().await;
    rival.query_drop("BEGIN; UPDATE totals SET n = 1 WHERE id > 2").await.unwrap();
    let (is_waiting, has_deadlocked) = (AtomicBool::new(false), AtomicBool::new(false));
    let repeating = async |transaction: &mut Transaction<'static>, rows: &[Delivery]| {
        insert(transaction, rows).await?;
        transaction.query_drop("UPDATE totals SET n = 2 WHERE id = 1").await?;
        is_waiting.store(true, Relaxed);
        loop {
            match transaction.query_drop("UPDATE totals SET n = 2 WHERE id = 3").await {
                Err(Error::Server(error)) if error.code == 1213 => has_deadlocked.store(true, Relaxed),
                updated => return updated,
            }
        }
    };
    let deadlock = async {
        while !is_waiting.load(Relaxed) {
            sleep(Duration::from_millis(10)).await;
        }
        rival.query_drop("UPDATE totals SET n = 1 WHERE id = 1; COMMIT").await.unwrap();
    };
    let (written, ()) = tokio::join!(site.backfill(Change::Autocommits, repeating), deadlock);
    assert!(has_deadlocked.load(Relaxed));
    assert_ended(written, "deadlock");
    site.backfill(Change::None, insert).await.unwrap();
    assert_eq!(site.rows().await, (0..100).collect::<Vec<_>>());
}

// Z6
#[tokio::test(flavor = "multi_thread")]
async fn a_function_that_commits_ends_the_write_at_its_first_batch() {
    let committing = async |transaction: &mut Transaction<'static>, rows: &[Delivery]| {
        transaction.query_drop("CREATE TABLE IF NOT EXISTS numbers (n bigint)").await?;
        for row in rows.chunks(1) {
            insert(transaction, row).await?;
        }
        Ok(())
    };
    for (change, left_behind) in [(Change::Autocommits, 50), (Change::None, 0)] {
        let site = Site::new(100, 1).await;
        site.sql("ALTER TABLE numbers ADD CHECK (n <> 50)").await;
        assert_ended(site.backfill(change, committing).await, "CREATE TABLE");
        assert_eq!(site.rows().await, (0..left_behind).collect::<Vec<_>>());

        let site = Site::new(1_100, 1).await;
        assert_ended(site.backfill(change, committing).await, "CREATE TABLE");
        assert!(site.rows().await.len() <= 1_000);
        site.backfill(change, insert).await.unwrap();
        assert_eq!(site.rows().await, (0..1_100).collect::<Vec<_>>());
    }
}

// Z6
#[tokio::test(flavor = "multi_thread")]
async fn a_single_record_that_always_closes_the_connection_is_no_outage() {
    let site = Site::new(1, 1).await;
    let too_large = async |transaction: &mut Transaction<'static>, _: &[Delivery]| {
        transaction.query_drop(format!("DO '{}'", ".".repeat(17 << 20))).await
    };
    let error = site.backfill(Change::Judges(DatabaseFault::OUTAGE), too_large).await.unwrap_err();
    let text = kinesis_stream_support::chain(&error);
    assert!(matches!(error, KinesisError::Lasting { .. }) && text.contains("max_allowed_packet"), "{text}");
}

// Z6
#[tokio::test(flavor = "multi_thread")]
async fn the_suite_fails_a_begin_that_ignores_its_timeout() {
    let verdict = Site::new(0, 0).await.verdict(Change::IgnoresTimeout).await;
    assert!(verdict.contains("`begin` must"), "{verdict}");
}

// Z6
#[tokio::test(flavor = "multi_thread")]
async fn the_suite_fails_each_column_of_the_key_that_ignores_case() {
    for column in ["consumer", "stream", "shard"] {
        let site = Site::new(0, 0).await;
        site.sql(&format!("ALTER TABLE sink_states MODIFY {column} varchar(255)")).await;
        let verdict = site.verdict(Change::None).await;
        assert!(verdict.contains("their case matters"), "{column}: {verdict}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_example_knows_the_errors_of_the_server() {
    let site = Site::new(0, 0).await;
    site.sql(
        "CREATE TABLE parents (id int PRIMARY KEY); INSERT INTO parents VALUES (1);
         CREATE TABLE items (id tinyint PRIMARY KEY CHECK (id > 0), name char(1) CHARSET latin1, day date, parent int,
                             FOREIGN KEY (parent) REFERENCES parents (id))",
    )
    .await;
    let mut table = vec![
        ("INSERT INTO parents VALUES (1)", DatabaseFault::BAD_ROW),
        ("INSERT INTO items (id) VALUES (0)", DatabaseFault::BAD_ROW),
        ("INSERT INTO items (id) VALUES (999)", DatabaseFault::BAD_ROW),
        ("INSERT INTO items (id) VALUES (NULL)", DatabaseFault::BAD_ROW),
        ("INSERT INTO items (id) VALUES ('one')", DatabaseFault::BAD_ROW),
        ("INSERT INTO items (id, name) VALUES (1, 'long')", DatabaseFault::BAD_ROW),
        ("INSERT INTO items (id, name) VALUES (1, str_to_date('x', '%Y'))", DatabaseFault::BAD_ROW),
        ("DELETE FROM items WHERE name = '😀'", DatabaseFault::BAD_ROW),
        ("DELETE FROM items WHERE name IN ('😀', 'a')", DatabaseFault::BAD_ROW),
        ("DELETE FROM items WHERE name IN ('😀', 'a', 'b')", DatabaseFault::BAD_ROW),
        ("INSERT INTO items (id, name) VALUES (1, _utf8mb4 x'ff')", DatabaseFault::BAD_ROW),
        ("KILL QUERY connection_id()", DatabaseFault::OUTAGE),
        ("INSERT INTO items (id, parent) VALUES (1, 2)", DatabaseFault::UNKNOWN),
        ("INSERT INTO items (name) VALUES ('a')", DatabaseFault::SETUP),
        ("INSERT INTO items VALUES (1)", DatabaseFault::SETUP),
        ("INSERT INTO missing VALUES (1)", DatabaseFault::SETUP),
        ("START TRANSACTION READ ONLY; DELETE FROM parents", DatabaseFault::OUTAGE),
    ];
    let version: String = site.connect().await.query_first("SELECT version()").await.unwrap().unwrap();
    if version.contains("MariaDB") {
        table.extend([
            ("SET max_statement_time = 0.01; SELECT 1 FROM parents WHERE sleep(1)", DatabaseFault::TOO_LARGE),
            ("INSERT INTO items (id, name) VALUES (1, convert('😀' USING latin1))", DatabaseFault::BAD_ROW),
        ]);
    } else {
        site.sql("CREATE TABLE notes (note text, INDEX ((cast(note AS char(2)))))").await;
        table.extend([
            ("SET max_execution_time = 10; SELECT 1 FROM parents WHERE sleep(1)", DatabaseFault::TOO_LARGE),
            ("SELECT 1 FROM items WHERE day = 'never'", DatabaseFault::BAD_ROW),
            ("INSERT INTO notes VALUES ('long')", DatabaseFault::BAD_ROW),
        ]);
    }
    let mut misjudged = Vec::new();
    for (statement, fault) in table {
        let error = site.connect().await.query_drop(statement).await.expect_err(statement);
        if site.database(Change::None).fault(&error) != fault {
            misjudged.push(error.to_string());
        }
    }
    assert!(misjudged.is_empty(), "{misjudged:#?}");
}

// Z6
#[tokio::test(flavor = "multi_thread")]
async fn a_character_that_its_column_lacks_costs_one_dead_letter() {
    let site = Site::new(0, 0).await;
    site.sql("ALTER TABLE numbers MODIFY data varchar(20) CHARSET utf8").await;
    site.kinesis.put_all("numbers", [("0", "a"), ("1", "😀"), ("2", "b")]).await;
    site.backfill(Change::None, insert).await.unwrap();
    assert_eq!(site.rows().await, [0, 2]);
    assert_eq!(site.dead_letters.load(Relaxed), 1);
}

// Z6
#[tokio::test(flavor = "multi_thread")]
async fn text_is_stored_unchanged_on_a_server_whose_default_is_latin1() {
    let mut site = Site::new(0, 0).await;
    let default: String = site.connect().await.query_first("SELECT @@character_set_server").await.unwrap().unwrap();
    assert_eq!(default, "latin1");
    // With one connection, the insert is sure to follow a reset.
    let single = PoolOpts::new().with_constraints(PoolConstraints::new(1, 1).unwrap());
    site.options = OptsBuilder::from_opts(site.options).pool_opts(single).into();
    site.sql("ALTER TABLE numbers MODIFY data varchar(20) CHARSET utf8mb4").await;
    site.kinesis.put("numbers", "0", "München").await;
    site.backfill(Change::None, insert).await.unwrap();
    let stored: Vec<String> = site.connect().await.query("SELECT data FROM numbers").await.unwrap();
    assert_eq!(stored, ["München"]);
}

/// Passes a connection on to the server, but refuses the sink's statements as a read-only server does.
async fn relay_as_old_writer(mut client: TcpStream, mut server: TcpStream) -> io::Result<()> {
    /// The packet of the error 1290.
    const READ_ONLY: &[u8] = b"\x12\0\0\x01\xff\x0a\x05#HY000read-only";
    let (mut request, mut response) = (vec![0; 1 << 16], vec![0; 1 << 16]);
    loop {
        tokio::select! {
            length = client.read(&mut request) => match &request[..length?] {
                [] => return Ok(()),
                sent if String::from_utf8_lossy(sent).contains("sink_states") => client.write_all(READ_ONLY).await?,
                sent => server.write_all(sent).await?,
            },
            length = server.read(&mut response) => match length? {
                0 => return Ok(()),
                length => client.write_all(&response[..length]).await?,
            },
        }
    }
}

/// The name of a cluster. The failover closes its connections, and for 5 s new ones lead to the old writer.
async fn serve_cluster(listener: TcpListener, port: u16, failover: watch::Receiver<Option<Instant>>) {
    while let Ok((mut client, _)) = listener.accept().await {
        let mut server = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
        let mut failover = failover.clone();
        let is_stale = failover.borrow_and_update().is_some_and(|at| at.elapsed() < Duration::from_secs(5));
        if is_stale {
            tokio::spawn(relay_as_old_writer(client, server));
            continue;
        }
        tokio::spawn(async move {
            tokio::select! {
                biased;
                _ = failover.changed() => {}
                _ = tokio::io::copy_bidirectional(&mut client, &mut server) => {}
            }
        });
    }
}

// Z6
#[tokio::test(flavor = "multi_thread")]
async fn the_example_writes_on_after_a_failover_whose_name_leads_to_the_old_writer_at_first() {
    let mut site = Site::new(100, 1).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let failover = watch::Sender::new(None);
    tokio::spawn(serve_cluster(listener, site.options.tcp_port(), failover.subscribe()));
    site.options = OptsBuilder::from_opts(site.options).tcp_port(port).prefer_socket(false).into();
    let failing_over = async |transaction: &mut Transaction<'static>, rows: &[Delivery]| {
        if failover.borrow().is_none() {
            failover.send_replace(Some(Instant::now()));
        }
        insert(transaction, rows).await
    };
    site.backfill(Change::None, failing_over).await.unwrap();
    assert_eq!(site.rows().await, (0..100).collect::<Vec<_>>());
}
