//! The shards share the merge, the slots and the memory (B10).

use std::{cell::Cell, convert::Infallible, future::pending};

use futures::TryStreamExt;
use kinesis_stream_seeds::{sampled, scaled};
use tokio::time::sleep;

use super::{
    run::play,
    scene::{Calls, Load, Place, Scene, Sink, Step, Trouble},
};
use crate::{
    Delivery, DeliveryStreamExt,
    simulation::{
        model::harness::{CapturedLogs, Harness, horizon, millis, name, seconds, take},
        sinks::database::during,
    },
};

/// Twenty quiet shards beside these many with a backlog, and calls of 200 ms.
fn quiet_beside_backlogs(lagging: usize, sink: Sink) -> Scene {
    Scene {
        healthy: vec![Load::per_second(1); 20],
        troubled: vec![(Load::backlog(scaled(6_000, 30_000)), Trouble::NONE); lagging],
        write_time: 200,
        ..Scene::of(sink)
    }
}

/// Nine shards with 5 records a second, beside these many whose calls hang.
fn beside_hung_shards(hung: usize, sink: Sink) -> Scene {
    Scene {
        healthy: vec![Load::per_second(5); 9],
        troubled: vec![(Load::per_second(5), Trouble::of(Calls::Hang)); hung],
        ..Scene::of(sink)
    }
}

#[track_caller]
fn assert_bystanders_are_served(scene: &Scene) {
    let run = play(scene);
    let (rate, p99) = (run.rate(run.healthy(), 15_000..25_000), run.latency(99));
    let offered: u64 = scene.healthy.iter().map(|load| load.per_second).sum();
    println!("{:?}: {rate} of {offered} a second, median {} ms, p99 {p99} ms", scene.sink, run.latency(50));
    assert!(rate * 10 >= offered * 9 && p99 <= 3_000, "{rate} a second, p99 {p99} ms: {scene:?}");
}

// B10
#[test]
fn quiet_shards_do_not_wait_for_the_backlog_of_another() {
    for sink in sampled(2, [Sink::Handle(32), Sink::BufferByKey(32), Sink::BufferByShard(32)]) {
        assert_bystanders_are_served(&quiet_beside_backlogs(1, sink));
    }
}

// B10
#[test]
fn ten_shards_that_lag_take_turns_with_each_other_and_with_the_quiet_ones() {
    let troubled = vec![(Load::backlog(scaled(2_500, 30_000)), Trouble::NONE); 10];
    let run = play(&Scene { troubled, ..quiet_beside_backlogs(0, Sink::Handle(32)) });
    let pause = run.troubled().map(|shard| run.longest_pause(shard)).max().unwrap();
    let rate = run.rate(0..30, 5_000..25_000);
    println!("longest pause {pause} ms, p99 {} ms, {rate} of 160 a second", run.latency(99));
    assert!(pause <= 5_000 && run.latency(99) <= 3_000, "{pause} ms, p99 {} ms", run.latency(99));
    assert!(rate >= 150, "{rate} a second");
}

// B10
#[test]
fn quiet_shards_go_before_fifty_that_lag() {
    let troubled = vec![(Load::backlog(1_000), Trouble::NONE); 50];
    let run = play(&Scene { troubled, ..quiet_beside_backlogs(0, Sink::Handle(32)) });
    // In a single queue, a round of turns would take 5 s. The first round does: only its turn shows that a shard lags.
    assert!(run.latency(50) <= 1_500, "{} ms", run.latency(50));
}

// B10
#[tokio::test(start_paused = true)]
async fn a_slow_loop_gets_short_turns_and_a_fast_one_whole_pages() {
    for (pause, expected) in [(0, 1_000), (10, 10), (500, 1)] {
        let harness = Harness::new(&["a", "b", "c"]);
        for shard in ["a", "b", "c"] {
            harness.kinesis.put(shard, 1_000);
        }
        let mut subscription = harness.instance("me").subscribe(horizon()).await;
        harness.until(1_000).await;
        let mut shards = Vec::new();
        for _ in 0..3 * expected {
            let record = take(&mut subscription, 1).await.remove(0);
            shards.push(record.shard().to_string());
            record.ack();
            if pause > 0 {
                sleep(millis(pause)).await;
            }
        }
        let runs: Vec<usize> = shards.chunk_by(String::eq).map(<[String]>::len).collect();
        assert_eq!(runs, [expected; 3], "{pause} ms for each record");
    }
}

