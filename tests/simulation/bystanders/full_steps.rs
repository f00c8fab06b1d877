//! A step that is full keeps the steps before it moving (B11).

use std::{
    cell::{Cell, RefCell},
    convert::Infallible,
    future::pending,
};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, future::join};
use kinesis_stream_seeds::{sampled, scaled};
use tokio::{
    sync::Mutex,
    time::{sleep, timeout},
};

use super::{
    run::play,
    scene::{Load, Scene, Sink, Step},
};
use crate::{
    Delivery, DeliveryStreamExt, KinesisError,
    simulation::{
        model::harness::{CapturedLogs, Harness, horizon, millis, name, range, seconds},
        sinks::database::during,
    },
};

/// One shard with a backlog, behind these steps.
fn backlog(records: usize, steps: &[Step], sink: Sink) -> Scene {
    Scene { healthy: vec![Load::backlog(records)], steps: steps.to_vec(), traffic_ends: 1_000, ..Scene::of(sink) }
}

// B11
#[test]
fn steps_that_share_a_pool_are_as_fast_as_with_a_slot_for_each_lookup() {
    for step in sampled(2, [Step::MapRetrying(64), Step::BufferUnordered(64)]) {
        let with_slots = |n| play(&Scene { pool: Some(10), ..backlog(2_000, &[step], Sink::Handle(n)) });
        let (run, control) = (with_slots(32), with_slots(64));
        println!("{step:?}: done at {} ms, and at {} ms with 64 slots", run.finished_at(), control.finished_at());
        assert_eq!(run.written(0..1), 2_000, "{step:?}");
        assert!(run.finished_at() * 100 <= control.finished_at() * 105, "{step:?}: {} ms", run.finished_at());
    }
}

// B11
#[test]
fn no_sink_freezes_a_lookup_that_holds_the_lock_that_the_sink_needs() {
    let sinks = [
        Sink::Handle(1),
        Sink::HandleInKeyOrder(1),
        Sink::BufferByKey(1),
        Sink::BufferByShard(8),
        Sink::Process { n: 1, size: 2 },
        Sink::InOrder { n: 1, size: 2 },
        Sink::Database(2),
        Sink::Archive(1),
    ];
    let lookups: [&[Step]; 6] = [
        &[Step::MapRetrying(8)],
        &[Step::BufferUnordered(8)],
        &[Step::BufferByKey(8), Step::SelectAll],
        &[Step::SelectAll, Step::BufferUnordered(8), Step::MapRetrying(1)],
        &[Step::MapRetrying(8), Step::Split(3)],
        &[Step::Split(3), Step::MapRetrying(8), Step::Resequence],
    ];
    for (sink, steps) in sampled(5, sinks.into_iter().flat_map(|sink| lookups.map(|steps| (sink, steps)))) {
        let scene = Scene { pool: Some(1), ..backlog(40, steps, sink) };
        let run = play(&scene);
        assert_eq!(run.written(0..1), 40 * scene.parts(), "{steps:?}, {sink:?}");
        assert!(run.seen.longest_lookup <= 50, "{steps:?}, {sink:?}: {} ms", run.seen.longest_lookup);
    }
}

// B11, A14
#[test]
fn a_slow_sink_makes_no_lookup_time_out() {
    for (records, sink) in
        sampled(2, [(scaled(300, 1_000), Sink::Handle(4)), (200, Sink::Handle(1)), (200, Sink::Archive(1))])
    {
        let logs = CapturedLogs::new();
        let run = play(&Scene { write_time: 1_000, ends: 260_000, ..backlog(records, &[Step::MapRetrying(64)], sink) });
        assert_eq!((run.written(0..1), run.seen.lookups), (records, records), "{sink:?}");
        assert!(run.seen.longest_lookup <= 50, "{sink:?}: {} ms", run.seen.longest_lookup);
        assert_eq!(logs.with("took more than"), [""; 0], "{sink:?}");
    }
}

// B11
#[test]
fn a_full_step_does_not_run_dry_while_slow_lookups_start_again() {
    for (step, idle) in
        sampled(2, [(Step::MapRetrying(128), 0), (Step::BufferUnordered(128), 0), (Step::MapRetrying(128), 3)])
    {
        let mut scene = Scene { lookup_time: 1_000, write_time: 500, ..backlog(2_500, &[step], Sink::Handle(32)) };
        scene.healthy.extend(vec![Load::IDLE; idle]);
        let rate = play(&scene).rate(0..1, 10_000..30_000);
        assert!(rate >= if idle == 0 { 63 } else { 55 }, "{step:?}, {idle} idle shards: {rate} of 64 a second");
    }
}

