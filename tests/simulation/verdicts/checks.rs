//! When the check of the sink is called, and what its answer does.

use std::{
    collections::BTreeMap,
    future::pending,
    panic::resume_unwind,
    sync::{Arc, Mutex},
};

use futures::{TryStreamExt, future::join};
use kinesis_stream_seeds::{sampled, scaled};
use tokio::time::{Instant, sleep};

use super::{
    CHECK_ERROR, Handle, Loop, Scenes, Table, UNORDERED, index, letters, put_with_keys, trickle, with_letters,
};
use crate::{
    Delivery, DeliveryStreamExt, HandlerError, KinesisError, KinesisStream,
    simulation::{
        model::harness::{CapturedLogs, Harness, millis, name, reliable, seconds, works},
        pipelines::pairs::pairs,
        sinks::database::{dead, during},
    },
    util::mutex::lock,
};

/// The milliseconds at which the calls of a check began.
type Calls = Arc<Mutex<Vec<u128>>>;

/// A stream with dead letters, whose check takes so many milliseconds and tells the truth about `table`.
fn with_slow_check(table: &Table, takes: u64) -> (KinesisStream, Calls) {
    let (start, is_down, calls) = (table.start, Arc::clone(&table.is_down), Calls::default());
    let log = Arc::clone(&calls);
    let check = move || {
        lock(&log).push(start.elapsed().as_millis());
        let answer = if is_down(start.elapsed()) { Err(CHECK_ERROR) } else { Ok(()) };
        async move {
            sleep(millis(takes)).await;
            answer
        }
    };
    (with_letters().sink_check(check), calls)
}

// B3
#[test]
fn dead_letters_with_limited_attempts_need_a_check() {
    let to_function = || reliable().dead_letter_with(async |_| Ok::<_, KinesisError>(()));
    for stream in [with_letters(), with_letters().max_attempts(1), to_function()] {
        let Err(error @ KinesisError::Invalid { .. }) = stream.into_validated() else { panic!("not refused") };
        let text = error.to_string();
        assert!(text.contains("sink_check") && text.contains("max_attempts(u32::MAX)"), "{text}");
    }
    let checked = to_function().sink_check(works);
    for stream in [checked, with_letters().max_attempts(u32::MAX), reliable().max_attempts(3), reliable()] {
        stream.into_validated().unwrap();
    }
}

// B3
#[tokio::test(start_paused = true)]
async fn only_a_failure_that_could_use_an_attempt_calls_the_check() {
    let outcomes: [(fn(Delivery), usize); 7] = [
        (Delivery::ack, 0),
        (|record| record.reject("bad"), 0),
        (|record| record.unavailable("down"), 0),
        (|record| record.nack_after(seconds(1)), 0),
        (Delivery::nack, 1),
        (|record| record.nack_because("failed"), 1),
        (drop, 1),
    ];
    let mut scenes = Scenes::default();
    for (row, (settle, expected)) in outcomes.into_iter().enumerate() {
        let (harness, (stream, calls)) = (Harness::new(&["a"]), with_slow_check(&Table::new(), 2));
        let mut first = Some(settle);
        let records = harness.instance("me").subscribe(stream).await.close_on(sleep(seconds(scaled(50, 120))));
        let settled = records.map_ok(|record| first.take().unwrap_or(Delivery::ack)(record)).try_collect::<()>();
        join(settled, trickle(&harness, scaled(30, 100), seconds(1))).await.0.unwrap();
        scenes.expect(row, &lock(&calls).len(), &expected);
    }
    scenes.assert_all_right();
}

// B3
#[tokio::test(start_paused = true)]
async fn during_an_outage_the_check_runs_once_a_second_and_one_call_at_a_time() {
    let (records, time): (usize, u64) = scaled((550, 130), (900, 200));
    for scene @ (ending, takes) in pairs(&UNORDERED, &[2_u64, 3_000]) {
        let (harness, table) = (Harness::new(&["a"]), Table::new().down_during(10, 100));
        let (stream, calls) = with_slow_check(&table, takes);
        join(ending.serve(&harness, stream, &table, time), trickle(&harness, records, millis(200))).await.0.unwrap();
        let (calls, least) = (lock(&calls).clone(), u128::from(takes.max(1_000)));
        assert!(calls.first().is_some_and(|first| (10_000..11_500).contains(first)), "{scene:?}: {calls:?}");
        assert!(calls.windows(2).all(|it| (least..=least + 1_000).contains(&(it[1] - it[0]))), "{scene:?}: {calls:?}");
        assert_eq!(calls.iter().filter(|at| **at >= 100_000).count(), 1, "{scene:?}: {calls:?}");
        assert_eq!((table.len(), letters(&harness)), (records, 0), "{scene:?}");
    }
}

