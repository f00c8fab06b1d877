//! A lookup that is retried in place (A14), and what the inference of outages costs a poison record (B3).

use std::{
    convert::Infallible,
    future::{pending, ready},
    ops::Range,
    sync::{Arc, Mutex},
};

use futures::{StreamExt, TryStreamExt, future::join};
use kinesis_stream_seeds::{Rng, sampled, scaled};
use tokio::time::{Duration, sleep};

use crate::{
    DeadLetter, Delivery, DeliveryStreamExt, HandlerError, KinesisStream,
    simulation::{
        model::harness::{Harness, down_during, horizon, millis, range, seconds, works},
        pipelines::steps::{EACH_ONCE, Item, Items, Transactions, index, items, parts, run_for, split, tally, to_end},
        sinks::database::{dead, during, produce},
    },
    sinks::database::recovery::FaultKind,
    util::mutex::lock,
};

/// Five attempts, dead letters, and the guard against runs of rejections.
fn example() -> KinesisStream {
    horizon().max_attempts(5).dead_letter("dead").sink_check(works).stop_after_rejections(100)
}

pub(super) fn reasons(harness: &Harness) -> Vec<String> {
    let letters = harness.kinesis.written().into_iter().map(|put| DeadLetter::parse(&put.key, put.data).unwrap());
    letters.map(|letter| letter.reason().to_owned()).collect()
}

/// A service that takes 5 ms, and logs each call with its time in milliseconds.
#[derive(Clone, Default)]
struct Lookups(Arc<Mutex<Vec<(u64, String)>>>);

type Answer = dyn FnMut(&Item, u64) -> anyhow::Result<()> + Send;

impl Lookups {
    /// Looks up 64 items at a time. `answer` gets each with the time of its call.
    fn of(&self, items: Items, answer: impl FnMut(&Item, u64) -> Result<(), anyhow::Error> + Send + 'static) -> Items {
        self.of_boxed(items, Box::new(answer))
    }

    /// Not generic, so that the step is compiled once for all tests.
    fn of_boxed(&self, items: Items, answer: Box<Answer>) -> Items {
        let (calls, answer, start) = (self.clone(), Arc::new(Mutex::new(answer)), tokio::time::Instant::now());
        let look_up = async move |item: &Item| {
            let now = u64::try_from(start.elapsed().as_millis()).unwrap();
            lock(&calls.0).push((now, item.payload().clone()));
            sleep(millis(5)).await;
            lock(&answer)(item, now).map(|()| item.payload().clone())
        };
        items.map_retrying(64, look_up).boxed()
    }

    fn times(&self, item: &str) -> Vec<u64> {
        lock(&self.0).iter().filter(|(_, name)| name == item).map(|(time, _)| *time).collect()
    }

    fn count(&self, time: Range<u64>) -> usize {
        lock(&self.0).iter().filter(|(at, _)| time.contains(at)).count()
    }
}

fn fails_if(fails: bool) -> anyhow::Result<()> {
    anyhow::ensure!(!fails, "no such customer");
    Ok(())
}

// A14
#[tokio::test(start_paused = true)]
async fn only_the_parts_that_failed_are_looked_up_again() {
    for (records, each, attempts) in sampled(2, [(20, 200, 5), (30, 2_000, 5), (20, 200, u32::MAX)]) {
        let (harness, sink, lookups, mut rng) =
            (Harness::new(&["a"]), Transactions::default(), Lookups::default(), Rng(1));
        harness.kinesis.put("a", records);
        let stream = sink.resumes(example().max_attempts(attempts).stop_at_tip());
        let items = split(items(harness.instance("me").subscribe(stream).await), each);
        to_end(sink.write(lookups.of(items, move |_, _| fails_if(rng.one_in(100))), |_| Ok(()))).await.unwrap();
        assert_eq!((tally(&sink.rows(), &parts(records, each)), dead(&harness).len()), (EACH_ONCE, 0));
        let (calls, items) = (lookups.count(0..u64::MAX), records * each);
        assert!(items < calls && calls <= items * 102 / 100, "{calls} calls for {items} items");
    }
}