// B11, B1
#[test]
fn batches_fill_behind_a_lookup_while_all_slots_are_taken() {
    for (shards, sink) in sampled(
        2,
        [(1, Sink::Process { n: 1, size: 100 }), (8, Sink::Process { n: 4, size: 100 }), (12, Sink::Database(100))],
    ) {
        let healthy = vec![Load::backlog(scaled(1_600, 2_500)); shards];
        let scene = Scene { healthy, lookup_time: 4, write_time: 300, ends: 4_000, ..backlog(0, &[], sink) };
        let rates = [vec![Step::MapRetrying(16)], Vec::new()]
            .map(|steps| play(&Scene { steps, ..scene.clone() }).rate(0..shards, 1_000..4_000));
        assert!(rates[0] * 10 >= rates[1] * 8, "{sink:?}: {rates:?} a second with and without the lookup");
    }
}

// B11, B4
#[tokio::test(start_paused = true)]
async fn what_waits_for_a_slot_keeps_its_order_through_a_pause_and_does_not_delay_a_close() {
    for closes in [false, true] {
        let (harness, handled) = (Harness::new(&["a", "b"]), RefCell::new(Vec::new()));
        harness.kinesis.put("a", 30);
        let records = harness.instance("me").subscribe(horizon()).await;
        let (pauser, closer) = (records.pauser(), records.closer());
        let write = async |item: &Delivery| {
            handled.borrow_mut().push(name(item).to_owned());
            sleep(millis(100)).await;
            Ok::<_, Infallible>(())
        };
        let script = async {
            harness.until(550).await;
            pauser.pause();
            harness.until(10_000).await;
            assert_eq!(*handled.borrow(), range("a", 0..6));
            if !closes {
                pauser.resume();
                harness.until(20_000).await;
            }
            let began = harness.millis();
            assert!(closer.close().await.is_clean() && harness.millis() <= began + 200, "{}", harness.millis());
        };
        join(records.handle(1, write), script).await.0.unwrap();
        assert_eq!(handled.take(), range("a", 0..if closes { 6 } else { 30 }));
    }
}

// B11, A5
#[tokio::test(start_paused = true)]
async fn a_full_step_takes_only_what_the_steps_before_it_hold() {
    // The steps before `handle(4)`, how many records may be delivered, and how many items may be looked up.
    for (steps, most_records, most_lookups) in
        [("none", 4, 0), ("map_retrying", 80, 80), ("buffer_unordered", 80, 80), ("parts", 1, 80), ("own parts", 1, 80)]
    {
        let (harness, lookups) = (Harness::new(&["a"]), Cell::new(0));
        harness.kinesis.put("a", 1_000);
        let records = harness.instance("me").subscribe(horizon()).await;
        let stats = records.stats_handle();
        let look_up = async |item: &Delivery| {
            lookups.set(lookups.get() + 1);
            sleep(millis(10)).await;
            Ok::<_, Infallible>(item.payload().clone())
        };
        let pass = async |item: Result<Delivery, KinesisError>| {
            look_up(item.as_ref().unwrap()).await.unwrap();
            item
        };
        let split = |parts: usize| move |whole: &Bytes| Ok::<_, Infallible>(vec![whole.clone(); parts]);
        let items = match steps {
            "none" => records.boxed_local(),
            "map_retrying" => records.map_retrying(64, look_up).boxed_local(),
            "buffer_unordered" => records.map(pass).buffer_unordered(64).boxed_local(),
            "parts" => records.split_each(split(3_000)).map_retrying(64, look_up).boxed_local(),
            _ => records.split_each(split(12_000)).map(pass).buffer_unordered(64).boxed_local(),
        };
        during(items.handle(4, async |_| pending::<Result<(), Infallible>>().await), harness.until(20_000)).await;
        let delivered = stats.snapshot().shards[0].in_flight;
        assert!(delivered <= most_records && lookups.get() <= most_lookups, "{steps}: {delivered}, {}", lookups.get());
    }
}

// B11, B1, L9
#[tokio::test(start_paused = true)]
async fn a_close_waits_for_the_running_calls_alone_and_repeats_nothing() {
    for (shards, looks_up) in [(&["a"][..], true), (&["a", "b"], true), (&["a", "b"], false)] {
        let (harness, lock, handled) = (Harness::new(shards), Mutex::new(()), RefCell::new(Vec::new()));
        harness.kinesis.put("a", 300);
        let look_up = async |_: &Delivery| {
            let _held = lock.lock().await;
            sleep(millis(10)).await;
            Ok::<_, Infallible>(Bytes::new())
        };
        let write = async |item: &Delivery| {
            drop(lock.lock().await);
            sleep(seconds(3)).await;
            handled.borrow_mut().push(name(item).to_owned());
            Ok::<_, Infallible>(())
        };
        let records = harness.instance("me").subscribe(horizon()).await;
        let closer = records.closer();
        let items = if looks_up { records.map_retrying(64, look_up).boxed_local() } else { records.boxed_local() };
        let close = async {
            harness.until(10_000).await;
            assert!(closer.close().await.is_clean() && harness.millis() <= 13_000, "{}", harness.millis());
        };
        timeout(seconds(60), join(items.handle(8, write), close)).await.unwrap().0.unwrap();
        let next = harness.instance("next").subscribe(horizon().stop_at_tip()).await;
        next.handle(1_000, write).await.unwrap();
        let (mut handled, mut expected) = (handled.take(), range("a", 0..300));
        handled.sort();
        expected.sort();
        assert_eq!(handled, expected, "{shards:?}, {looks_up}");
    }
}

