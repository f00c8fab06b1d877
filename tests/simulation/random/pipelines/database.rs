//! The [table](super::table) as a `SinkDatabase`. It has no locks: a commit takes effect only if its row is as it was
//! read.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use super::{
    item::{Flow, Item, Payload, RecordId, Unacked, items, shards},
    oracle::Place,
    plan::{Site, Weather},
    source,
    world::{Failure, World},
};
use crate::{
    DatabaseFault, DatabaseSink, Delivery, HandlerError, KinesisError, SinkDatabase, SinkKey,
    sinks::database::recovery::{DatabaseFailure, FaultKind},
    util::mutex::lock,
};

/// The second field says whether `lock` returns what its transaction has stored.
pub(super) struct DrawnDatabase(Arc<World>, bool);

impl DrawnDatabase {
    pub(super) fn new(world: &Arc<World>) -> Self {
        Self(Arc::clone(world), world.below(3) > 0)
    }
}

#[derive(Default)]
pub(super) struct Changes {
    key: [String; 2],
    read: Option<String>,
    state: String,
    rows: Vec<Item>,
    unacked: Vec<Unacked>,
}

fn name(key: &SinkKey) -> [String; 2] {
    [key.stream().into(), key.shard().into()]
}

/// Draws what a driver makes of a failure of a call with these rows.
fn judge(world: &World, failure: Failure, rows: &[Item]) -> DatabaseFailure {
    use FaultKind::{
        BadRow, Conflict, Denied, ForeignKeyViolation, NoPartition, Outage, RowOrSetup, TooLarge, UniqueViolation,
        Unknown,
    };
    let faults: &[FaultKind] = match failure {
        Failure::Overtaken => &[Conflict],
        _ if rows.is_empty() => &[Outage, Conflict],
        Failure::Down => &[Outage, Denied, Conflict],
        Failure::NoResponse => &[Outage, TooLarge],
        Failure::Refused => &[BadRow, Unknown, Conflict, UniqueViolation, ForeignKeyViolation, NoPartition, RowOrSetup],
        Failure::Bug => &[Unknown],
    };
    let fault = faults[usize::try_from(world.below(faults.len() as u64)).unwrap()];
    // Only a record that fails alone pays for a fault, and all but `Unknown` can reject it (Z6).
    if fault.may_be_row_error() && world.oracle().is_alone(rows) {
        if fault == Unknown { world.oracle().blame(rows) } else { world.oracle().ledger.rejected(rows) }
    }
    world.oracle().note(&format!("a transaction fails: {fault:?}"));
    fault.with_reason(failure)
}

/// Draws the result of the user's function for these rows.
fn admit(world: &World, rows: &[Item]) -> Result<(), DatabaseFailure> {
    let answer = |error: HandlerError| Err(DatabaseFailure { fault: FaultKind::Unknown, error: error.into() });
    let records = rows.chunk_by(|one, next| one.record == next.record).count();
    if world.within_limit(records) < records {
        return answer(world.overloaded());
    }
    match world.admit(&shards(rows)) {
        Err(failure) if world.declares(failure) => answer(HandlerError::unavailable(failure)),
        Err(Failure::Refused) if world.below(4) == 0 => {
            world.oracle().ledger.rejected(rows);
            answer(HandlerError::reject(Failure::Refused))
        }
        admitted => admitted.map_err(|failure| judge(world, failure, rows)),
    }
}

/// The failure of a transaction that has a bad row. Without a check, the sink takes an unknown fault for its own until
/// another transaction succeeds. None may follow, so once the faults are over, the code then names the row (Z6).
fn refuse(world: &World, rows: &[Delivery<Payload>]) -> DatabaseFailure {
    let items = items(rows);
    let has_check = source::has_check(world);
    let is_named = items[0].hash(14, 3) == 0 || !has_check && world.faults_are_over.load(Ordering::Relaxed);
    let record = items[0].record;
    let is_earlier = |(owed, _): &(Item, Place)| (RecordId { index: 0, ..record }..record).contains(&owed.record);
    let may_be_trial = world.missing(u64::MAX).iter().any(is_earlier);
    let (fault, mut oracle) = (if is_named { FaultKind::BadRow } else { FaultKind::Unknown }, world.oracle());
    oracle.note(&format!("a transaction with {items:?} fails in attempt {}: {fault:?}", rows[0].attempt()));
    match (is_named, oracle.is_alone(&items)) {
        (_, false) => {}
        (true, true) => oracle.ledger.rejected(&items),
        (false, true) if has_check && !may_be_trial => oracle.failed(Site::Sink, rows),
        // A trial uses no attempt. Without a check, neither does a last attempt whose trials fail.
        (false, true) => oracle.blame(&items),
    }
    fault.with_reason(Failure::Bug)
}