// A14
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_busy_shard_is_kept_up_with_although_one_lookup_in_1000_never_succeeds() {
    let records = scaled(40_000, 60_000);
    let (harness, sink, lookups) = (Harness::new(&["a"]), Transactions::default(), Lookups::default());
    let items = items(harness.instance("me").subscribe(sink.resumes(example())).await);
    let rows = lookups.of(items, |item, _| fails_if(index(item) % 1_000 == 7));
    during(sink.write(rows, |_| Ok(())), produce(&harness, "a", records, millis(20))).await;
    // The sink's position waits 15 s for each such record, in which 7,500 more arrive.
    let due = records - 9_000;
    assert!(sink.rows().len() > due, "{} rows of {records}", sink.rows().len());
    assert_eq!(
        lookups.times("a1007").windows(2).map(|two| two[1] - two[0] - 5).collect::<Vec<_>>(),
        [20, 100, 500, 14_380]
    );
    assert!(
        reasons(&harness).len() >= due / 1_000 && reasons(&harness).iter().all(|reason| reason == "no such customer")
    );
}

// A14, B6
#[tokio::test(start_paused = true)]
async fn a_backfill_waits_for_a_lookup_that_runs_into_its_timeout() {
    let (harness, mut rows) = (Harness::new(&["a"]), Vec::new());
    harness.kinesis.put("a", 500);
    let look_up = async |item: &Item| {
        if index(item) == 250 && item.attempt() == 1 {
            pending::<()>().await;
        }
        Ok::<_, Infallible>(item.payload().clone())
    };
    let items = items(harness.instance("me").subscribe(horizon().stop_at_tip()).await).map_retrying(64, look_up);
    let process = items.timeout(seconds(5)).batches(100).unwrap().process(8, |batch| {
        rows.extend(batch.payloads().cloned());
        ready(Ok::<_, Infallible>(()))
    });
    to_end(process).await.unwrap();
    assert_eq!((tally(&rows, &range("a", 0..500)), harness.millis() / 1_000), (EACH_ONCE, 5));
}

// A14
#[tokio::test(start_paused = true)]
async fn the_last_attempt_of_a_part_gives_its_record_up_with_that_reason() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 3);
    let stream = horizon().max_attempts(2).dead_letter("dead").sink_check(works).stop_at_tip();
    let look_up = async |item: &Item| match item.payload().as_str() {
        "a0/1" => pending().await,
        "a1/1" => Err(HandlerError::reject("malformed")),
        _ => Ok(()),
    };
    let found = split(items(harness.instance("me").subscribe(stream).await), 3).map_retrying(8, look_up);
    to_end(found.timeout(seconds(1)).map_ok(Delivery::ack).try_collect::<()>()).await.unwrap();
    assert_eq!(reasons(&harness), ["malformed", "the call took more than 1s: raise timeout(), or make it faster"]);
}

// A14
#[tokio::test(start_paused = true)]
async fn the_attempts_of_a_lookup_do_not_count_against_the_sink() {
    let (harness, lookups) = (Harness::new(&["a"]), Lookups::default());
    harness.kinesis.put("a", 1);
    let items = items(harness.instance("me").subscribe(horizon().max_attempts(3).stop_at_tip()).await);
    let mut found = lookups.of(items, |item, _| fails_if(item.attempt() < 3));
    assert_eq!((found.next().await.unwrap().unwrap().attempt(), lookups.times("a0").len()), (1, 3));
}