// B10
#[test]
fn a_shard_whose_calls_hang_costs_the_others_nothing() {
    for sink in sampled(2, [Sink::Handle(32), Sink::HandleWithTimeout(32), Sink::HandleInKeyOrder(32), Sink::Handle(2)])
    {
        assert_bystanders_are_served(&beside_hung_shards(1, sink));
    }
}

// B10
#[test]
fn a_second_shard_that_hangs_later_leaves_the_last_slot() {
    let mut scene = beside_hung_shards(2, Sink::Handle(32));
    scene.troubled[1].1.from = 10_000;
    assert_bystanders_are_served(&scene);
}

// B10
#[test]
fn the_records_behind_a_key_that_hangs_leave_room_for_other_shards() {
    let mut scene = Scene { keys: 1, ..beside_hung_shards(1, Sink::BufferByKey(32)) };
    scene.troubled[0].0 = Load::backlog(3_000);
    assert_bystanders_are_served(&scene);
}

// B10, A14
#[test]
#[ignore = "slow"]
fn the_retries_of_one_shard_leave_room_for_other_shards() {
    let fails = Trouble { place: Place::Lookup, ..Trouble::of(Calls::FailAfter(1)) };
    assert_bystanders_are_served(&Scene {
        troubled: vec![(Load::backlog(10_000), fails)],
        steps: vec![Step::MapRetrying(64)],
        ..beside_hung_shards(0, Sink::Handle(32))
    });
}

// B10, A14
#[test]
fn retries_that_are_always_due_do_not_keep_the_only_slot() {
    let fails = Trouble { place: Place::Lookup, ..Trouble::of(Calls::FailAfter(100)) };
    assert_bystanders_are_served(&Scene {
        healthy: vec![Load::per_second(1); 4],
        troubled: vec![(Load::backlog(300), fails)],
        steps: vec![Step::MapRetrying(1)],
        ..Scene::of(Sink::Handle(32))
    });
}

// B10, A5
#[test]
fn the_large_pages_of_shards_that_lag_do_not_keep_quiet_ones_from_reading() {
    for (bytes, backlog) in sampled(2, [(10_000, 3_000), (100_000, 1_000)]) {
        let troubled = vec![(Load::backlog(backlog), Trouble::NONE); 10];
        let run = play(&Scene { troubled, bytes, ..quiet_beside_backlogs(0, Sink::Handle(32)) });
        println!("{bytes} B: median {} ms, p99 {} ms", run.latency(50), run.latency(99));
        assert!(run.latency(50) <= 1_500 && run.latency(99) <= 5_000, "{bytes} B: p99 {} ms", run.latency(99));
    }
}

// B10
#[test]
fn what_steps_hold_of_a_shard_whose_commit_hangs_does_not_fill_the_archive() {
    assert_bystanders_are_served(&Scene {
        troubled: vec![(Load::backlog(1_000), Trouble::of(Calls::Hang))],
        bytes: 10_000,
        steps: vec![Step::Channel(500)],
        ..beside_hung_shards(0, Sink::Archive(2 << 20))
    });
}

// B10, B11
#[test]
fn however_many_parts_of_a_hung_shard_wait_the_other_shards_go_on() {
    for steps in [[Step::MapRetrying(64), Step::Split(100)], [Step::Channel(100), Step::Split(100)]] {
        let run = play(&Scene {
            healthy: vec![Load::per_second(1)],
            troubled: vec![(Load::backlog(300), Trouble::of(Calls::Hang))],
            steps: steps.to_vec(),
            ..Scene::of(Sink::Handle(32))
        });
        assert!(run.written(run.healthy()) == 2_500 && run.latency(99) <= 3_000, "{steps:?}: {} ms", run.latency(99));
    }
}

// B10, A5
#[test]
#[ignore = "slow"]
fn the_batches_of_twenty_hung_shards_leave_memory_for_the_healthy_ones() {
    let run = play(&Scene {
        healthy: vec![Load::backlog(8_000); 4],
        troubled: vec![(Load::backlog(4_000), Trouble::of(Calls::Hang)); 20],
        bytes: 10_000,
        write_time: 100,
        ..Scene::of(Sink::Process { n: 64, size: 1_000 })
    });
    let rate = run.rate(run.healthy(), 15_000..30_000);
    println!("{rate} of 800 a second");
    assert!(rate >= 700, "{rate} a second");
}