impl SinkDatabase for DrawnDatabase {
    type Transaction = Changes;
    type Error = DatabaseFailure;

    async fn create(&self, key: &SinkKey) -> Result<(), DatabaseFailure> {
        let key = name(key);
        let create = move |world: &World| {
            lock(&world.table.0).states.entry(key).or_default();
            Ok(())
        };
        self.0.call(Vec::new(), create).await.map_err(|failure| judge(&self.0, failure, &[]))
    }

    async fn begin(&self, _: Duration) -> Result<Changes, DatabaseFailure> {
        if self.0.below(4) == 0 {
            self.0.call(Vec::new(), |_| Ok(())).await.map_err(|failure| judge(&self.0, failure, &[]))?;
        }
        Ok(Changes::default())
    }

    async fn lock(&self, changes: &mut Changes, key: &SinkKey) -> Result<Option<String>, DatabaseFailure> {
        if self.1 && !changes.state.is_empty() {
            return Ok(Some(changes.state.clone()));
        }
        changes.key = name(key);
        changes.read = lock(&self.0.table.0).states.get(&changes.key).cloned();
        Ok(changes.read.clone())
    }

    async fn store(&self, changes: &mut Changes, _: &SinkKey, state: &str) -> Result<(), DatabaseFailure> {
        changes.state = state.into();
        Ok(())
    }

    async fn commit(&self, Changes { key, read, state, rows, unacked }: Changes) -> Result<(), DatabaseFailure> {
        let written = rows.clone();
        let commit = move |world: &World| {
            let mut table = lock(&world.table.0);
            let row =
                table.states.get_mut(&key).filter(|row| Some(&**row) == read.as_ref()).ok_or(Failure::Overtaken)?;
            if !written.is_empty() {
                world.oracle().written(Place::Sink, &written);
            }
            // The name of the writer is random, and a seed must replay exactly.
            let fields: serde_json::Value = serde_json::from_str(&state).unwrap();
            let [epoch, position, marks] = ["epoch", "position", "marks"].map(|name| &fields[name]);
            world.oracle().note(&format!("{key:?} has epoch {epoch}, position {position} and marks {marks}"));
            *row = state;
            Ok(())
        };
        self.0.call(shards(&rows), commit).await.map_err(|failure| judge(&self.0, failure, &rows))?;
        unacked.iter().for_each(Unacked::ack);
        Ok(())
    }

    fn fault(&self, error: &DatabaseFailure) -> DatabaseFault {
        DatabaseFault::from_kind(error.fault)
    }
}

pub(super) async fn write(
    world: &Arc<World>,
    flow: Flow,
    sink: &DatabaseSink<DrawnDatabase>,
    size: usize,
) -> Result<(), KinesisError> {
    let sink = sink.clone().batch_size(size)?.max_connections(3)?;
    let written = sink.write(flow, async |changes, rows| {
        changes.rows = items(rows);
        changes.unacked = rows.iter().map(|row| row.payload().unacked.clone()).collect();
        world.may_panic(&changes.rows);
        // Only a transaction with a mark can show that.
        if !changes.state.is_empty() && world.plan.weather != Weather::Calm && world.fails(60) {
            world.oracle().note("the function goes on after a deadlock");
            *changes = Changes::default();
            return Ok(());
        }
        admit(world, &changes.rows)?;
        if world.is_bad_at(Site::Sink, &changes.rows) { Err(refuse(world, rows)) } else { Ok(()) }
    });
    written.await
}
