//! Each limit of `docs/monitoring.md` shows in the figure of its row, and in none of an earlier row.

mod remedies;

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures::StreamExt;
use kinesis_stream_seeds::sampled;
use tokio::{
    select,
    time::{Duration, Instant, sleep},
};

use crate::{
    Delivery, DeliveryStreamExt, HandlerError,
    simulation::model::{
        harness::{Harness, compute_for, horizon, millis, seconds},
        limit::{Limit, Limiter},
        quotas::Quotas,
    },
    stats::{ShardStats, SubscriptionStats},
    util::mutex::lock,
};

const GUIDE: &str = include_str!("../../../docs/monitoring.md");
const SHARDS: [&str; 4] = ["a", "b", "c", "d"];

/// What an operator knows besides the statistics.
#[derive(Clone, Copy, Default)]
struct Facts {
    are_all_cores_busy: bool,
    has_slot_for_each_shard: bool,
}

/// The name and the text of the first row of the guide that fits a subscription, which has run for this time.
fn first_row(stats: &SubscriptionStats, time: Duration, facts: Facts) -> (&'static str, &'static str) {
    let any = |shows: &dyn Fn(&ShardStats) -> bool| stats.shards.iter().any(shows);
    let lagging = stats.shards.iter().filter(|shard| shard.work_lag > Some(time / 2)).count();
    assert!(lagging > 0, "the consumer is not behind");
    let mut rows = GUIDE.lines().filter_map(|line| line.strip_prefix("| **")?.split_once("** | `"));
    let shows = |figure: &str| match figure.split('`').next().unwrap() {
        "overloaded" if figure.contains("1 %") => any(&|shard| 100 * shard.overloaded > shard.acked),
        "overloaded" => any(&|shard| shard.overloaded > 0),
        "top" => facts.are_all_cores_busy,
        "busy_time" => stats.busy_time > time / 2,
        "saturated_time" if facts.has_slot_for_each_shard && figure.contains("more shards than") => false,
        "saturated_time" => stats.saturated_time > time / 2,
        "bytes" => any(&|shard| shard.throttles > 0 || shard.bytes > 1_500_000 * time.as_secs()),
        "work_lag" if figure.contains("in most shards") => lagging > 1,
        "work_lag" => lagging == 1,
        other => panic!("the guide names the unknown figure {other}"),
    };
    rows.find(|(_, figure)| shows(figure)).expect("some row fits")
}

/// The last step.
#[derive(Clone, Copy)]
enum Sink {
    Handle,
    InKeyOrder,
    Process,
}

/// Runs a consumer whose first shards have a backlog of one key, with records of so many bytes.
#[expect(clippy::future_not_send, reason = "a simulation runs on one thread")]
async fn diagnose(
    load: (usize, usize),
    sink: Sink,
    time: Duration,
    call: impl AsyncFn() -> Result<(), HandlerError>,
) -> &'static str {
    diagnose_boxed(load, sink, time, &|| Box::pin(call())).await
}

/// Not generic, so that the steps are compiled once for all tests.
#[expect(clippy::future_not_send, reason = "a simulation runs on one thread")]
async fn diagnose_boxed<'a>(
    (backlogs, bytes): (usize, usize),
    sink: Sink,
    time: Duration,
    call: &dyn Fn() -> futures::future::LocalBoxFuture<'a, Result<(), HandlerError>>,
) -> &'static str {
    let harness = Harness::new(&SHARDS);
    let data = Bytes::from(vec![0; bytes]);
    for shard in &SHARDS[..backlogs] {
        (0..5_000).for_each(|_| harness.kinesis.put_keyed(shard, shard, data.clone()));
    }
    let instance = harness.instance("i");
    instance.service.share_quotas(&Arc::new(Quotas::with_round_trip(millis(10))));
    let records = instance.subscribe(horizon()).await;
    let stats = records.stats_handle();
    let for_each = async |_: &Delivery| call().await;
    let consume = async {
        match sink {
            Sink::Handle => records.handle(8, for_each).await,
            Sink::InKeyOrder => records.handle(8, for_each).in_key_order().await,
            Sink::Process => records.decode_each(|_| Ok::<_, String>(())).batches(10)?.process(2, |_| call()).await,
        }
    };
    let began = Instant::now();
    let look = async {
        sleep(time).await;
        first_row(&stats.snapshot(), began.elapsed(), Facts::default()).0
    };
    select! {
        biased;
        row = look => row,
        ended = consume => panic!("{ended:?}"),
    }
}

async fn wait() -> Result<(), HandlerError> {
    sleep(millis(100)).await;
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn each_limit_at_which_the_consumer_waits_has_its_row() {
    let time = seconds(30);
    for (backlogs, sink, expected) in sampled(
        2,
        [
            (4, Sink::Handle, "Too few slots"),
            (1, Sink::Handle, "Too few slots"),
            (4, Sink::Process, "Too few slots"),
            (1, Sink::InKeyOrder, "One hot key or shard"),
            (1, Sink::Process, "One hot key or shard"),
        ],
    ) {
        assert_eq!(diagnose((backlogs, 100), sink, time, wait).await, expected);
    }
    for backlogs in sampled(2, [1, 4]) {
        assert_eq!(diagnose((backlogs, 50_000), Sink::Handle, time, async || Ok(())).await, "The read quota");
    }
    let limiter = Mutex::new(Limiter::new(Limit::Items { per_second: 20, burst: 5 }));
    let began = Instant::now();
    let post = async || match lock(&limiter).admit(1, u64::try_from(began.elapsed().as_millis()).unwrap()) {
        0 => Err(HandlerError::overloaded("too many requests")),
        _ => Ok(()),
    };
    assert_eq!(diagnose((4, 100), Sink::Handle, time, post).await, "An overloaded sink");
}

#[tokio::test]
#[ignore = "slow"]
async fn calls_that_compute_show_as_one_busy_core() {
    let compute = async || {
        compute_for(20);
        Ok(())
    };
    for sink in [Sink::Handle, Sink::Process] {
        assert_eq!(diagnose((2, 100), sink, seconds(4), compute).await, "One busy core");
    }
}

#[tokio::test(start_paused = true)]
async fn a_lookup_is_saturated_only_while_its_consumer_waits_for_it() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 10);
    let records = harness.instance("i").subscribe(horizon()).await;
    let stats = records.stats_handle();
    let mut looked_up = records.map_retrying(1, async |_| wait().await);
    for _ in 0..5 {
        looked_up.next().await.unwrap().unwrap().ack();
        sleep(seconds(1)).await;
    }
    assert_eq!(stats.snapshot().saturated_time, millis(500));
}
