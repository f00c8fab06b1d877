//! The guide State: its example as processes, with the tables and the sweep that the guide prints.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    sync::atomic::{AtomicI64, Ordering::Relaxed},
};

use kinesis_stream::{PostgresSink, prelude::*};
use kinesis_stream_support::programs::connect_postgres;
use kinesis_stream_testing::Emulator;
use rustix::process::Signal;
use serde_json::json;
use tokio::{
    process::Child,
    time::{Duration, sleep},
};
use tokio_postgres::{Client, Transaction, types::Type};

use crate::{
    process::{Folder, eventually, stop},
    servers::Server,
};

const GUIDE: &str = include_str!("../../docs/state.md");
const SHARDS: [&str; 2] = ["shardId-000000000000", "shardId-000000000001"];
const SERIALIZABLE: &str = "?options=-cdefault_transaction_isolation%3Dserializable";

/// Turns the example's `LOCK` into a statement that touches no row.
const WITHOUT_LOCK: &str = "
    CREATE FUNCTION nothing() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';
    CREATE TRIGGER nothing BEFORE INSERT ON locks FOR EACH ROW EXECUTE FUNCTION nothing()";

/// A customer and a time.
type Event = (String, i64);

/// A customer, the first and the last time, and the number of clicks.
type Session = (String, [i64; 3]);

/// The guide's code blocks in this language.
fn blocks(language: &str) -> Vec<&'static str> {
    GUIDE.split("```").skip(1).step_by(2).filter_map(|block| block.strip_prefix(language)).map(str::trim).collect()
}

#[test]
fn the_guide_prints_the_code_that_these_tests_run() {
    let (example, tests) = (include_str!("../../examples/state.rs"), include_str!("state.rs"));
    let paragraphs = blocks("rust").into_iter().flat_map(|block| block.split("\n\n"));
    let mut printed: Vec<_> = paragraphs.filter(|paragraph| !paragraph.starts_with("use ")).collect();
    assert!(tests.contains(&format!("\n{}\n", printed.pop().unwrap())));
    let (start, end) = (example.find("#[derive").unwrap(), example.find("\n\n#[tokio::main]").unwrap());
    assert_eq!(printed.join("\n\n"), example[start..end]);
    assert!(GUIDE.contains(SERIALIZABLE));
}

struct Site {
    kinesis: Emulator,
    database: Client,
    server: Server,
}

struct Instance(Child, Folder);

impl Site {
    /// Both streams have two shards.
    async fn new() -> Self {
        let (kinesis, server) = (Emulator::start(), Server::primary());
        for (stream, shards) in [("clicks", 2), ("purchases", 2), ("clicks-dead", 1), ("purchases-dead", 1)] {
            kinesis.create_stream(stream, shards).await;
        }
        let site = Self { kinesis, database: connect_postgres(&server.url()).await.unwrap(), server };
        site.run(blocks("sql")[0]).await;
        site.before_commit("gate", "PERFORM pg_advisory_xact_lock_shared(1)").await;
        site
    }

    async fn run(&self, statements: &str) {
        self.database.batch_execute(statements).await.unwrap();
    }

    async fn number(&self, query: &str) -> i64 {
        self.database.query_one(query, &[]).await.unwrap().get(0)
    }

    /// The sorted results of a query for a customer and `N` numbers.
    async fn rows<const N: usize>(&self, query: &str) -> Vec<(String, [i64; N])> {
        let rows = self.database.query(query, &[]).await.unwrap();
        sorted(rows.iter().map(|row| (row.get(0), std::array::from_fn(|column| row.get(column + 1)))))
    }

    /// Runs `code` during the commit of each transaction that has written a total or a purchase.
    async fn before_commit(&self, name: &str, code: &str) {
        let function = format!("CREATE FUNCTION {name}() RETURNS trigger LANGUAGE plpgsql SET lock_timeout = 0");
        self.run(&format!("{function} AS $$ BEGIN {code}; RETURN NULL; END $$")).await;
        for table in ["totals", "purchases"] {
            let trigger = format!("CREATE CONSTRAINT TRIGGER {name} AFTER INSERT OR UPDATE ON {table}");
            self.run(&format!("{trigger} INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION {name}()")).await;
        }
    }

    /// Makes the next commits fail with a serialization failure.
    async fn fail_commits(&self, count: u32) {
        self.run("CREATE SEQUENCE commits").await;
        let fail = format!("IF nextval('commits') <= {count} THEN RAISE serialization_failure; END IF");
        self.before_commit("fail", &fail).await;
    }

    async fn hold_commits(&self) {
        self.run("SELECT pg_advisory_lock(1)").await;
    }

    async fn release_commits(&self) {
        self.run("SELECT pg_advisory_unlock(1)").await;
    }

