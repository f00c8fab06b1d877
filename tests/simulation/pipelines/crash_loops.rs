//! A record that keeps ending the program becomes a dead letter, and no other record does (A18).

use std::{
    collections::BTreeSet,
    future::ready,
    sync::{Arc, Mutex},
};

use futures::{TryStreamExt, future::try_join};
use kinesis_stream_seeds::{sampled, scaled};
use tokio::time::{Instant, sleep, timeout};

use self::world::{Fate, Program, Shape, Trouble, World};
use super::pairs::pairs;
use crate::{
    DeadLetter, Delivery, Health, KinesisError,
    simulation::model::harness::{CapturedLogs, Harness, millis, name, range, reliable, seconds, works},
    stats::Stall,
    util::mutex::lock,
};

mod drawn;
mod outages;
mod world;

const STARTS_PER_RECORD: usize = 15;

fn with_records(program: Program, records: usize) -> Arc<World> {
    let world = World::new(&["a"], program);
    world.harness.kinesis.put("a", records);
    world
}

/// Runs the processes until all `records` are written or set aside, and checks that only `poison` is set aside.
async fn finish(world: &Arc<World>, instances: u64, records: usize, poison: &[&str]) {
    let has_finished = world.supervise(instances, world.has_finished(records, seconds(1_500))).await;
    let (program, rows) = (world.program, world.rows().await);
    assert_eq!(world.letters(), poison, "{program:?}, {} starts", world.starts());
    assert!(has_finished, "{program:?}");
    assert!(!program.shape.is_exactly_once() || rows.len() + poison.len() == records, "{program:?}");
}

// A18
#[tokio::test(start_paused = true)]
async fn a_record_that_ends_any_pipeline_is_set_aside() {
    let (records, poison) = scaled((120, "a50"), (300, "a150"));
    let fates = [(Fate::FailsLookup, false), (Fate::FailsLookup, true), (Fate::Aborts, false)];
    for (shape, (fate, acks_on_drop)) in pairs(&Shape::ALL, &fates) {
        let world = with_records(Program { acks_on_drop, ..Program::of(shape) }, records);
        world.poison(&[poison], fate);
        finish(&world, 1, records, &[poison]).await;
        assert!(world.starts() <= STARTS_PER_RECORD, "{:?}, {fate:?}: {}", world.program, world.starts());
        let reason = "the program ended while it handled the record, in 5 attempts";
        assert_eq!(lock(&world.state).letters[poison], reason);
    }
}

// A18
#[tokio::test(start_paused = true)]
async fn two_such_records_in_a_row_are_set_aside_by_three_instances_on_both_sides_of_a_split() {
    for shape in sampled(3, [Shape::Loop, Shape::Chunks, Shape::Table, Shape::Archive, Shape::CustomSink]) {
        let world = with_records(Program::of(shape), 100);
        world.harness.kinesis.split("a", ["b", "c"]);
        world.harness.kinesis.put_aggregate("b", 50);
        world.harness.kinesis.put("c", 50);
        let poison = ["a98", "a99", "b0:20", "b0:21"];
        world.poison(&poison, Fate::Aborts);
        finish(&world, 3, 200, &poison).await;
        assert!(world.starts() <= 3 + 4 * 10, "{shape:?}: {}", world.starts());
    }
}

// A18
#[tokio::test(start_paused = true)]
async fn the_record_is_found_far_beyond_the_checkpoint() {
    // The first groups of suspects have 1,024 records.
    let (records, poison) = scaled((2_200, "a2165"), (9_000, "a8765"));
    let world = with_records(Program { lookup: 0, ..Program::of(Shape::Concurrent) }, records);
    world.poison(&[poison], Fate::Aborts);
    finish(&world, 1, records, &[poison]).await;
    assert!(world.starts() <= STARTS_PER_RECORD, "{}", world.starts());
}

// A18
#[tokio::test(start_paused = true)]
async fn the_search_outlasts_the_throttling_of_large_records() {
    for shape in sampled(2, [Shape::Loop, Shape::Chunks]) {
        let world = World::new(&["a"], Program::of(shape));
        lock(&world.state).quotas = Some(Arc::default());
        (0..3_000).for_each(|_| world.harness.kinesis.put_bytes("a", 5_000));
        world.poison(&["a150"], Fate::Aborts);
        finish(&world, 1, 3_000, &["a150"]).await;
        assert!(world.starts() <= STARTS_PER_RECORD, "{shape:?}: {}", world.starts());
    }
}