// B3
#[tokio::test(start_paused = true)]
async fn a_check_that_hangs_or_panics_has_failed() {
    let (records, end): (usize, u64) = scaled((50, 50), (90, 90));
    let mut scenes = Scenes::default();
    for scene @ (ending, hangs) in pairs(&UNORDERED, &[false, true]) {
        let (harness, table) = (Harness::new(&["a"]), Table::new().refusing(|record| record == "a3"));
        let start = Instant::now();
        let check = move || async move {
            match start.elapsed().as_secs() {
                time if time < end && hangs => pending().await,
                time if time < end => resume_unwind(Box::new("a bug in the check")),
                _ => anyhow::Ok(()),
            }
        };
        let watch = async {
            trickle(&harness, records, seconds(1)).await;
            letters(&harness)
        };
        let (result, early) =
            join(ending.serve(&harness, with_letters().sink_check(check), &table, end + 60), watch).await;
        result.unwrap();
        scenes.expect(scene, &(early, letters(&harness), table.len()), &(0, 1, records - 1));
    }
    scenes.assert_all_right();
}

// B3, L10
#[tokio::test(start_paused = true)]
async fn the_error_of_the_check_is_reported_as_the_cause_of_the_outage() {
    let logs = CapturedLogs::new();
    for ending in UNORDERED {
        let (harness, table) = (Harness::new(&["a"]), Table::new().down_during(0, scaled(80, 200)));
        let earlier = logs.with("the check has failed").len();
        put_with_keys(&harness, 20, 20);
        let stream = scaled(table.stream().patience(seconds(20)), table.stream());
        let records = harness.instance("me").subscribe(stream).await;
        let stats = records.stats_handle();
        let watch = async {
            for time in [10_000, scaled(70_000, 190_000)] {
                harness.until(time).await;
                let failure = stats.snapshot().sink_failure.unwrap();
                assert!(failure.is_paused && failure.reason.contains(CHECK_ERROR), "{ending:?}: {failure}");
            }
            let health = stats.snapshot().health().to_string();
            assert!(health.contains(CHECK_ERROR), "{ending:?}: {health}");
            harness.until(scaled(86_000, 206_000)).await;
            assert_eq!((stats.snapshot().sink_failure, table.len()), (None, 20), "{ending:?}");
        };
        during(ending.run(records, &table), watch).await;
        let warnings = logs.with("the check has failed").split_off(earlier);
        // The first warning, and a summary every 30 s.
        assert!((1..=scaled(4, 8)).contains(&warnings.len()), "{ending:?}: {warnings:?}");
        assert!(warnings.iter().all(|line| line.contains(CHECK_ERROR)), "{ending:?}: {warnings:?}");
    }
}

// B3
#[tokio::test(start_paused = true)]
async fn a_last_attempt_waits_for_the_answer_of_the_check_without_a_further_call() {
    let mut scenes = Scenes::default();
    for ending in UNORDERED {
        let (harness, table) = (Harness::new(&["a"]), Table::new().refusing(|record| record == "a0"));
        let watch = async {
            put_with_keys(&harness, 1, 1);
            sleep(millis(500)).await;
            trickle(&harness, 7, millis(500)).await;
            letters(&harness)
        };
        let stream = with_slow_check(&table, 4_000).0.max_attempts(1);
        let (result, early) = join(ending.serve(&harness, stream, &table, 6), watch).await;
        result.unwrap();
        scenes.expect(ending, &(early, letters(&harness), table.lone_calls("a0"), table.len()), &(0, 1, 1, 7));
    }
    scenes.assert_all_right();
}

// B3
#[tokio::test(start_paused = true)]
async fn an_outage_does_not_use_a_single_attempt_even_if_a_call_hangs_past_its_end() {
    let mut scenes = Scenes::default();
    // The calls of the outage hang from this millisecond on. The outage ends between two calls of the check.
    let starts = [u64::MAX, 25_000, 29_500];
    for scene @ (ending, hangs_from) in pairs(&UNORDERED, &starts) {
        let harness = Harness::new(&["a"]);
        let table = Table::new().down(|time| (millis(5_000)..millis(30_700)).contains(&time));
        let hang = Box::new(move |time| seconds(if time >= millis(hangs_from) && time < seconds(31) { 20 } else { 0 }));
        let table = Table { hang, ..table.refusing(|record| record == "a299") };
        let served = ending.serve(&harness, table.stream().max_attempts(1), &table, 120);
        let produce = async {
            trickle(&harness, 299, millis(200)).await;
            sleep(seconds(20)).await;
            put_with_keys(&harness, 1, 1);
        };
        join(served, produce).await.0.unwrap();
        scenes.expect(scene, &(table.len(), dead(&harness)), &(299, ["a299".to_owned()].into()));
    }
    scenes.assert_all_right();
}

// B2, B3
#[tokio::test(start_paused = true)]
async fn a_handler_that_reports_its_outages_can_have_a_check_that_always_passes() {
    let (harness, calls) = (Harness::new(&["a"]), Mutex::new(Vec::new()));
    let table = Table::new().down_during(2, 122).refusing(|record| ["a0", "a200"].contains(&record));
    let write = async |record: &Delivery| -> anyhow::Result<()> {
        lock(&calls).push((harness.millis(), name(record).to_owned()));
        match table.write([record]).await {
            Err(reason) if !(table.is_bad)(name(record)) => Err(HandlerError::unavailable(reason).into()),
            written => written.map_err(anyhow::Error::msg),
        }
    };
    let records = harness.instance("me").subscribe(with_letters().sink_check(works)).await;
    let handled = records.close_on(sleep(seconds(240))).handle(8, write).into_future();
    join(handled, trickle(&harness, 201, seconds(1))).await.0.unwrap();
    assert_eq!((table.len(), letters(&harness), table.lone_calls("a200")), (199, 2, 5));
    let probes = lock(&calls).iter().filter(|(at, _)| (10_000..122_000).contains(at)).count();
    // A probe goes out every 2 to 4 s, and has more than one record after a plain failure.
    assert!((28..=70).contains(&probes), "{probes}");
}

