//! A busy stream with bursts, a few bad records, and one outage that begins at a drawn call. With the settings of the
//! README, exactly the bad records become dead letters (B3, A15). One run for each seed.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::{pending, ready},
    ops::Range,
    panic::resume_unwind,
    sync::{Arc, Mutex},
};

use futures::TryStreamExt;
use kinesis_stream_seeds::{ReplayHint, Rng, sampled, seeds};
use tokio::{
    runtime::Builder,
    time::{Instant, sleep},
};

use super::steps::{Item, Items, items};
use crate::{
    Batch, DeliveryStreamExt, HandlerError, KinesisError,
    simulation::{
        model::harness::{Harness, horizon, millis, seconds},
        sinks::database::{dead, during},
    },
    util::mutex::lock,
};

const SHARDS: [&str; 2] = ["a", "b"];

/// The function that calls the downstream. A lookup stands before a slow `handle`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Caller {
    Handle,
    InKeyOrder,
    Lookup,
    Process,
    BufferByKey,
    ByHand,
    LookupByHand,
}

/// How a call fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Failure {
    Error,
    Unavailable,
    Hang,
    Panic,
}

#[derive(Debug)]
struct Plan {
    caller: Caller,
    slots: usize,
    max_attempts: u32,
    /// The longest call that succeeds, in milliseconds.
    slowest: u64,
    /// The number of the call at which the outage begins, and its milliseconds. It outlasts a timeout and the wait for
    /// the next check, which could not see it otherwise.
    outage: (u64, u64),
    in_outage: Failure,
    bad: BTreeMap<String, Failure>,
}

impl Plan {
    fn draw(rng: &mut Rng) -> Self {
        use Caller::{BufferByKey, ByHand, Handle, InKeyOrder, Lookup, LookupByHand, Process};
        let caller = *rng.pick(&[Handle, InKeyOrder, Lookup, Process, BufferByKey, ByHand, LookupByHand]);
        let (of_outages, of_records): (&[_], &[_]) = match caller {
            Handle | InKeyOrder | Lookup => (
                &[Failure::Error, Failure::Unavailable, Failure::Hang],
                &[Failure::Error, Failure::Hang, Failure::Panic],
            ),
            Process | BufferByKey => (&[Failure::Error], &[Failure::Error, Failure::Panic]),
            ByHand | LookupByHand => (&[Failure::Error], &[Failure::Error]),
        };
        let in_outage = *rng.pick(of_outages);
        let bad = (0..rng.below(5)).map(|_| (format!("a{}", rng.below(100)), *rng.pick(of_records))).collect();
        Self {
            caller,
            slots: *rng.pick(&[8, 32, 200]),
            max_attempts: *rng.pick(&[1, 5]),
            slowest: *rng.pick(&[5, 100, 600]),
            outage: (1 + rng.below(if caller == Process { 30 } else { 200 }), 3_000 + rng.below(150_000)),
            in_outage,
            bad,
        }
    }
}

struct Downstream<'a> {
    plan: &'a Plan,
    harness: &'a Harness,
    rng: Mutex<Rng>,
    /// How many calls have begun, and the milliseconds of the outage once it has begun.
    calls: Arc<Mutex<(u64, Range<u128>)>>,
    written: Mutex<BTreeSet<String>>,
}