    /// Waits until this many transactions wait for a held commit, their own or another's.
    async fn blocked(&self, count: i64) {
        let waiting = "SELECT count(*) FROM pg_locks WHERE NOT granted AND pid IN
            (SELECT pid FROM pg_stat_activity WHERE query ~ 'COMMIT|INTO locks')";
        eventually("transactions wait", async || self.number(waiting).await >= count).await;
    }

    fn start(&self, options: &str) -> Instance {
        let folder = Folder::new();
        let mut command = folder.command("state", &self.kinesis);
        command.env("DATABASE_URL", self.server.url() + options).env("AWS_EC2_METADATA_DISABLED", "true");
        Instance(command.spawn().unwrap(), folder)
    }

    async fn put(&self, stream: &str, events: &[Event]) {
        self.kinesis.put_all(stream, events.iter().map(|event| (&event.0, encode(event)))).await;
    }

    async fn written(&self, table: &str, count: usize) {
        let (query, count) = (format!("SELECT count(*) FROM {table}"), i64::try_from(count).unwrap());
        eventually(&format!("{table} has {count} rows"), async || self.number(&query).await >= count).await;
    }

    async fn dead_letters(&self, stream: &str) -> BTreeSet<String> {
        self.kinesis.records(stream, SHARDS[0]).await.into_iter().map(|letter| letter.key).collect()
    }

    async fn sessions(&self) -> Vec<Session> {
        self.rows("SELECT customer, first_at, last_at, clicks FROM sessions").await
    }

    async fn sweep(&self) -> Vec<Session> {
        self.rows(blocks("sql")[1]).await
    }
}

fn encode((customer, at): &Event) -> String {
    json!({"customer": customer, "at": at}).to_string()
}

fn sorted<T: Ord>(items: impl IntoIterator<Item = T>) -> Vec<T> {
    let mut items = Vec::from_iter(items);
    items.sort();
    items
}

/// The events that a test has published, and the state that they must lead to.
#[derive(Default)]
struct Input {
    clicks: Vec<Event>,
    purchases: Vec<Event>,
    random: u64,
}

impl Input {
    /// Times are in no order, and in steps of five minutes, so that some repeat or lie exactly at a limit.
    fn draw(&mut self) -> Event {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        let random = i64::try_from(self.random >> 33).unwrap();
        (format!("o'customer {}", random % 40), 1_700_000_000 + random / 40 % 300 * 300)
    }

    async fn publish(&mut self, site: &Site, count: usize) {
        let [clicks, purchases] = [count, count / 2].map(|count| (0..count).map(|_| self.draw()).collect::<Vec<_>>());
        tokio::join!(site.put("clicks", &clicks), site.put("purchases", &purchases));
        self.clicks.extend(clicks);
        self.purchases.extend(purchases);
    }

    fn totals(&self) -> Vec<(String, [i64; 1])> {
        let clicks = sorted(self.clicks.iter().map(|(customer, _)| customer));
        clicks.chunk_by(|a, b| a == b).map(|all| (all[0].clone(), [all.len().try_into().unwrap()])).collect()
    }

    fn sessions(&self) -> Vec<Session> {
        let session =
            |all: &[&Event]| (all[0].0.clone(), [all[0].1, all[all.len() - 1].1, all.len().try_into().unwrap()]);
        sorted(&self.clicks).chunk_by(|a, b| a.0 == b.0 && b.1 - a.1 <= 1_800).map(session).collect()
    }

    fn pairs(&self) -> Vec<(String, [i64; 2])> {
        let all = self.clicks.iter().flat_map(|click| self.purchases.iter().map(move |purchase| (click, purchase)));
        let pairs =
            all.filter(|(click, purchase)| (0..=3_600).contains(&(purchase.1 - click.1)) && click.0 == purchase.0);
        sorted(pairs.map(|(click, purchase)| (click.0.clone(), [click.1, purchase.1])))
    }

    async fn assert_exact(&self, site: &Site) {
        assert_eq!(site.rows("SELECT * FROM totals").await, self.totals());
        assert_eq!(site.sessions().await, self.sessions());
        assert_eq!(site.rows("SELECT * FROM pairs").await, self.pairs());
    }
}

