//! A deploy while a sink sometimes fails, with and without `remember_acks` (A17).

use std::{
    collections::{BTreeMap, BTreeSet},
    panic::resume_unwind,
    sync::{Arc, Mutex},
};

use futures::TryStreamExt;
use kinesis_stream_seeds::{Rng, sampled, scaled};
use tokio::{join, time::sleep};

use crate::{
    Batch, BatchFailures, Delivery, DeliveryStreamExt, HandlerError, KinesisStream,
    simulation::model::{
        harness::{Harness, horizon, millis, name, works},
        limit::{Limit, Limiter},
    },
    util::mutex::lock,
};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Trouble {
    OneCallIn(u64),
    OneRecordIn(u64),
    /// One record in 100 is answered with `unavailable`, or panics.
    Unavailable,
    Panics,
    RateLimit,
    /// The old instance fails one record.
    Bug,
}

#[derive(Clone, Copy, Debug)]
enum Program {
    Handle,
    InKeyOrder,
    Process,
    Combinators,
}

#[derive(Clone, Copy, Debug)]
struct Deploy {
    trouble: Trouble,
    program: Program,
    shards: usize,
    /// The seconds at which the new instance starts, the old one is stopped, and the producer ends.
    starts: u64,
    stops: u64,
    ends: u64,
}

const USUAL: Deploy = Deploy {
    trouble: Trouble::OneRecordIn(1_000),
    program: Program::Handle,
    shards: 4,
    starts: 22,
    stops: 20,
    ends: 25,
};

#[derive(Debug, Default)]
struct Outcome {
    stored: BTreeSet<String>,
    repeats: usize,
    /// The repeats that were marked as redeliveries, which those of a deploy are not.
    probes: usize,
    latest_of_key: BTreeMap<String, u64>,
    keys_gone_back: usize,
}

struct Scene {
    deploy: Deploy,
    harness: Harness,
    rng: Mutex<Rng>,
    limiter: Mutex<Limiter>,
    outcome: Mutex<Outcome>,
}

impl Scene {
    fn write(&self, owner: &str, delivery: &Delivery) -> anyhow::Result<()> {
        let index: u64 = name(delivery)[1..].parse().unwrap();
        let now = u64::try_from(self.harness.millis()).unwrap();
        match self.deploy.trouble {
            Trouble::OneCallIn(calls) if lock(&self.rng).one_in(calls) => anyhow::bail!("a transient error"),
            Trouble::OneRecordIn(records) if index % records == records / 2 => anyhow::bail!("a bad record"),
            Trouble::Unavailable if index % 100 == 50 => return Err(HandlerError::unavailable("a tenant").into()),
            Trouble::Panics if index % 100 == 50 => resume_unwind(Box::new("a bad record")),
            Trouble::RateLimit if lock(&self.limiter).admit(1, now) == 0 => {
                return Err(HandlerError::overloaded("429").into());
            }
            Trouble::Bug if index == 50 && owner == "old" => anyhow::bail!("a bug"),
            _ => {}
        }
        let mut outcome = lock(&self.outcome);
        let is_repeat = !outcome.stored.insert(name(delivery).to_owned());
        outcome.repeats += usize::from(is_repeat);
        outcome.probes += usize::from(is_repeat && delivery.attempt() > 1);
        let before = outcome.latest_of_key.insert(delivery.partition_key().unwrap().to_owned(), index);
        outcome.keys_gone_back += usize::from(before > Some(index));
        Ok(())
    }

    /// Runs an instance between these seconds.
    async fn run(&self, owner: &str, stream: KinesisStream, from: u64, until: u64) {
        self.harness.until(from * 1_000).await;
        let records = self.harness.instance(owner).subscribe(stream).await;
        let closer = records.closer();
        let write = async |delivery: &Delivery| {
            sleep(millis(20)).await;
            self.write(owner, delivery)
        };
        let write_batch = async |batch: Arc<Batch>| {
            let mut failures = BatchFailures::none();
            for (at, _) in batch.iter().enumerate().filter(|(_, delivery)| self.write(owner, delivery).is_err()) {
                failures.retry(at, "refused");
            }
            anyhow::Ok(failures)
        };
        let settle = async |delivery: Delivery| {
            if write(&delivery).await.is_ok() {
                delivery.ack();
            }
            Ok(())
        };
        let consume = async {
            match self.deploy.program {
                Program::Handle => records.handle(32, write).await,
                Program::InKeyOrder => records.handle(32, write).in_key_order().await,
                Program::Process => records.batches(500).unwrap().process(4, write_batch).await,
                Program::Combinators => records.try_for_each_concurrent(32, settle).await,
            }
        };
        let stop = async {
            self.harness.until(until * 1_000).await;
            closer.close().await
        };
        join!(Box::pin(consume), stop).0.unwrap();
    }

    /// Puts 100 records a second into each shard.
    async fn produce(&self, shards: &[&str]) {
        for index in 0..self.deploy.ends * 100 {
            self.harness.until(index / 10 * 100).await;
            for shard in shards {
                self.harness.kinesis.put_keyed(shard, &format!("{shard}{}", index % 853), "".into());
            }
        }
    }
}