impl Downstream<'_> {
    /// A call that begins before the outage succeeds, however late it ends.
    async fn call(&self, items: &[Item]) -> anyhow::Result<()> {
        let bad = items.iter().find_map(|item| self.plan.bad.get(item.payload()).copied());
        let failure = if self.is_down() { Some(self.plan.in_outage) } else { bad };
        let time = lock(&self.rng).below(if failure.is_some() { 5 } else { self.plan.slowest });
        sleep(millis(time)).await;
        match failure {
            None => lock(&self.written).extend(items.iter().map(|item| item.payload().clone())),
            Some(Failure::Error) => anyhow::bail!("refused"),
            Some(Failure::Unavailable) => anyhow::bail!(HandlerError::unavailable("refused")),
            Some(Failure::Hang) => pending().await,
            Some(Failure::Panic) => resume_unwind(Box::new("a bug")),
        }
        Ok(())
    }

    fn is_down(&self) -> bool {
        let (mut calls, now, (first_call, length)) = (lock(&self.calls), self.harness.millis(), self.plan.outage);
        calls.0 += 1;
        if calls.0 == first_call {
            calls.1 = now..now + u128::from(length);
        }
        calls.1.contains(&now)
    }

    /// The item, unless its call fails and it is nacked.
    async fn by_hand(&self, item: Item) -> Result<Option<Item>, KinesisError> {
        let items = [item];
        let called = self.call(&items).await;
        let [item] = items;
        let Err(error) = called else { return Ok(Some(item)) };
        item.nack_because(error);
        Ok(None)
    }

    async fn pipeline(&self, items: Items) -> Result<(), KinesisError> {
        let slots = self.plan.slots;
        let call = async |item: &Item| self.call(std::slice::from_ref(item)).await;
        let settle = async |item| self.by_hand(item).await.map(|item| item.into_iter().for_each(Item::ack));
        let write_slowly = async |_: &Item| {
            sleep(millis(100)).await;
            anyhow::Ok(())
        };
        match self.plan.caller {
            Caller::Handle => items.handle(slots, call).timeout(seconds(2)).await,
            Caller::InKeyOrder => items.handle(slots, call).timeout(seconds(2)).in_key_order().await,
            Caller::Lookup => {
                let found = items.map_retrying(slots, async |item| call(item).await.map(|()| String::new()));
                found.timeout(seconds(2)).handle(4, write_slowly).await
            }
            Caller::Process => {
                let write = async |batch: Arc<Batch<String>>| self.call(batch.deliveries()).await;
                items.batches(slots)?.process(8, write).await
            }
            Caller::BufferByKey => items.buffer_by_key(slots, settle).try_collect().await,
            Caller::ByHand => items.try_for_each_concurrent(slots, settle).await,
            Caller::LookupByHand => {
                let found = items.map_ok(|item| self.by_hand(item)).try_buffer_unordered(slots);
                found.try_filter_map(async |item| Ok(item)).handle(4, write_slowly).await
            }
        }
    }
}

/// Puts a record a second into each shard for 400 s, and bursts in the first half minute. Returns the records that were
/// put in the first 300 s.
async fn traffic(harness: &Harness, rng: &mut Rng) -> BTreeSet<String> {
    let (mut due, mut counts) = (BTreeSet::new(), [0; 2]);
    for second in 0..400 {
        for (shard, count) in SHARDS.iter().zip(&mut counts) {
            let records = if second < 30 && rng.one_in(15) { rng.below(200) } else { 1 };
            for _ in 0..records {
                harness.kinesis.put_keyed(shard, &format!("{shard}{}", *count % 50), "quake".into());
                due.extend((second < 300).then(|| format!("{shard}{count}")));
                *count += 1;
            }
        }
        sleep(seconds(1)).await;
    }
    due
}

async fn play(mut rng: Rng) {
    let (plan, harness) = (Plan::draw(&mut rng), Harness::new(&SHARDS));
    let downstream = Downstream {
        plan: &plan,
        harness: &harness,
        rng: Mutex::new(Rng(rng.below(u64::MAX))),
        calls: Arc::default(),
        written: Mutex::default(),
    };
    let (calls, start) = (Arc::clone(&downstream.calls), Instant::now());
    let check = move || ready(if lock(&calls).1.contains(&start.elapsed().as_millis()) { Err("down") } else { Ok(()) });
    let stream = horizon().max_attempts(plan.max_attempts).dead_letter("dead").sink_check(check);
    let items = items(harness.instance("me").subscribe(stream).await);
    let due = during(downstream.pipeline(items), traffic(&harness, &mut rng)).await;
    let bad = plan.bad.keys().cloned().collect::<BTreeSet<_>>();
    assert_eq!(dead(&harness), bad, "{plan:?}");
    assert_eq!(&due - &*lock(&downstream.written), bad, "{plan:?}");
}

// B2, B3, A15
#[test]
fn any_outage_costs_no_dead_letter_and_any_bad_record_one() {
    for seed in sampled(4, seeds(40)) {
        let _names = ReplayHint(seed);
        Builder::new_current_thread().enable_all().start_paused(true).build().unwrap().block_on(play(Rng(seed)));
    }
}