#[tokio::test]
#[ignore = "needs `cargo build --workspace --examples`, and PostgreSQL"]
async fn the_state_is_exact_after_a_kill_resharding_and_a_crash_of_the_database() {
    let (mut site, mut input) = (Site::new().await, Input::default());
    site.run("ALTER TABLE clicks ADD place serial, ADD writer text DEFAULT current_setting('application_name')").await;
    let (first, second) = (site.start("?application_name=first"), site.start("?application_name=second"));
    // Either instance may take its whole share from the other stream, until the shards of the clicks outnumber those.
    let [low, _] = site.kinesis.split("clicks", SHARDS[0]).await;
    let quarters = site.kinesis.split("clicks", &low).await;
    for round in 0.. {
        assert!(round < 240, "only one instance writes");
        input.publish(&site, 20).await;
        if site.number("SELECT count(DISTINCT writer) FROM clicks").await == 2 {
            break;
        }
        sleep(Duration::from_millis(250)).await;
    }
    let reports = RefCell::new(site.sweep().await);

    // The killed instance leaves a commit that succeeds without its knowledge.
    site.hold_commits().await;
    input.publish(&site, 400).await;
    let commits = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'advisory' AND application_name = $1";
    let is_committing =
        async |name: &str| site.database.query_one(commits, &[&name]).await.unwrap().get::<_, i64>(0) > 0;
    eventually("a commit waits", async || is_committing("first").await || is_committing("second").await).await;
    let (killed, survivor) = if is_committing("first").await { (first, second) } else { (second, first) };
    stop(killed.0, Signal::KILL).await;
    site.release_commits().await;
    let replacement = site.start("");

    site.kinesis.merge("clicks", &quarters[0], &quarters[1]).await;
    site.kinesis.split("purchases", SHARDS[1]).await;
    site.hold_commits().await;
    input.publish(&site, 400).await;
    site.blocked(1).await;
    site.server.control("--mode=immediate restart");
    site.database = connect_postgres(&site.server.url()).await.unwrap();

    let refused = [
        ("text", "no JSON".to_owned()),
        ("nul", encode(&("\0".into(), 0))),
        ("overflow", encode(&("o'customer 1".into(), i64::MAX))),
    ];
    site.kinesis.put_all("clicks", refused).await;
    input.publish(&site, 200).await;
    let clicks = i64::try_from(input.clicks.len()).unwrap();
    eventually("the clicks are written", async || {
        let closed = site.sweep().await;
        reports.borrow_mut().extend(closed);
        site.number("SELECT count(*) FROM clicks").await >= clicks
    })
    .await;
    site.written("purchases", input.purchases.len()).await;
    eventually("the bad records are set aside", async || site.dead_letters("clicks-dead").await.len() >= 3).await;
    for instance in [survivor, replacement] {
        assert!(stop(instance.0, Signal::TERM).await.success());
    }

    input.assert_exact(&site).await;
    assert_eq!(Vec::from_iter(site.dead_letters("clicks-dead").await), ["nul", "overflow", "text"]);
    assert!(site.dead_letters("purchases-dead").await.is_empty());

    let written = site.rows::<2>("SELECT customer, place::bigint, at FROM clicks").await;
    let mut published = input.clicks.clone();
    published.sort_by(|a, b| a.0.cmp(&b.0));
    assert_eq!(written.into_iter().map(|(customer, [_, at])| (customer, at)).collect::<Vec<_>>(), published);

    let mut passed_on = Vec::<Session>::new();
    for (customer, new) in reports.into_inner().into_iter().chain(site.sweep().await) {
        passed_on.retain(|(other, old)| *other != customer || old[1] < new[0] || new[1] < old[0]);
        passed_on.push((customer, new));
    }
    assert_eq!(sorted(passed_on), input.sessions());
}

#[tokio::test]
#[ignore = "needs `cargo build --workspace --examples`, and PostgreSQL"]
async fn the_lock_keeps_the_state_exact_without_a_deadlock_if_each_customer_is_in_every_shard() {
    let (site, mut input) = (Site::new().await, Input::default());
    [input.clicks, input.purchases] = [600, 300].map(|count| (0..count).map(|_| input.draw()).collect());
    for (stream, events) in [("clicks", &input.clicks), ("purchases", &input.purchases)] {
        site.kinesis
            .put_all(stream, events.iter().enumerate().map(|(key, event)| (key.to_string(), encode(event))))
            .await;
    }
    let instance = site.start("");
    site.written("clicks", 600).await;
    site.written("purchases", 300).await;
    input.assert_exact(&site).await;
    assert_eq!(instance.1.lines("state.out").into_iter().find(|line| line.contains("deadlock")), None);
}

/// Returns the number of pairs after a click and its purchase were written in concurrent transactions.
async fn pairs_after_a_race(site: &Site, options: &str) -> i64 {
    site.hold_commits().await;
    site.put("clicks", &[("ada".into(), 100)]).await;
    site.put("purchases", &[("ada".into(), 200)]).await;
    let _instance = site.start(options);
    site.blocked(2).await;
    site.release_commits().await;
    site.written("clicks", 1).await;
    site.written("purchases", 1).await;
    site.number("SELECT count(*) FROM pairs").await
}

#[tokio::test]
#[ignore = "needs `cargo build --workspace --examples`, and PostgreSQL"]
async fn with_the_lock_the_join_finds_a_pair_of_concurrent_transactions() {
    assert_eq!(pairs_after_a_race(&Site::new().await, "").await, 1);
}

