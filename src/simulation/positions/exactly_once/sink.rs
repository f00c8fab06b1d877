//! The model of a sink with transactions: rows, and for each shard an epoch and a position.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use futures::future::ok;

use crate::{
    SinkClaim,
    position::{
        resume::{Elsewhere, ProgressStore, SinkFuture, SinkKey},
        sink::progress::{Note, Progress},
    },
    subscription::descriptor::KinesisStream,
    types::{id::ShardId, sink_position::SinkPosition},
    util::mutex::lock,
};

/// A part of the recipe that is left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LeftOut {
    /// The claim reads the position and stores no epoch. The first transaction stores it.
    Claim,
    /// Transactions do not look at the epoch.
    EpochCheck,
    /// The position is written after the rows, in a separate transaction.
    Transaction,
}

#[derive(Clone, Debug, Default)]
struct Tables {
    shards: BTreeMap<ShardId, (u64, Option<SinkPosition>)>,
    /// What only a sink of the library stores.
    marks: BTreeMap<ShardId, String>,
    rows: Vec<String>,
    claims: Vec<String>,
    /// Claims, transactions and notes.
    writes: usize,
    /// How many claims fail next.
    failing: u32,
}

/// A sink that instances share.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sink {
    tables: Arc<Mutex<Tables>>,
    pub(super) flaw: Option<LeftOut>,
}

impl Sink {
    pub(super) fn with(flaw: Option<LeftOut>) -> Self {
        Self { flaw, ..Self::default() }
    }

    /// The stream, which resumes where this sink says.
    pub(crate) fn resumes(&self, stream: KinesisStream) -> KinesisStream {
        let sink = self.clone();
        stream.resume_from(move |shard, epoch| {
            let sink = sink.clone();
            async move { if sink.is_down() { Err("the sink is down") } else { Ok(sink.claim(&shard, epoch)) } }
        })
    }

    /// A copy of all that it holds.
    pub(crate) fn backup(&self) -> Self {
        Self { tables: Arc::new(Mutex::new(lock(&self.tables).clone())), flaw: self.flaw }
    }

    pub(crate) fn writes(&self) -> usize {
        lock(&self.tables).writes
    }

    /// Makes the next claims fail.
    pub(super) fn fail(&self, claims: u32) {
        lock(&self.tables).failing = claims;
    }

    fn is_down(&self) -> bool {
        let failing = &mut lock(&self.tables).failing;
        let is_down = *failing > 0;
        *failing = failing.saturating_sub(1);
        is_down
    }

    /// The first step of the recipe.
    pub(crate) fn claim(&self, shard: &ShardId, epoch: u64) -> SinkClaim {
        let mut tables = lock(&self.tables);
        tables.writes += 1;
        let (held, position) = tables.shards.entry(shard.clone()).or_default();
        let is_refused = *held > epoch;
        if self.flaw != Some(LeftOut::Claim) {
            *held = (*held).max(epoch);
        }
        let claim = SinkClaim::new(*held, position.clone());
        tables.claims.push(format!("{shard} {epoch}{}", if is_refused { " refused" } else { "" }));
        claim
    }

    /// The second step: one transaction, which moves the shard to this position. Each row has a position, too.
    pub(crate) fn write(&self, to: &SinkPosition, rows: Vec<(SinkPosition, String)>) -> Result<(), &'static str> {
        let mut tables = lock(&self.tables);
        tables.writes += 1;
        let Tables { shards, rows: table, .. } = &mut *tables;
        let (held, position) = shards.entry(to.shard().clone()).or_default();
        let holds = match self.flaw {
            Some(LeftOut::EpochCheck) => true,
            Some(LeftOut::Claim) => *held <= to.epoch(),
            _ => *held == to.epoch(),
        };
        if !holds {
            return Err("another instance has the shard");
        }
        let is_new = |of: &SinkPosition| position.as_ref().is_none_or(|position| !position.covers(of));
        if !is_new(to) {
            return Ok(());
        }
        table.extend(rows.into_iter().filter(|(of, _)| is_new(of)).map(|(_, row)| row));
        if self.flaw != Some(LeftOut::Transaction) {
            (*held, *position) = (to.epoch(), Some(to.clone()));
        }
        Ok(())
    }

    /// The part of a transaction that [`LeftOut::Transaction`] leaves for later.
    pub(crate) fn move_to(&self, to: &SinkPosition) {
        lock(&self.tables).shards.insert(to.shard().clone(), (to.epoch(), Some(to.clone())));
    }

    /// The claims that were made, each with its epoch.
    pub(super) fn claims(&self) -> Vec<String> {
        lock(&self.tables).claims.clone()
    }

    pub(crate) fn rows(&self) -> Vec<String> {
        lock(&self.tables).rows.clone()
    }
}

impl Tables {
    fn held(&self, shard: &ShardId) -> SinkClaim {
        let (epoch, position) = self.shards.get(shard).cloned().unwrap_or_default();
        SinkClaim {
            epoch: Some(epoch),
            progress: Progress::parse(position, self.marks.get(shard).map_or("", |marks| marks)),
        }
    }
}

/// As the table of a `PostgresSink`.
impl ProgressStore for Sink {
    fn claim<'a>(&'a self, key: &'a SinkKey, epoch: u64) -> SinkFuture<'a, SinkClaim> {
        drop(Self::claim(self, &key.shard, epoch));
        self.look(key, epoch)
    }

    fn look<'a>(&'a self, key: &'a SinkKey, _: u64) -> SinkFuture<'a, SinkClaim> {
        Box::pin(ok(lock(&self.tables).held(&key.shard)))
    }

    fn note<'a>(&'a self, key: &'a SinkKey, note: &'a Note) -> SinkFuture<'a, Option<Progress>> {
        let mut tables = lock(&self.tables);
        let held = tables.held(&key.shard);
        let noted = note.apply(&held.progress).filter(|_| held.epoch == Some(note.epoch));
        if let Some(noted) = &noted {
            tables.writes += 1;
            tables.marks.insert(key.shard.clone(), noted.marks());
            tables.shards.insert(key.shard.clone(), (note.epoch, noted.position.clone()));
        }
        Box::pin(ok(noted))
    }

    fn elsewhere<'a>(&'a self, _: &'a SinkKey) -> SinkFuture<'a, Elsewhere> {
        let tables = lock(&self.tables);
        let began = tables.marks.keys().filter_map(|shard| tables.held(shard).progress.began).find(|began| *began > 0);
        Box::pin(ok(Elsewhere { began, ..Elsewhere::default() }))
    }
}
