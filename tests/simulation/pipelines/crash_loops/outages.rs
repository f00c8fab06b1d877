//! A program that ends during an outage of its sink.

use std::{future::ready, sync::Mutex};

use futures::future::join;
use kinesis_stream_seeds::{sampled, scaled};
use tokio::time::{Instant, sleep};

use super::{
    super::steps::{Item, index, items, kill_after},
    finish, with_records,
    world::{Fate, Program, Shape, Trouble},
};
use crate::{
    DeliveryStreamExt,
    simulation::model::harness::{Harness, millis, reliable, seconds},
    util::mutex::lock,
};

// A18, B3
#[tokio::test(start_paused = true)]
async fn a_probe_that_the_program_ignores_does_not_hide_an_outage() {
    for shape in sampled(2, [Shape::Loop, Shape::Concurrent, Shape::Handle]) {
        let world = with_records(Program { ignores: true, ..Program::of(shape) }, 5);
        let test = async {
            sleep(seconds(20)).await;
            world.set_trouble(Trouble::SinkIsDown);
            world.harness.kinesis.put("a", 100);
            sleep(seconds(120)).await;
            world.set_trouble(Trouble::None);
        };
        world.supervise(1, test).await;
        finish(&world, 1, 105, &[]).await;
    }
}

// A18, B3
#[tokio::test(start_paused = true)]
async fn a_check_whose_first_call_fails_at_each_start_does_not_hide_a_record_that_ends_the_program() {
    let (records, poison) = scaled((120, "a50"), (300, "a150"));
    for shape in sampled(2, [Shape::Loop, Shape::Handle, Shape::CustomSink]) {
        let world = with_records(Program::of(shape), records);
        lock(&world.state).cold_checks = 1;
        world.poison(&[poison], Fate::Aborts);
        finish(&world, 1, records, &[poison]).await;
    }
}

/// Kills a program so many times during an outage of two minutes. Returns the 99th percentile of the milliseconds that
/// the records after the outage wait. There are four shards, and a write takes 100 ms.
async fn delay_after_outage(kills: u64) -> u128 {
    const SHARDS: [&str; 4] = ["a", "b", "c", "d"];
    let (harness, start, delays) = (Harness::new(&SHARDS), Instant::now(), Mutex::new(Vec::new()));
    let state = move || if (10..130).contains(&start.elapsed().as_secs()) { Err("down") } else { Ok(()) };
    let write = async |item: &Item| {
        sleep(millis(100)).await;
        state()?;
        let put_at = 200 * index(item) as u128;
        lock(&delays).extend((put_at >= 130_000).then(|| harness.millis() - put_at));
        Ok::<_, &str>(())
    };
    let (rounds, ends, measured) = scaled((800, 180, 600), (1_250, 270, 2_400));
    let produce = async {
        for _ in 0..rounds {
            for shard in SHARDS {
                harness.kinesis.put(shard, 1);
            }
            sleep(millis(200)).await;
        }
    };
    let consume = async {
        for process in 0..=kills {
            let instance = harness.instance(&process.to_string());
            let stream = reliable().dead_letter("dead").sink_check(move || ready(state()));
            let handled = items(instance.subscribe(stream).await).handle(64, write).into_future();
            kill_after(if process < kills { 22 } else { ends - 22 * kills }, &instance, handled).await;
        }
    };
    Box::pin(join(consume, produce)).await;
    let mut delays = delays.into_inner().unwrap();
    assert_eq!((delays.len(), harness.kinesis.written().len()), (measured, 0));
    delays.sort_unstable();
    delays[delays.len() * 99 / 100]
}

// A18, B3
#[tokio::test(start_paused = true)]
async fn five_kills_during_an_outage_do_not_slow_the_records_after_it() {
    let (without_kills, with_kills) = (delay_after_outage(0).await, delay_after_outage(5).await);
    println!("p99: {with_kills} ms, and {without_kills} ms without kills");
    assert!(with_kills <= without_kills + 2_000 && with_kills < 10_000);
}