// A14
#[tokio::test(start_paused = true)]
async fn items_that_wait_for_a_retry_do_not_stop_the_others() {
    let (harness, lookups, mut rows) = (Harness::new(&["a"]), Lookups::default(), 0);
    harness.kinesis.put("a", 1_000);
    let items = items(harness.instance("me").subscribe(horizon()).await);
    // Ten failures in a row would be an outage (B3).
    let found = lookups.of(items, |item, _| fails_if(index(item).is_multiple_of(2)));
    let count = found.try_for_each(|item| {
        rows += 1;
        item.ack();
        ready(Ok(()))
    });
    run_for(2, count).await;
    assert_eq!(rows, 500);
}

// A14, B2, B3
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn an_outage_of_the_lookup_makes_no_dead_letter_and_is_only_probed() {
    let parts = scaled(2, 20);
    // Whether the outage is declared, the parts of a record, and the pause after ten records.
    for case @ (declares, each, pause) in
        sampled(3, [(false, 1, 500), (true, 1, 500), (false, parts, 500), (true, parts, 500)])
    {
        let (harness, sink, lookups) = (Harness::new(&["a"]), Transactions::default(), Lookups::default());
        let stream =
            if declares { example().max_attempts(1) } else { example().sink_check(down_during(10_000..310_000)) };
        let items = items(harness.instance("me").subscribe(sink.resumes(stream)).await);
        let items = if each > 1 { split(items, each) } else { items };
        let rows = lookups.of(items, move |_, now| match now {
            10_000..310_000 if declares => Err(HandlerError::unavailable("connection refused").into()),
            _ => fails_if((10_000..310_000).contains(&now)),
        });
        let script = join(produce(&harness, "a", 2_000, millis(pause)), harness.until(325_000));
        during(sink.write(rows, |_| Ok(())), script).await;
        assert_eq!((dead(&harness).len(), sink.rows().len()), (0, 2_000 * each), "{case:?}");
        let probes = lookups.count(200_000..300_000);
        assert!(probes <= if declares { 50 } else { 50 * 64 } * each, "{case:?}: {probes} calls");
    }
}

// A14, A12
#[tokio::test(start_paused = true)]
async fn with_default_settings_a_long_outage_of_the_lookup_stalls_the_health_and_ends_nothing() {
    let (harness, sink, lookups) = (Harness::new(&["a"]), Transactions::default(), Lookups::default());
    harness.kinesis.put("a", 500);
    let subscription = harness.instance("me").subscribe(sink.resumes(horizon().max_in_flight(100))).await;
    let stats = subscription.stats_handle();
    let rows = lookups
        .of(items(subscription), |item, now| fails_if(now < scaled(330_000, 600_000) && index(item).is_multiple_of(2)));
    let script = async {
        harness.until(30_000).await;
        assert!(stats.snapshot().health().to_string().contains("no such customer"), "{}", stats.snapshot().health());
        harness.until(scaled(400_000, 670_000)).await;
    };
    during(sink.write(rows, |_| Ok(())), script).await;
    assert_eq!(tally(&sink.rows(), &range("a", 0..500)), EACH_ONCE);
}

// A14, B3
#[tokio::test(start_paused = true)]
async fn lookups_that_succeed_do_not_end_an_outage_of_the_sink_behind_them() {
    let (harness, lookups, mut rng) = (Harness::new(&["a"]), Lookups::default(), Rng(1));
    let items = items(harness.instance("me").subscribe(example().sink_check(down_during(10_000..70_000))).await);
    let written = lookups.of(items, move |_, _| fails_if(rng.one_in(20))).try_for_each(|row| {
        let is_down = (10_000..70_000).contains(&harness.millis());
        if is_down {
            row.nack_because("connection refused");
        } else {
            row.ack();
        }
        ready(Ok(()))
    });
    during(written, join(produce(&harness, "a", 1_800, millis(500)), harness.until(100_000))).await;
    assert_eq!((dead(&harness).len(), harness.checkpoint("a").await.as_str()), (0, "after a1799"));
}

