//! The recipes for a sink or a tenant that is down, under steady traffic and with the README's settings.

#![expect(clippy::future_not_send, reason = "a recipe is `Send` if the client that it gets is")]

use std::{cell::RefCell, collections::BTreeMap};

use kinesis_stream::{MemoryLeaseStore, SdkConfig, StatsHandle, prelude::*};
use kinesis_stream_support::canned::{ShardLoad, StrayThrottles, TimedStream};
use tokio::time::{Duration, Instant, sleep};

const PER_SECOND: u64 = 200;

/// One shard in which 100 tenants take turns, and what a sink has stored of it.
struct Traffic {
    broker: ConnectedKinesisBroker,
    leases: MemoryLeaseStore,
    began: Instant,
    runs: RefCell<Vec<StatsHandle>>,
    /// How long after its arrival each record was stored.
    delays: RefCell<BTreeMap<u64, Duration>>,
}

impl Traffic {
    async fn start() -> Self {
        let stream = TimedStream {
            shards: vec![ShardLoad { backlog: 0, per_second: PER_SECOND.try_into().unwrap() }],
            record_bytes: 16,
            keys: 100,
            round_trip: Duration::from_millis(10),
            throttles: StrayThrottles::Percent(0),
        };
        let leases = MemoryLeaseStore::new();
        let began = Instant::now();
        let config = SdkConfig::builder().behavior_version(aws_config::BehaviorVersion::latest());
        // The HTTP client answers in this process, and opens no socket.
        let broker =
            KinesisBroker::from_config(config.http_client(stream.start()).build()).endpoint("http://127.0.0.1");
        let broker = broker.region("us-east-1").test_credentials().owner_id("test").lease_store(leases.clone());
        Self {
            broker: broker.connect().await.unwrap(),
            leases,
            began,
            runs: RefCell::default(),
            delays: RefCell::default(),
        }
    }

    /// A subscription that closes after so many seconds.
    async fn read_for(&self, seconds: u64) -> Subscription {
        let stream = KinesisStream::reliable("quakes").dead_letter_with(async |_| std::io::Result::Ok(()));
        // One recipe reports its own outages, and the other has a sink that works for most tenants.
        let stream = stream.sink_check(async || anyhow::Ok(()));
        let records = self.broker.subscribe(stream.remember_acks()).await.unwrap();
        self.runs.borrow_mut().push(records.stats_handle());
        records.close_on(sleep(Duration::from_secs(seconds)))
    }

    fn second(&self) -> u64 {
        self.began.elapsed().as_secs()
    }

    fn store(&self, record: u64) {
        let delay = self.began.elapsed().saturating_sub(Duration::from_millis(record * 1_000 / PER_SECOND));
        assert!(self.delays.borrow_mut().insert(record, delay).is_none(), "record {record} is repeated");
    }

    fn assert_complete_until(&self, second: u64) {
        assert_eq!((0..second * PER_SECOND).find(|record| !self.delays.borrow().contains_key(record)), None);
        self.assert_no_dead_letters();
    }

    fn assert_no_dead_letters(&self) {
        assert!(self.runs.borrow().iter().all(|run| run.snapshot().shards[0].dead_letters == 0));
    }
}

fn index(payload: &[u8]) -> u64 {
    u64::from_be_bytes(payload[8..].try_into().unwrap())
}

mod restart {
    use super::{Traffic, index, sleep};

    include!("recipes/restart.rs");