// A18, Z1
#[tokio::test(start_paused = true)]
async fn a_second_record_is_set_aside_although_the_sink_resumes_at_the_first() {
    let world = with_records(Program::of(Shape::Table), 10);
    world.poison(&["a10", "a9"], Fate::Aborts);
    let test = async {
        assert!(world.has_finished(10, seconds(900)).await);
        sleep(seconds(scaled(150, 600))).await;
        world.harness.kinesis.put("a", 5);
        assert!(world.has_finished(15, seconds(900)).await);
    };
    world.supervise(1, test).await;
    assert_eq!(world.letters(), ["a10", "a9"]);
}

// A18, B3
#[tokio::test(start_paused = true)]
async fn the_first_record_of_a_shard_needs_a_record_of_another_as_evidence() {
    let (world, logs) = (World::new(&["a", "b"], Program::of(Shape::Loop)), CapturedLogs::new());
    world.harness.kinesis.put("a", 10);
    world.poison(&["a0"], Fate::FailsLookup);
    assert!(!world.supervise(1, world.has_finished(1, seconds(scaled(200, 300)))).await);
    assert!(!logs.with("this instance knows of no acknowledged record").is_empty());
    world.harness.kinesis.put("b", 1);
    finish(&world, 1, 11, &["a0"]).await;
}

// A18
#[tokio::test(start_paused = true)]
async fn no_trouble_of_an_hour_costs_a_dead_letter() {
    let troubles = [
        Trouble::SinkIsDown,
        Trouble::AbortsInEveryLookup,
        Trouble::AbortsInSecondLookup,
        Trouble::KilledAfter(0),
        Trouble::KilledAtWork(150),
        Trouble::KilledAtWork(350),
    ];
    for (shape, trouble) in pairs(&[Shape::Loop, Shape::Chunks, Shape::Folds, Shape::Table], &troubles) {
        let world = with_records(Program { lookup: 200, releases: false, ..Program::of(shape) }, 5);
        let test = async {
            sleep(seconds(20)).await;
            world.set_trouble(trouble);
            world.harness.kinesis.put("a", 100);
            sleep(seconds(scaled(240, 3_600))).await;
            world.set_trouble(Trouble::None);
        };
        world.supervise(1, test).await;
        finish(&world, 1, 105, &[]).await;
    }
}

// A18, E9
#[tokio::test(start_paused = true)]
async fn after_an_outage_many_shards_soon_run_as_usual() {
    let (last, records, outage) = scaled((b'j', 200, 120), (b't', 500, 300));
    let shards: Vec<String> = (b'a'..=last).map(|letter| char::from(letter).to_string()).collect();
    let world = World::new(&shards.iter().map(String::as_str).collect::<Vec<_>>(), Program::of(Shape::Chunks));
    for shard in &shards {
        world.harness.kinesis.put(shard, records);
    }
    world.set_trouble(Trouble::SinkIsDown);
    let test = async {
        sleep(seconds(outage)).await;
        world.set_trouble(Trouble::None);
        let since = Instant::now();
        assert!(world.has_finished(shards.len() * records, seconds(60)).await, "after {:?}", since.elapsed());
        sleep(seconds(10)).await;
        assert!(lock(&world.state).last.as_ref().unwrap().1.snapshot().health().is_ok());
    };
    world.supervise(1, test).await;
    for shard in &shards {
        assert_eq!(world.harness.row(shard).await.unwrap().crash_loop(), None, "{shard}");
    }
    assert_eq!(world.letters(), [""; 0]);
}

// A18
#[tokio::test(start_paused = true)]
async fn neither_deploys_nor_kills_give_up_a_record_that_is_being_retried() {
    for trouble in [Trouble::ClosedAfter(3_000), Trouble::KilledAtWork(20_000)] {
        let world = with_records(Program::of(Shape::Loop), 20);
        lock(&world.state).refused.insert("a5".into());
        world.set_trouble(trouble);
        for _ in 0..scaled(STARTS_PER_RECORD, 20) {
            world.run_process().await;
        }
        let counted = world.harness.row("a").await.unwrap().crash_loop();
        assert_eq!((world.letters().len(), counted.is_some()), (0, trouble != Trouble::ClosedAfter(3_000)));
    }
}