// A14, B4, L9, E3
#[tokio::test(start_paused = true)]
async fn a_pause_a_close_and_a_lost_lease_end_the_retries() {
    for event in ["pause", "close", "theft"] {
        let (harness, lookups) = (Harness::new(&["a"]), Lookups::default());
        harness.kinesis.put("a", 1);
        let subscription = harness.instance("me").subscribe(horizon()).await;
        let (closer, pauser) = (subscription.closer(), subscription.pauser());
        let found = lookups.of(items(subscription), |_, _| fails_if(true)).for_each(async |_| ());
        let script = async {
            // The sixth call would come at 15.6 s.
            harness.until(10_000).await;
            match event {
                "pause" => pauser.pause(),
                "close" => assert!(closer.close().await.is_clean() && harness.millis() < 10_100),
                _ => harness.steal("a", "thief").await,
            }
            harness.until(18_000).await;
        };
        during(join(found, pending::<()>()), script).await;
        assert_eq!((lookups.times("a0").len(), harness.checkpoint("a").await.as_str()), (5, "at a0"), "{event}");
    }
}

/// When the 300 records of a shard were written or given up, if `insert` always fails for these.
async fn with_poison(poison: &[usize], pause: Duration) -> u128 {
    let (harness, sink) = (Harness::new(&["a"]), Transactions::default());
    let items = items(harness.instance("me").subscribe(sink.resumes(horizon().dead_letter("dead"))).await);
    let insert =
        |row: &Item| if poison.contains(&index(row)) { Err(FaultKind::Unknown.with_reason("a bug")) } else { Ok(()) };
    let done = async {
        while sink.rows().len() + dead(&harness).len() < 300 {
            sleep(millis(100)).await;
        }
    };
    during(sink.write(items, insert), join(produce(&harness, "a", 300, pause), done)).await;
    let good: Vec<_> = (0..300).filter(|at| !poison.contains(at)).map(|at| format!("a{at}")).collect();
    assert_eq!((sink.rows(), dead(&harness).len()), (good, poison.len()));
    harness.millis() / 1_000
}

// B3
#[tokio::test(start_paused = true)]
async fn a_poison_row_stops_a_sink_of_the_library_only_for_its_attempts() {
    for poison in sampled(3, [&[150][..], &[0], &[299], &[9], &[10], &[0, 1], &[100, 200]]) {
        for pause in [millis(0), millis(1_000)] {
            let time = with_poison(poison, pause).await;
            assert!(time <= 45, "{poison:?}, {pause:?}: {time} s");
        }
    }
}

// B3
#[tokio::test(start_paused = true)]
async fn a_function_that_fails_for_every_row_for_a_minute_makes_no_dead_letter() {
    let (harness, sink) = (Harness::new(&["a"]), Transactions::default());
    let items = items(harness.instance("me").subscribe(sink.resumes(horizon().dead_letter("dead"))).await);
    let is_down = || (10_000..70_000).contains(&harness.millis());
    let written = sink.write(items, |_| if is_down() { Err(FaultKind::Unknown.with_reason("down")) } else { Ok(()) });
    during(written, join(produce(&harness, "a", 900, seconds(1)), harness.until(110_000))).await;
    assert_eq!((sink.rows(), dead(&harness).len()), (range("a", 0..900), 0));
}

// B3
#[tokio::test(start_paused = true)]
async fn a_poison_row_of_the_users_ordered_sink_takes_only_its_attempts() {
    let (harness, mut rows) = (Harness::new(&["a"]), 0);
    harness.kinesis.put("a", 300);
    let batches = items(harness.instance("me").subscribe(example().stop_at_tip()).await).batches(500).unwrap();
    let process = batches.process(8, |batch| {
        let inserted = fails_if(batch.payloads().any(|row| row == "a150"));
        ready(inserted.map(|()| rows += batch.len()))
    });
    to_end(process.in_order()).await.unwrap();
    assert_eq!((rows, dead(&harness).len(), harness.millis() / 1_000), (299, 1, 15));
}
