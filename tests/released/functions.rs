//! The user's functions, which also count what they see.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::pending,
    sync::{Arc, Mutex},
};

use anyhow::bail;
use kinesis_stream::{Delivery, HandlerError};
use kinesis_stream_support::canned::ShardLoad;
use serde::{Deserialize, Serialize};
use tokio::time::{Duration, Instant, sleep};

use crate::{
    case::{Fault, Program, Step, Trouble},
    outcome::{End, Outcome},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct ItemId {
    shard: u64,
    index: u64,
    part: u64,
}

impl ItemId {
    pub(crate) fn of_record(data: &[u8]) -> Self {
        let number = |at: usize| u64::from_be_bytes(data[at..at + 8].try_into().unwrap());
        Self { shard: number(0), index: number(8), part: 0 }
    }

    pub(crate) fn part(self, part: u64) -> Self {
        Self { part, ..self }
    }
}

/// The payload of an item that has reached the ending.
pub(crate) struct Held {
    pub(crate) id: ItemId,
    _count: Arc<()>,
}

#[derive(Debug, Default)]
struct Counts {
    handled: BTreeSet<ItemId>,
    last_handled: Duration,
    failed: BTreeSet<ItemId>,
    letters: BTreeSet<ItemId>,
    most_held: usize,
    stop_at: Option<Instant>,
    /// What the target of a relay has stored, in order and with the partition keys.
    relayed: Vec<(String, ItemId)>,
}

#[derive(Debug)]
pub(crate) struct Functions {
    pub(crate) program: Program,
    began: Instant,
    /// Each [`Held`] has a clone.
    held: Arc<()>,
    counts: Mutex<Counts>,
}

pub(crate) async fn spend(millis: u64) {
    if millis > 0 {
        sleep(Duration::from_millis(millis)).await;
    }
}

impl Functions {
    pub(crate) fn new(program: Program) -> Self {
        Self { program, began: Instant::now(), held: Arc::default(), counts: Mutex::default() }
    }

    /// Counts an item for as long as the ending holds it.
    pub(crate) fn hold(&self, id: ItemId) -> Held {
        let mut counts = self.counts.lock().unwrap();
        counts.most_held = counts.most_held.max(Arc::strong_count(&self.held));
        Held { id, _count: Arc::clone(&self.held) }
    }

    pub(crate) async fn look_up(&self, id: ItemId, millis: u64) -> anyhow::Result<ItemId> {
        spend(millis).await;
        self.meet_trouble(id).await?;
        Ok(id)
    }

    /// A request to stop. Its time counts also if the program is late to poll for it.
    pub(crate) async fn stop_after(self: Arc<Self>, millis: u64) {
        self.counts.lock().unwrap().stop_at = Some(Instant::now() + Duration::from_millis(millis));
        spend(millis).await;
    }

    /// A call of the ending, without its effect.
    pub(crate) async fn work_on(&self, items: &[Delivery<Held>]) -> anyhow::Result<()> {
        spend(self.program.work).await;
        if !self.program.has_step(|step| matches!(step, Step::MapRetrying(..))) {
            for item in items {
                self.meet_trouble(item.payload().id).await?;
            }
        }
        Ok(())
    }

    pub(crate) async fn write(&self, items: &[Delivery<Held>]) -> anyhow::Result<()> {
        self.work_on(items).await?;
        for item in items {
            self.count_as_handled(item.payload().id);
        }
        Ok(())
    }

    pub(crate) fn is_target_down(&self) -> bool {
        let second = self.began.elapsed().as_secs();
        matches!(&self.program.trouble, Trouble::TargetDown(seconds) if seconds.contains(&second))
    }

    pub(crate) fn store_in_target(&self, key: &str, id: ItemId) {
        self.counts.lock().unwrap().relayed.push((key.to_owned(), id));
        self.count_as_handled(id);
    }

    fn count_as_handled(&self, id: ItemId) {
        let mut counts = self.counts.lock().unwrap();
        if counts.handled.insert(id) {
            counts.last_handled = self.began.elapsed();
        }
    }

    pub(crate) fn write_letter(&self, record: ItemId) {
        self.counts.lock().unwrap().letters.insert(record);
    }

    async fn meet_trouble(&self, id: ItemId) -> anyhow::Result<()> {
        let fault = match &self.program.trouble {
            Trouble::Every(_, fault) if self.is_troubled(id) => *fault,
            Trouble::Outage(seconds, fault) if seconds.contains(&self.began.elapsed().as_secs()) => *fault,
            _ => return Ok(()),
        };
        let is_first = self.counts.lock().unwrap().failed.insert(id);
        match fault {
            Fault::Slow(millis) => spend(millis).await,
            Fault::FailsOnce if !is_first => {}
            Fault::FailsOnce | Fault::Fails => bail!("the call has failed"),
            Fault::Rejects => return Err(HandlerError::reject("malformed").into()),
            Fault::Unavailable => return Err(HandlerError::unavailable("down").into()),
            Fault::Hangs => pending().await,
        }
        Ok(())
    }

    fn is_troubled(&self, id: ItemId) -> bool {
        matches!(self.program.trouble, Trouble::Every(records, _) if id.index.is_multiple_of(records) && id.part == 0)
    }

    /// Whether a record is handled or given up. Without dead letters, a rejected record is given up in an error.
    fn has_finished(&self, record: ItemId) -> bool {
        let counts = self.counts.lock().unwrap();
        counts.letters.contains(&record)
            || counts.failed.contains(&record) && self.program.fault() == Some(Fault::Rejects)
            || (0..self.program.parts()).all(|part| counts.handled.contains(&record.part(part)))
    }

    /// The records that both these functions and those of the `next` start have finished.
    pub(crate) fn repeated(&self, next: &Self) -> usize {
        next.counts.lock().unwrap().handled.iter().filter(|record| self.has_finished(**record)).count()
    }

    /// The first copies that this start and the `next` one have relayed after a later item of their key.
    pub(crate) fn overtaken(&self, next: &Self) -> usize {
        let mut by_key = BTreeMap::<String, BTreeSet<ItemId>>::new();
        let mut overtaken = 0;
        for start in [self, next] {
            for (key, id) in &start.counts.lock().unwrap().relayed {
                let stored = by_key.entry(key.clone()).or_default();
                if stored.insert(*id) && stored.last() != Some(id) {
                    overtaken += 1;
                }
            }
        }
        overtaken
    }

    /// The records of the backlog that neither these functions nor those of the `next` start have finished.
    pub(crate) fn lost(&self, next: &Self, shards: &[ShardLoad]) -> usize {
        let is_finished = |record: &ItemId| self.has_finished(*record) || next.has_finished(*record);
        let of_shard = |(shard, load): (u64, &ShardLoad)| {
            (0..load.backlog as u64).map(move |index| ItemId { shard, index, part: 0 })
        };
        (0..).zip(shards).flat_map(of_shard).filter(|record| !is_finished(record)).count()
    }

    pub(crate) fn outcome(&self, end: End) -> Outcome {
        let counts = self.counts.lock().unwrap();
        let is_bad = |record: ItemId| self.is_troubled(record) && self.program.fault() != Some(Fault::FailsOnce);
        // A record whose troubled part is never handled is not done, however many of its other parts got a call.
        let is_in_vain = |record: ItemId| self.is_troubled(record) && !counts.handled.contains(&record);
        Outcome {
            end,
            millis: self.began.elapsed().as_millis().try_into().unwrap(),
            stop_millis: counts.stop_at.map_or(0, |at| at.elapsed().as_millis().try_into().unwrap()),
            handled: counts.handled.iter().filter(|id| !is_in_vain(id.part(0))).count(),
            last_handled_millis: counts.last_handled.as_millis().try_into().unwrap(),
            letters: counts.letters.len(),
            good_letters: counts.letters.iter().filter(|record| !is_bad(**record)).count(),
            most_held: counts.most_held,
            lost: 0,
            repeated: 0,
            overtaken: 0,
        }
    }
}