    /// Refuses connections from second 5 to 65.
    struct Database<'a>(&'a Traffic);

    impl Table for Database<'_> {
        async fn insert(&self, rows: &Batch<String>) -> io::Result<()> {
            sleep(Duration::from_millis(100)).await;
            if (5..65).contains(&self.0.second()) {
                return Err(io::ErrorKind::ConnectionRefused.into());
            }
            rows.payloads().for_each(|row| self.0.store(row.parse().unwrap()));
            Ok(())
        }

        fn is_outage(&self, error: &io::Error) -> bool {
            error.kind() == io::ErrorKind::ConnectionRefused
        }
    }

    // B2, B17
    #[tokio::test(start_paused = true)]
    async fn the_pipeline_outlasts_a_minute_without_its_sink_and_catches_up() {
        let traffic = Traffic::start().await;
        let rows = traffic.read_for(85).await.map(async |quake| {
            sleep(Duration::from_millis(40)).await;
            Ok(quake?.map(|payload| index(&payload).to_string()))
        });
        store(rows.buffer_unordered(64), &Database(&traffic)).await.unwrap();
        traffic.assert_complete_until(83);
    }
}

mod tenants {
    use kinesis_stream::{LeaseStore, Take};

    use super::{Traffic, index, sleep};

    include!("recipes/tenants.rs");

    /// What the first tenant does.
    #[derive(Clone, Copy, Debug)]
    enum Tenant {
        Works,
        Hangs,
        IsOverloaded,
    }

    impl Webhooks for (&Traffic, Tenant) {
        async fn post(&self, tenant: &str, event: &[u8]) -> anyhow::Result<()> {
            sleep(Duration::from_millis(40)).await;
            match (tenant, self.1) {
                ("k0000000", Tenant::Hangs) => future::pending().await,
                ("k0000000", Tenant::IsOverloaded) => return Err(HandlerError::overloaded("429").into()),
                _ => self.0.store(index(event)),
            }
            Ok(())
        }
    }

    /// Runs the recipe until a stop, and returns the last record that was stored. None of them is late.
    async fn run(traffic: &Traffic, tenant: Tenant, seconds: u64) -> u64 {
        post_all(traffic.read_for(seconds).await, &(traffic, tenant)).await.unwrap();
        traffic.assert_no_dead_letters();
        let delays = traffic.delays.borrow();
        let longest = delays.values().max().unwrap();
        assert!(*longest < Duration::from_millis(1_500), "{tenant:?}: {longest:?}");
        *delays.last_key_value().unwrap().0
    }

    // A17, B10, L9
    #[tokio::test(start_paused = true)]
    async fn one_tenant_delays_no_other_and_a_stop_loses_and_repeats_nothing() {
        for (tenant, stop_takes) in [(Tenant::Hangs, 20), (Tenant::IsOverloaded, 1)] {
            let traffic = Traffic::start().await;
            assert!(run(&traffic, tenant, 60).await > 58 * 200);
            assert!(traffic.second() <= 60 + stop_takes, "{tenant:?}: {}", traffic.second());
            post_all(traffic.read_for(15).await, &(&traffic, Tenant::Works)).await.unwrap();
            traffic.assert_complete_until(traffic.second() - 2);
        }
    }

    // E2
    #[tokio::test(start_paused = true)]
    async fn waiting_records_are_not_posted_after_their_shard_has_moved() {
        let traffic = Traffic::start().await;
        sleep(Duration::from_secs(45)).await;
        let events = traffic.read_for(9).await;
        let take_over = async {
            sleep(Duration::from_secs(1)).await;
            let row = traffic.leases.leases("default", "quakes").await.unwrap().remove(0);
            traffic.leases.take(&Take::new(row.key.clone(), "other").with_seen(Some(row.seen()))).await.unwrap();
            sleep(Duration::from_secs(2)).await; // The next write of the old owner is refused.
            traffic.delays.borrow().len()
        };
        let webhooks = (&traffic, Tenant::Works);
        let (result, posted) = tokio::join!(post_all(events, &webhooks), take_over);
        result.unwrap();
        assert!((1..9_000).contains(&posted));
        assert_eq!(traffic.delays.borrow().len(), posted);
    }

    // A5
    #[tokio::test(start_paused = true)]
    #[ignore = "takes 100,000 records"]
    async fn the_others_go_on_until_the_shard_is_100_000_records_ahead() {
        assert_eq!(run(&Traffic::start().await, Tenant::Hangs, 530).await, 99_999);
    }
}