// B11, A8, B9
#[tokio::test(start_paused = true)]
async fn what_has_arrived_before_an_error_is_written_although_a_lookup_holds_the_lock() {
    for way in ["process", "handle"] {
        let (harness, lock, written) = (Harness::new(&["a"]), Mutex::new(()), RefCell::new(Vec::new()));
        harness.kinesis.put("a", 100);
        let look_up = async |item: &Delivery| {
            let _held = lock.lock().await;
            sleep(millis(10)).await;
            Ok::<_, Infallible>(item.payload().clone())
        };
        let write = async |items: &[Delivery]| {
            sleep(millis(100)).await;
            drop(lock.lock().await);
            written.borrow_mut().extend(items.iter().map(|item| name(item).to_owned()));
            Ok::<_, Infallible>(())
        };
        let fail_at_the_tenth = async |item: Delivery| match name(&item) {
            "a9" => Err(KinesisError::invalid("record", "a step of the program fails")),
            _ => Ok(item),
        };
        let records = harness.instance("me").subscribe(horizon()).await;
        let items = records.map_retrying(16, look_up).and_then(fail_at_the_tenth);
        let ended = async {
            if way == "process" {
                items.batches(2).unwrap().process(1, async |batch| write(batch.deliveries()).await).await
            } else {
                items.handle(1, async |item| write(std::slice::from_ref(item)).await).await
            }
        };
        let error = timeout(seconds(5), ended).await.expect(way).unwrap_err();
        assert!(error.to_string().contains("a step of the program fails"), "{error}");
        assert_eq!(written.take().get(..9), Some(&range("a", 0..9)[..]), "{way}");
    }
}

// B11, A12
#[tokio::test(start_paused = true)]
async fn one_slot_behind_a_resequencer_keeps_the_order_through_failures() {
    let (harness, handled) = (Harness::new(&["a"]), RefCell::new(Vec::new()));
    harness.kinesis.put("a", 50);
    let write = async |item: &Delivery| {
        sleep(millis(10)).await;
        if name(item).ends_with('3') && item.attempt() < 3 {
            return Err("busy");
        }
        handled.borrow_mut().push(name(item).to_owned());
        Ok(())
    };
    let records = harness.instance("me").subscribe(horizon().stop_at_tip()).await;
    timeout(seconds(60), records.resequence().handle(1, write)).await.unwrap().unwrap();
    assert_eq!(handled.take(), range("a", 0..50));
}

// B11, A12
#[tokio::test(start_paused = true)]
async fn a_record_that_a_full_sink_holds_back_is_not_reported_as_lost_in_a_step() {
    let (harness, written) = (Harness::new(&["a"]), Cell::new(0));
    harness.kinesis.put("a", 20);
    let look_up = async |item: &Delivery| {
        sleep(millis(10)).await;
        if name(item) == "a5" && item.attempt() < 4 { Err("busy") } else { Ok(()) }
    };
    let write = async |_: &Delivery<()>| {
        harness.until(200_000).await;
        written.set(written.get() + 1);
        Ok::<_, Infallible>(())
    };
    let records = harness.instance("me").subscribe(horizon().stop_at_tip()).await;
    let handled = records.map_retrying(64, look_up).resequence().handle(2, write);
    timeout(seconds(300), handled).await.unwrap().unwrap();
    assert_eq!(written.get(), 20);
}

// B10
#[tokio::test(start_paused = true)]
async fn a_small_step_warns_once_if_the_kept_slot_makes_a_shard_fall_behind() {
    // The slots, the records a second of the busy shard and of the other one, and the warnings.
    for (n, busy, other, warnings) in [(2, 14, 1, 1), (4, 35, 1, 1), (2, 5, 1, 0), (3, 14, 1, 0), (2, 30, 30, 0)] {
        let (harness, logs) = (Harness::new(&["a", "b"]), CapturedLogs::new());
        let records = harness.instance("me").subscribe(horizon()).await;
        let write = async |_: &Delivery| {
            sleep(millis(100)).await;
            Ok::<_, Infallible>(())
        };
        let produce = async {
            for _ in 0..40 {
                harness.kinesis.put("a", busy);
                harness.kinesis.put("b", other);
                sleep(seconds(1)).await;
            }
        };
        during(records.handle(n, write), produce).await;
        assert_eq!(logs.with("a slot is kept").len(), warnings, "{n} slots, {busy} and {other} a second");
    }
}