#[tokio::test]
#[ignore = "needs `cargo build --workspace --examples`, and PostgreSQL"]
async fn without_the_lock_the_join_misses_that_pair() {
    let site = Site::new().await;
    site.run(WITHOUT_LOCK).await;
    assert_eq!(pairs_after_a_race(&site, "").await, 0);
}

#[tokio::test]
#[ignore = "needs `cargo build --workspace --examples`, and PostgreSQL"]
async fn serializable_transactions_find_that_pair_without_the_lock() {
    let site = Site::new().await;
    site.run(WITHOUT_LOCK).await;
    assert_eq!(pairs_after_a_race(&site, SERIALIZABLE).await, 1);
}

#[tokio::test]
#[ignore = "needs `cargo build --workspace --examples`, and PostgreSQL"]
async fn serialization_failures_use_no_attempt() {
    let site = Site::new().await;
    // A record has five attempts, and is given up only while other records succeed.
    site.run("CREATE SEQUENCE tries").await;
    let fail = "IF NEW.customer = 'ada' THEN IF nextval('tries') <= 7 THEN RAISE serialization_failure; END IF; END IF";
    site.before_commit("fail", fail).await;
    // The failure of a larger batch would use no attempt in any case, so this click is alone in its shard.
    site.kinesis.put_to_shard("clicks", SHARDS[0], "ada", encode(&("ada".into(), 0))).await;
    let _instance = site.start(SERIALIZABLE);
    eventually("the click is counted", async || {
        site.kinesis.put_to_shard("clicks", SHARDS[1], "bob", encode(&("bob".into(), 0))).await;
        assert!(site.dead_letters("clicks-dead").await.is_empty());
        site.rows("SELECT * FROM totals WHERE customer = 'ada'").await == [("ada".into(), [1])]
    })
    .await;
}

async fn count(transaction: &Transaction<'_>, clicks: &[Delivery]) -> anyhow::Result<()> {
    // A sorted map locks the rows in the same order in every transaction.
    let mut counts = BTreeMap::<_, i64>::new();
    for click in clicks {
        *counts.entry(click.partition_key()).or_default() += 1;
    }
    let add = "INSERT INTO totals VALUES ($1, $2) ON CONFLICT (customer) DO UPDATE SET clicks = totals.clicks + $2";
    for (customer, count) in counts {
        transaction.execute_typed(add, &[(&customer, Type::TEXT), (&count, Type::INT8)]).await?;
    }
    Ok(())
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn failed_commits_make_a_count_in_memory_too_high_but_not_the_stored_totals() {
    let (site, mut input) = (Site::new().await, Input::default());
    input.publish(&site, 200).await;
    site.fail_commits(2).await;
    let broker = KinesisBroker::new().endpoint(site.kinesis.endpoint()).region("us-east-1").test_credentials();
    let broker = broker.consumer("totals").connect().await.unwrap();
    let sink = PostgresSink::new(&site.server.url(), "positions").unwrap();
    let clicks = broker.subscribe(sink.resume(KinesisStream::reliable("clicks").stop_at_tip())).await.unwrap();
    let cached = AtomicI64::new(0);
    let written = sink.write(clicks, async |transaction, clicks| {
        cached.fetch_add(clicks.len().try_into()?, Relaxed);
        count(transaction, clicks).await
    });
    written.await.unwrap();
    broker.shutdown().await.unwrap();
    assert_eq!(site.rows("SELECT * FROM totals").await, input.totals());
    assert!(cached.into_inner() > 200);
}

#[tokio::test]
#[ignore = "needs `cargo build --workspace --examples`, and PostgreSQL"]
async fn a_sweep_closes_sessions_early_in_a_backlog_and_a_late_click_merges_and_reopens_them() {
    let site = Site::new().await;
    let now = site.number("SELECT extract(epoch FROM now())::bigint").await;
    let (ada, start) = (|at| ("ada".to_owned(), at), now - 10_000);
    site.put("clicks", &[ada(start), ada(start + 3_600), ("bob".into(), now - 1_800)]).await;
    let _instance = site.start("");
    site.written("clicks", 3).await;

    // A sweep does not wait for the sessions that a transaction is changing.
    site.hold_commits().await;
    site.put("clicks", &[ada(start + 3_660)]).await;
    site.blocked(1).await;
    assert_eq!(site.sweep().await, [("ada".into(), [start, start, 1])]);
    site.put("clicks", &[ada(start + 1_800)]).await;
    assert_eq!(site.sweep().await, []);

    site.release_commits().await;
    site.written("clicks", 5).await;
    assert_eq!(site.sweep().await, [("ada".into(), [start, start + 3_660, 4])]);
    assert_eq!(site.sweep().await, []);
    assert_eq!(site.sessions().await.len(), 2);
}
