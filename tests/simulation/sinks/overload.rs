//! A sink at its limit (B13). This file has the service and the programs that call it.

mod answers;
mod interruptions;
mod rates;
mod reports;
mod tenants;
mod unreported;
mod utilization;

use std::sync::{Mutex, MutexGuard};

use futures::{FutureExt, TryStreamExt, future::BoxFuture};
use tokio::time::{Duration, Instant, sleep};

use crate::{
    Batch, BatchFailures, DeliveryStreamExt, HandlerError, KinesisError, KinesisStream,
    simulation::{
        model::{
            harness::{Harness, horizon, millis, seconds, works},
            limit::{Limit, Limiter},
        },
        pipelines::steps::{Item, Items},
    },
    util::mutex::lock,
};

const SHARDS: [&str; 4] = ["a", "b", "c", "d"];
const TOO_MANY: &str = "too many requests";
const BUCKET: Limit = Limit::Items { per_second: 200, burst: 200 };

/// The settings of the README's consumer.
fn readme() -> KinesisStream {
    horizon().max_attempts(5).dead_letter("dead").sink_check(works)
}

/// Settings under which any attempt that counts makes a dead letter.
fn one_attempt() -> KinesisStream {
    horizon().max_attempts(1).dead_letter("dead").sink_check(works)
}

/// A stream with so many shards and records. Each shard has 50 keys.
fn backlog(shards: usize, records: usize) -> Harness {
    let harness = Harness::new(&SHARDS[..shards]);
    for shard in &SHARDS[..shards] {
        for index in 0..records / shards {
            harness.kinesis.put_keyed(shard, &format!("{shard}{}", index % 50), "x".into());
        }
    }
    harness
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Program {
    Handle,
    InKeyOrder,
    MapRetrying,
    Process,
    InOrder,
}

impl Program {
    const OF_ITEMS: [Self; 3] = [Self::Handle, Self::InKeyOrder, Self::MapRetrying];
    const OF_BATCHES: [Self; 2] = [Self::Process, Self::InOrder];
    const ALL: [Self; 5] = [Self::Handle, Self::InKeyOrder, Self::MapRetrying, Self::Process, Self::InOrder];
}

/// Items, each with a time in milliseconds.
#[derive(Default)]
struct Log {
    sent: Vec<(String, u64)>,
    stored: Vec<(String, u64)>,
}

/// Whether an item is refused at a time in milliseconds, whatever the limit says.
type Refuses = fn(&str, u64) -> bool;

/// A call takes 40 ms, and a refusal 5 ms.
struct Service {
    limiter: Mutex<Limiter>,
    refuses: Refuses,
    poison: &'static str,
    retry_after: Duration,
    /// The program answers a refusal with `overloaded`, and not with a plain error.
    is_reported: bool,
    log: Mutex<Log>,
    start: Instant,
}

impl Service {
    fn new(limit: Limit) -> Self {
        Self {
            limiter: Mutex::new(Limiter::new(limit)),
            refuses: |_, _| false,
            poison: "",
            retry_after: Duration::ZERO,
            is_reported: true,
            log: Mutex::default(),
            start: Instant::now(),
        }
    }

    fn refusing(refuses: Refuses) -> Self {
        Self { refuses, ..Self::new(BUCKET) }
    }

    fn log(&self) -> MutexGuard<'_, Log> {
        lock(&self.log)
    }

    fn stored(&self) -> Vec<String> {
        self.log().stored.iter().map(|(name, _)| name.clone()).collect()
    }

    /// When this item was sent.
    fn calls_for(&self, item: &str) -> Vec<u64> {
        self.log().sent.iter().filter(|(name, _)| name == item).map(|(_, at)| *at).collect()
    }

    /// Returns an HTTP status for each item.
    async fn send(&self, names: Vec<String>) -> Vec<u16> {
        let now = u64::try_from(self.start.elapsed().as_millis()).unwrap();
        let welcome = names.iter().filter(|name| !(self.refuses)(name, now)).count();
        let mut room = if welcome > 0 { lock(&self.limiter).admit(welcome, now) } else { 0 };
        let time = millis(if room > 0 { 40 } else { 5 });
        let answer = |name: String| {
            self.log().sent.push((name.clone(), now));
            if room == 0 || (self.refuses)(&name, now) {
                return 429;
            }
            room -= 1;
            if name == self.poison {
                return 500;
            }
            self.log().stored.push((name, now));
            200
        };
        let statuses = names.into_iter().map(answer).collect();
        sleep(time).await;
        statuses
    }

    async fn post(&self, item: &Item) -> anyhow::Result<()> {
        match self.send(vec![item.payload().clone()]).await[0] {
            200 => Ok(()),
            429 if self.is_reported => Err(HandlerError::overloaded(TOO_MANY).retry_after(self.retry_after).into()),
            status => anyhow::bail!("status {status}"),
        }
    }

    async fn post_all(&self, batch: &Batch<String>) -> anyhow::Result<BatchFailures> {
        let mut failures = BatchFailures::none();
        for (index, status) in self.send(batch.payloads().cloned().collect()).await.into_iter().enumerate() {
            match status {
                200 => {}
                429 if self.is_reported => failures.overloaded(index, TOO_MANY),
                _ => failures.retry(index, format!("status {status}")),
            }
        }
        Ok(failures)
    }

    fn run(&self, program: Program, items: Items) -> BoxFuture<'_, Result<(), KinesisError>> {
        let post = async move |item: &Item| self.post(item).await;
        let post_all = move |batch: std::sync::Arc<_>| async move { self.post_all(&batch).await };
        match program {
            Program::Handle => items.handle(32, post).timeout(seconds(1)).boxed(),
            Program::InKeyOrder => items.handle(32, post).in_key_order().boxed(),
            Program::MapRetrying => items.map_retrying(32, post).map_ok(crate::Delivery::ack).try_collect().boxed(),
            Program::Process => items.batches(500).unwrap().process(8, post_all).boxed(),
            Program::InOrder => items.batches(500).unwrap().process(8, post_all).in_order().boxed(),
        }
    }
}