// B3
#[tokio::test(start_paused = true)]
async fn ten_records_that_fail_in_a_row_pause_delivery_until_the_check_passes() {
    let mut scenes = Scenes::default();
    for scene @ (ending, bad) in [(Handle, 9), (Handle, 10), (Loop, 9), (Loop, 10)] {
        let (harness, table) = (Harness::new(&["a"]), Table::new().refusing(move |record| index(record) < bad));
        put_with_keys(&harness, bad, bad);
        let records = harness.instance("me").subscribe(with_slow_check(&table, 300).0).await;
        let stats = records.stats_handle();
        let is_paused_at = async |time| {
            harness.until(time).await;
            stats.snapshot().sink_failure.is_some_and(|failure| failure.is_paused)
        };
        let watch = async { [is_paused_at(200).await, is_paused_at(2_500).await, is_paused_at(60_000).await] };
        let pauses = during(ending.run(records, &table), watch).await;
        let calls: usize = lock(&table.lone_calls).values().sum();
        scenes.expect(scene, &(pauses, letters(&harness), calls), &([bad == 10, false, false], bad, 5 * bad));
    }
    scenes.assert_all_right();
}

/// Runs a job of 3,000 records whose sink returns a plain error unless it `admits` a call at that millisecond. Returns
/// the number of dead letters.
async fn letters_at_limit(concurrency: usize, admits: impl FnMut(u64) -> bool) -> usize {
    let (harness, table, admits) = (Harness::new(&["a"]), Table::new(), Mutex::new(admits));
    let write = async |record: &Delivery| {
        sleep(millis(5)).await;
        let is_admitted = lock(&admits)(harness.millis().try_into().unwrap());
        if is_admitted { table.write([record]).await } else { Err("too many requests") }
    };
    put_with_keys(&harness, 3_000, 50);
    let records = harness.instance("me").subscribe(table.stream().stop_at_tip().deadline(seconds(900))).await;
    records.handle(concurrency, write).await.unwrap();
    assert_eq!(table.len() + letters(&harness), 3_000);
    letters(&harness)
}

// B3, B13
#[tokio::test(start_paused = true)]
async fn the_pause_keeps_a_rate_limit_that_is_returned_as_a_plain_error_from_using_up_attempts() {
    let mut scenes = Scenes::default();
    // The milliseconds of the limit's window, the calls that it admits, the concurrency, and the most dead letters. The
    // calls that run when a window fills use an attempt, so a few records fail five times if those are many.
    for scene @ (window, limit, concurrency, most) in
        sampled(3, [(1_000, 100, 8, 0), (1_000, 100, 64, 100), (10_000, 1_000, 8, 0)])
    {
        let mut calls = BTreeMap::new();
        let admits = |at| *calls.entry(at / window).and_modify(|calls| *calls += 1).or_insert(1) <= limit;
        let letters = letters_at_limit(concurrency, admits).await;
        println!("{scene:?}: {letters} dead letters");
        scenes.expect((scene, letters), &(letters <= most), &true);
    }
    scenes.assert_all_right();
}

// B3, B13
#[tokio::test(start_paused = true)]
async fn an_overloaded_sink_uses_no_attempt_and_calls_no_check() {
    let (harness, table) = (Harness::new(&["a"]), Table::new().down_during(0, 60));
    let (stream, calls) = with_slow_check(&table, 2);
    put_with_keys(&harness, 30, 30);
    let records = harness.instance("me").subscribe(stream.max_attempts(1).stop_at_tip()).await;
    records.handle(8, async |record| table.write([record]).await.map_err(HandlerError::overloaded)).await.unwrap();
    assert_eq!((table.len(), letters(&harness), lock(&calls).len()), (30, 0, 0));
}

// B3, B4
#[tokio::test(start_paused = true)]
async fn a_pause_does_not_take_back_a_last_attempt_that_waits_for_the_check() {
    let (harness, table) = (Harness::new(&["a"]), Table::new().refusing(|record| record == "a0"));
    let (stream, _) = with_slow_check(&table, 3_000);
    put_with_keys(&harness, 2, 2);
    let records = harness.instance("me").subscribe(stream.max_attempts(1).stop_at_tip()).await;
    let pauser = records.pauser();
    let pause = async {
        sleep(seconds(1)).await;
        pauser.pause();
        sleep(seconds(10)).await;
        pauser.resume();
    };
    tokio::join!(records.handle(8, async |record| table.write([record]).await), pause).0.unwrap();
    assert_eq!((table.lone_calls("a0"), letters(&harness)), (1, 1));
}
