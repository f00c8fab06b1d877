//! The model of a sink with transactions: rows, and for each shard an epoch and a position.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use crate::{
    DatabaseFault, SinkClaim, SinkDatabase, SinkKey,
    sinks::database::recovery::{DatabaseFailure, FaultKind},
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

/// The stream as the subscription gives it, and the shard.
type RowKey = (Arc<str>, ShardId);

fn row_key(key: &SinkKey) -> RowKey {
    (Arc::clone(&key.stream), key.shard.clone())
}

#[derive(Clone, Debug, Default)]
struct Tables {
    shards: BTreeMap<ShardId, (u64, Option<SinkPosition>)>,
    /// What a `DatabaseSink` stores instead.
    states: BTreeMap<RowKey, String>,
    rows: Vec<String>,
    claims: Vec<String>,
    /// Claims, transactions and notes.
    writes: usize,
    /// How many claims fail next.
    failing: u32,
    was_slow: bool,
}

/// A sink that instances share.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sink {
    tables: Arc<Mutex<Tables>>,
    pub(super) flaw: Option<LeftOut>,
    pub(crate) second_lock: SecondLock,
}

/// What a `lock` does in a transaction that has made one before.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum SecondLock {
    /// It returns the committed state.
    #[default]
    MissesStore,
    /// It waits for the first one, as on a mutex.
    Hangs,
    Conflicts,
    /// It returns what was stored, the first time after 2 s. Each `store` needs a `lock` before it.
    IsSlowOnce,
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
        Self { tables: Arc::new(Mutex::new(lock(&self.tables).clone())), ..*self }
    }

    /// Loses all that was written since a backup, as in a failover.
    pub(crate) fn restore(&self, backup: &Self) {
        *lock(&self.tables) = lock(&backup.tables).clone();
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

/// What a transaction of a `DatabaseSink` will commit. Nothing comes between its calls, so it needs no lock.
#[derive(Default)]
pub(crate) struct Pending {
    pub(crate) rows: Vec<String>,
    pub(crate) state: Option<(RowKey, String)>,
    /// How many rows it has locked.
    locks: u32,
    stores: u32,
    /// The commit takes effect, and returns this error.
    pub(crate) lost_response: Option<DatabaseFailure>,
}

impl SinkDatabase for Sink {
    type Transaction = Pending;
    type Error = DatabaseFailure;

    async fn create(&self, key: &SinkKey) -> Result<(), DatabaseFailure> {
        lock(&self.tables).states.entry(row_key(key)).or_default();
        Ok(())
    }

    async fn begin(&self, _: Duration) -> Result<Pending, DatabaseFailure> {
        Ok(Pending::default())
    }

    async fn lock(&self, pending: &mut Pending, key: &SinkKey) -> Result<Option<String>, DatabaseFailure> {
        pending.locks += 1;
        match self.second_lock {
            _ if pending.locks == 1 => {}
            SecondLock::MissesStore => {}
            SecondLock::Hangs => std::future::pending().await,
            SecondLock::Conflicts => return Err(FaultKind::Conflict.with_reason("the row is locked")),
            SecondLock::IsSlowOnce => {
                if !std::mem::replace(&mut lock(&self.tables).was_slow, true) {
                    tokio::time::sleep(Duration::from_secs(2)).await;
                }
                if let Some((_, state)) = &pending.state {
                    return Ok(Some(state.clone()));
                }
            }
        }
        Ok(lock(&self.tables).states.get(&row_key(key)).cloned())
    }

    async fn store(&self, pending: &mut Pending, key: &SinkKey, state: &str) -> Result<(), DatabaseFailure> {
        pending.stores += 1;
        if self.second_lock == SecondLock::IsSlowOnce && pending.stores > pending.locks {
            return Err(FaultKind::Conflict.with_reason("the row has changed since it was read"));
        }
        pending.state = Some((row_key(key), state.into()));
        Ok(())
    }

    async fn commit(&self, pending: Pending) -> Result<(), DatabaseFailure> {
        let mut tables = lock(&self.tables);
        tables.writes += 1;
        tables.rows.extend(pending.rows);
        tables.states.extend(pending.state);
        pending.lost_response.map_or(Ok(()), Err)
    }

    fn fault(&self, error: &DatabaseFailure) -> DatabaseFault {
        DatabaseFault::from_kind(error.fault)
    }
}
