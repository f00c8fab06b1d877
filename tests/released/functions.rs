//! The user's functions, which also count what they see.

use std::{
    collections::BTreeSet,
    future::pending,
    sync::{Arc, Mutex},
};

use anyhow::bail;
use kinesis_stream::{Delivery, HandlerError};
use kinesis_stream_support::canned::ShardLoad;
use tokio::time::{Duration, Instant, sleep};

use crate::{
    case::{Fault, Program, Step, Trouble},
    outcome::{End, Outcome},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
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
    id: ItemId,
    _count: Arc<()>,
}

#[derive(Default)]
struct Counts {
    handled: BTreeSet<ItemId>,
    last_handled: Duration,
    failed: BTreeSet<ItemId>,
    letters: BTreeSet<ItemId>,
    most_held: usize,
}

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

    pub(crate) async fn write(&self, items: &[Delivery<Held>]) -> anyhow::Result<()> {
        spend(self.program.work).await;
        if !self.program.has_step(|step| matches!(step, Step::MapRetrying(..))) {
            for item in items {
                self.meet_trouble(item.payload().id).await?;
            }
        }
        let mut counts = self.counts.lock().unwrap();
        for item in items {
            if counts.handled.insert(item.payload().id) {
                counts.last_handled = self.began.elapsed();
            }
        }
        Ok(())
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

    /// The records of the backlog that neither these functions nor those of the `next` start have finished. Without
    /// dead letters, a rejected record is given up in an error.
    pub(crate) fn lost(&self, next: &Self, shards: &[ShardLoad]) -> usize {
        let counts = self.counts.lock().unwrap();
        let repeated = &next.counts.lock().unwrap().handled;
        let is_finished = |record: &ItemId| {
            repeated.contains(record)
                || counts.letters.contains(record)
                || counts.failed.contains(record) && self.program.fault() == Some(Fault::Rejects)
                || (0..self.program.parts()).all(|part| counts.handled.contains(&record.part(part)))
        };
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
            handled: counts.handled.iter().filter(|id| !is_in_vain(id.part(0))).count(),
            last_handled_millis: counts.last_handled.as_millis().try_into().unwrap(),
            letters: counts.letters.len(),
            good_letters: counts.letters.iter().filter(|record| !is_bad(**record)).count(),
            most_held: counts.most_held,
            lost: 0,
        }
    }
}