// A18, L8
#[tokio::test(start_paused = true)]
async fn without_dead_letters_the_log_the_health_and_the_row_name_the_suspect() {
    let program = Program { has_dead_letters: false, lookup: 500, ..Program::of(Shape::Loop) };
    let (world, logs) = (with_records(program, 40), CapturedLogs::new());
    world.poison(&["a20"], Fate::Aborts);
    for _ in 0..20 {
        world.run_process().await;
    }
    let named = logs.with("the program has ended while it handled this record alone");
    assert!(!named.is_empty() && named.iter().all(|line| line.contains("sequence_number=a20")), "{named:?}");
    assert_eq!(BTreeSet::from_iter(world.rows().await), BTreeSet::from_iter(range("a", 0..20)));
    let state = world.harness.row("a").await.unwrap().crash_loop().unwrap();
    assert!(state.to_string().contains("the suspect is the record after the checkpoint"), "{state}");
    let looked_up = lock(&world.state).looked_up.len();
    let health = async {
        while lock(&world.state).looked_up.len() == looked_up {
            sleep(millis(10)).await;
        }
        lock(&world.state).last.as_ref().unwrap().1.snapshot().health()
    };
    let health = world.supervise(1, health).await;
    assert!(matches!(health, Health::Stalled(Stall::CrashLoop { state, .. }) if state.suspects == 1), "{health}");
}

// A18, A4
#[tokio::test(start_paused = true)]
async fn a_healthy_program_stores_no_count_and_a_single_crash_costs_one_write() {
    let world = with_records(Program::of(Shape::Loop), 10);
    let checkpoints = || lock(&world.state).last.as_ref().unwrap().0.table.checkpoints("a").len();
    world.set_trouble(Trouble::ClosedAfter(30_000));
    let mut writes = Vec::new();
    for is_killed in [false, false, true, false, false] {
        world.harness.kinesis.put("a", 10);
        _ = timeout(seconds(if is_killed { 20 } else { 60 }), world.run_process()).await;
        assert_eq!(world.harness.row("a").await.unwrap().crash_loop(), None);
        writes.push(checkpoints());
    }
    assert_eq!(writes[1..], [1, 1, 2, 1]);
}

// A18
#[tokio::test(start_paused = true)]
async fn a_record_of_one_consumer_is_not_blamed_for_that_of_another_in_the_same_process() {
    let (harness, letters) = (Harness::new(&["a"]), Arc::new(Mutex::new(Vec::new())));
    harness.kinesis.put("a", 300);
    for start in 0..STARTS_PER_RECORD {
        let instance = harness.instance(&start.to_string());
        let consume = async |consumer: &'static str, takes, bad| {
            let letters = Arc::clone(&letters);
            let stream = reliable().sink_check(works).consumer(consumer).dead_letter_with(move |letter: DeadLetter| {
                lock(&letters).push(format!("{consumer} {}", letter.record().sequence_number()));
                ready(Ok::<_, KinesisError>(()))
            });
            let handle = async |record: Delivery| {
                sleep(millis(takes)).await;
                (name(&record) != bad).then(|| record.ack()).ok_or_else(|| KinesisError::invalid("record", "bad"))
            };
            instance.subscribe(stream).await.try_for_each(handle).await
        };
        _ = timeout(seconds(60), Box::pin(try_join(consume("x", 20, "a5"), consume("y", 30, "none")))).await;
        sleep(seconds(1)).await;
    }
    assert_eq!(*lock(&letters), ["x a5"]);
}

// A18
#[tokio::test(start_paused = true)]
async fn the_record_is_found_although_its_groups_wait_behind_the_backlog_of_other_shards() {
    let shards = ["a", "b", "c", "d", "e", "f"];
    let (harness, letters) = (Harness::new(&shards), Arc::new(Mutex::new(0)));
    for shard in shards {
        harness.kinesis.put(shard, scaled(3_000, 10_000));
    }
    let run = async |start: usize| {
        let letters = Arc::clone(&letters);
        let stream = reliable().sink_check(works).dead_letter_with(move |_| {
            *lock(&letters) += 1;
            ready(Ok::<_, KinesisError>(()))
        });
        let mut batches = harness.instance(&start.to_string()).subscribe(stream).await.batches(500).unwrap();
        while let Some(batch) = batches.try_next().await.unwrap() {
            sleep(millis(20) * u32::try_from(batch.len()).unwrap()).await;
            if batch.iter().any(|record| name(record) == "a150") {
                break;
            }
            batch.ack();
        }
    };
    for start in 0..STARTS_PER_RECORD {
        if *lock(&letters) == 0 {
            _ = timeout(seconds(600), Box::pin(run(start))).await;
            sleep(seconds(1)).await;
        }
    }
    assert_eq!(*lock(&letters), 1);
}