// B10
#[test]
fn one_shard_gets_all_slots_and_a_busy_one_among_idle_ones_nearly_all() {
    for n in sampled(2, [1, 2, 4, 7, 8, 13, 32, 64]) {
        for (idle, percent) in [(0, 100), (1, 85), (20, 85)] {
            let run = play(&Scene {
                healthy: vec![Load::IDLE; idle],
                troubled: vec![(Load::backlog(1_000), Trouble::NONE)],
                write_time: 1_000,
                ends: 8_000,
                traffic_ends: 8_000,
                ..Scene::of(Sink::Handle(n))
            });
            let rate = run.rate(run.troubled(), 3_000..8_000);
            assert!(rate * 100 >= n as u64 * percent, "{rate} of {n} slots beside {idle} idle shards");
        }
    }
}

// L10
#[tokio::test(start_paused = true)]
async fn a_warning_names_the_timeout_once_calls_that_hang_have_taken_all_slots() {
    const WORDS: &str = "no call has ended";
    let logs = CapturedLogs::new();
    for (way, warnings) in [("handle", 1), ("process", 1), ("buffer_by_shard", 1), ("timeout", 0), ("slow", 0)] {
        let (harness, calls, earlier) = (Harness::new(&["a"]), Cell::new(0), logs.with(WORDS).len());
        harness.kinesis.put("a", 5_000);
        let records = harness.instance("me").subscribe(horizon()).await;
        let stats = records.stats_handle();
        let call = async || {
            calls.set(calls.get() + 1);
            match way {
                "slow" => sleep(seconds(20)).await,
                _ if calls.get() % 100 == 1 => pending().await,
                _ => sleep(millis(100)).await,
            }
            Ok::<_, Infallible>(())
        };
        let pipeline = async {
            match way {
                "process" => records.batches(10).unwrap().process(8, |_| call()).await,
                "buffer_by_shard" => {
                    let settle = async |record: Delivery| Ok(call().await.map(|()| record.ack()));
                    records.buffer_by_shard(8, settle).try_for_each(async |_| Ok(())).await
                }
                "timeout" => records.handle(32, async |_| call().await).timeout(seconds(600)).await,
                _ => records.handle(32, async |_| call().await).await,
            }
        };
        let script = async {
            harness.until(60_000).await;
            let lines = logs.with(WORDS);
            assert_eq!(lines.len() - earlier, warnings, "{way}: {:?}", logs.with(""));
            assert!(lines.iter().all(|line| line.contains("`timeout`") && line.contains("a0")), "{lines:?}");
            assert!(logs.with("chunks_timeout").is_empty(), "{way}");
            assert!(stats.snapshot().health().is_ok(), "{way}: {}", stats.snapshot().health());
        };
        during(pipeline, script).await;
    }
}

// L10
#[test]
fn calls_that_are_slow_and_all_end_cause_no_warning_although_records_wait_long_for_a_slot() {
    let logs = CapturedLogs::new();
    let (healthy, steps) = (vec![Load::backlog(3_000)], vec![Step::MapRetrying(64)]);
    let run = play(&Scene { healthy, steps, write_time: 6_000, ends: 200_000, ..Scene::of(Sink::Handle(4)) });
    assert_eq!((run.written(0..1), logs.with("no call has ended")), (132, Vec::new()));
}

// L10
#[tokio::test(start_paused = true)]
async fn the_warning_of_calls_that_hang_comes_within_half_a_minute_of_the_first() {
    let (harness, logs) = (Harness::new(&["a"]), CapturedLogs::new());
    harness.kinesis.put("a", 5_000);
    let call = async |record: &Delivery| {
        if name(record).ends_with("00") {
            pending::<()>().await;
        }
        sleep(millis(50)).await;
        Ok::<_, Infallible>(())
    };
    let handled = harness.instance("me").subscribe(horizon()).await.handle(32, call);
    during(handled, harness.until(30_000)).await;
    assert_eq!(logs.with("no call has ended").len(), 1, "{:?}", logs.with(""));
}