impl Deploy {
    /// Checks that every good record is stored so many seconds after the last one was put.
    async fn play(self, old: KinesisStream, new: KinesisStream, within: u64) -> Outcome {
        let shards = &["a", "b", "c", "d"][..self.shards];
        let scene = Scene {
            deploy: self,
            harness: Harness::new(shards),
            rng: Mutex::new(Rng(1)),
            limiter: Mutex::new(Limiter::new(Limit::Requests { per_second: 200, burst: 50 })),
            outcome: Mutex::default(),
        };
        let new = scene.run("new", new, self.starts, self.ends + within);
        join!(scene.produce(shards), Box::pin(scene.run("old", old, 0, self.stops)), Box::pin(new));
        let outcome = scene.outcome.into_inner().unwrap();
        let is_good = |index: &u64| match self.trouble {
            Trouble::OneRecordIn(records) => index % records != records / 2,
            Trouble::Unavailable | Trouble::Panics => index % 100 != 50,
            _ => true,
        };
        assert_eq!(outcome.stored.len(), self.shards * (0..self.ends * 100).filter(is_good).count(), "{self:?}");
        outcome
    }

    async fn repeats_only_without_the_setting(self, stream: KinesisStream) {
        let without = self.play(stream.clone(), stream.clone(), 90).await;
        let with = self.play(stream.clone().remember_acks(), stream.remember_acks(), 90).await;
        println!("{self:?}: {} repeats without, {} with", without.repeats, with.repeats);
        assert!(without.repeats > 0, "{self:?}");
        assert_eq!(with.repeats, with.probes, "{self:?}");
        // In key order, a bad record blocks a good one after the producer has ended, which takes a probe (B3).
        assert!(with.probes <= usize::from(matches!(self.program, Program::InKeyOrder)), "{self:?}");
        if let Program::InKeyOrder = self.program {
            assert_eq!(with.keys_gone_back, 0, "{self:?}");
        }
    }
}

fn as_in_the_readme() -> KinesisStream {
    horizon().max_attempts(5).dead_letter("dead").sink_check(works)
}

// A17
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_deploy_repeats_nothing_behind_records_that_wait_for_a_retry() {
    let deploys = [
        Deploy { trouble: Trouble::OneCallIn(100), ..USUAL },
        Deploy { trouble: Trouble::RateLimit, ..USUAL },
        USUAL,
        Deploy { starts: 8, ..USUAL },
        Deploy { program: Program::InKeyOrder, ..USUAL },
        Deploy { program: Program::Process, ..USUAL },
        Deploy { program: Program::Combinators, ..USUAL },
    ];
    for deploy in sampled(3, deploys) {
        deploy.repeats_only_without_the_setting(as_in_the_readme()).await;
    }
}

// A17
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_deploy_repeats_nothing_behind_records_that_fail_for_minutes() {
    let at = |stops| Deploy { starts: stops + 2, stops, ends: stops + 5, ..USUAL };
    let tenant = Deploy { trouble: Trouble::OneRecordIn(100), ..at(scaled(10, 60)) };
    let bug = Deploy { trouble: Trouble::Bug, program: Program::InKeyOrder, shards: 1, ..at(scaled(40, 600)) };
    for deploy in [tenant, bug] {
        deploy.repeats_only_without_the_setting(horizon()).await;
    }
}

const LATE: Deploy =
    Deploy { trouble: Trouble::OneRecordIn(100), shards: 1, starts: 122, stops: 120, ends: 125, ..USUAL };

// A17, B3, A13
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn leftovers_that_fail_again_neither_delay_nor_stop_a_busy_shard() {
    let old = horizon().remember_acks();
    let new = as_in_the_readme().remember_acks();
    LATE.play(old.clone(), new, 3).await;
    LATE.play(old.clone(), old.max_attempts(5).dead_letter("dead").sink_check(works).stop_after_rejections(20), 30)
        .await;
}

// A17, A15
#[tokio::test(start_paused = true)]
async fn leftovers_that_panic_again_do_not_end_the_program() {
    let stream = as_in_the_readme().max_attempts(100).remember_acks();
    let stops = scaled(40, LATE.stops);
    Deploy { trouble: Trouble::Panics, starts: stops + 2, stops, ends: stops - 2, ..LATE }
        .play(stream.clone(), stream, 30)
        .await;
}

// A17, B2
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn leftovers_whose_sink_is_unavailable_do_not_use_up_the_probes() {
    let deploy = Deploy { trouble: Trouble::Unavailable, ..LATE };
    for stream in [horizon(), horizon().remember_acks()] {
        deploy.play(stream.clone(), stream, 20).await;
    }
}

// B10
#[tokio::test(start_paused = true)]
async fn max_waiting_lets_handle_find_the_other_keys_behind_a_burst() {
    let (burst, other, by_default) = scaled((1_200, "a1200", 10_000..30_000), (3_000, "a3000", 190_000..210_000));
    for (max_waiting, late) in [(None, by_default), (Some(10_000), 0..1_500)] {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put_keys("a", &format!("{}y", "x".repeat(burst)));
        let records = harness.instance("one").subscribe(horizon().stop_at_tip()).await;
        let called_at = Mutex::new(None);
        let call = async |delivery: &Delivery| {
            if name(delivery) == other {
                *lock(&called_at) = Some(harness.millis());
            }
            sleep(millis(100)).await;
            anyhow::Ok(())
        };
        let mut handled = records.handle(32, call).in_key_order();
        if let Some(max) = max_waiting {
            handled = handled.max_waiting(max);
        }
        handled.await.unwrap();
        assert!(late.contains(&lock(&called_at).unwrap()), "{called_at:?}");
    }
}
