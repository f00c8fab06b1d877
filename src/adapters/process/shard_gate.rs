//! Decides which rows of a chunk may be passed to the handler, based on the state of their shards (B17).
//!
//! A chunk has rows from several shards, so it cannot wait for one shard as a batch in `process` does. Instead the gate
//! holds back the rows of a suspended shard, which is paused or whose lease is in doubt, and the other rows continue.

use foldhash::{HashMap, HashSet};
use tokio::time::Instant;

use crate::{
    config::timing::ASSIGNMENT_RECHECK_INTERVAL,
    delivery::{
        Delivery,
        step::{Assignment, AssignmentStatus, Buffered, RecordKey, ShardHandle},
    },
};

/// Whether a row is passed to the handler, held back until its shard resumes, or nacked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RowDecision {
    Call,
    /// The row is held back until its shard resumes.
    Suspend,
    /// The row is nacked without using an attempt, and left to its shard's next owner.
    Nack,
}

/// Decides what `process_chunks` does with a row whose shard has this `status`: pass it to the handler, hold it while
/// the shard is suspended (paused, or its lease is in doubt), or nack it for the next owner. `earlier` is the decision
/// for the shard's earlier rows, which this row must not overtake.
fn decide(status: AssignmentStatus, earlier: RowDecision) -> RowDecision {
    // The checkpoint cannot pass a nacked row, so the next owner would repeat any later rows that were written.
    if status.assignment == Assignment::Revoked || earlier == RowDecision::Nack {
        RowDecision::Nack
    } else if !status.is_suspended {
        earlier
    } else if status.assignment.allows_new_work() {
        RowDecision::Suspend
    } else {
        RowDecision::Nack
    }
}

/// The serial number of a shard, and one of its generations.
type Generation = (usize, u64);

fn generation(shard: &ShardHandle) -> Generation {
    let key = shard.key();
    (key.shard, key.record_id.generation())
}

/// Returns a shard handle for each shard generation that occurs in `rows`.
fn generations<T>(rows: &[Delivery<T>]) -> HashMap<Generation, &ShardHandle> {
    let runs = rows.chunk_by(|row, next| row.handle().shares_generation(next.handle()));
    runs.map(|run| (generation(run[0].handle()), run[0].handle())).collect()
}

/// Holds back the rows of suspended shards, and tracks the shards whose rows are left to the next owner. Dropping the
/// gate nacks the rows that it holds.
pub(super) struct ShardGate<T> {
    suspended_rows: Buffered<Vec<Delivery<T>>>,
    /// The generations that have rows in `suspended_rows`. Their later rows must not overtake the held rows.
    suspended_generations: HashSet<Generation>,
    /// When to check the suspended shards again, since a step is not notified when a shard resumes. `None` while no row
    /// is held.
    recheck_at: Option<Instant>,
    /// For each shard, by serial number, the last row that was nacked and left to the next owner.
    last_nacked: HashMap<usize, RecordKey>,
}

impl<T> ShardGate<T> {
    /// Creates an empty gate, which keeps the rows of suspended or lost shards out of the calls of `process_chunks`.
    pub(super) fn new() -> Self {
        Self {
            suspended_rows: Buffered::default(),
            suspended_generations: HashSet::default(),
            recheck_at: None,
            last_nacked: HashMap::default(),
        }
    }

    /// Returns when to call [`take_resumed`](Self::take_resumed), or `None` if no row is held.
    pub(super) fn recheck_at(&self) -> Option<Instant> {
        self.recheck_at
    }

    /// Removes the rows that must not be passed to the handler at the moment. Rows of a shard that is paused, or whose
    /// lease is in doubt, are held back until it resumes. Rows that have to be left to the shard's next owner are
    /// nacked.
    pub(super) fn admit(&mut self, rows: &mut Vec<Delivery<T>>) {
        let mut excluded = HashMap::default();
        for (generation, shard) in generations(rows) {
            let decision = decide(shard.status(), self.earlier_decision(shard));
            if decision != RowDecision::Call {
                excluded.insert(generation, decision);
            }
        }
        if excluded.is_empty() {
            return;
        }
        for row in rows.extract_if(.., |row| excluded.contains_key(&generation(row.handle()))) {
            if excluded.get(&generation(row.handle())) == Some(&RowDecision::Suspend) {
                self.suspend_row(row);
            } else {
                self.nack_for_next_owner(row);
            }
        }
    }

    /// Removes and nacks the rows of shards that are draining or lost.
    pub(super) fn nack_leaving(&mut self, rows: &mut Vec<Delivery<T>>) {
        let shards = generations(rows).into_iter();
        let leaving: HashSet<Generation> = shards
            .filter(|(_, shard)| !shard.assignment().allows_new_work())
            .map(|(generation, _)| generation)
            .collect();
        for row in rows.extract_if(.., |row| leaving.contains(&generation(row.handle()))) {
            self.nack_for_next_owner(row);
        }
    }

    /// Returns the held rows whose shards have resumed, in their original order. Returns nothing before `recheck_at`.
    pub(super) fn take_resumed(&mut self, now: Instant) -> Vec<Delivery<T>> {
        if self.recheck_at.take_if(|at| *at <= now).is_none() {
            return Vec::new();
        }
        let mut rows = self.suspended_rows.take();
        self.suspended_generations.clear();
        self.admit(&mut rows);
        rows
    }

    /// Returns the decision that still applies to earlier rows of this shard's generation, or `Call` if no such row was
    /// nacked or is being held. A new row inherits that decision, so that it cannot overtake the earlier rows.
    fn earlier_decision(&self, shard: &ShardHandle) -> RowDecision {
        let key = shard.key();
        if self.last_nacked.get(&key.shard).is_some_and(|nacked| nacked.shares_generation(&key)) {
            RowDecision::Nack
        } else if self.suspended_generations.contains(&generation(shard)) {
            RowDecision::Suspend
        } else {
            RowDecision::Call
        }
    }

    /// Holds a row back until its shard resumes, and schedules a check for that.
    fn suspend_row(&mut self, row: Delivery<T>) {
        self.recheck_at.get_or_insert_with(|| Instant::now() + ASSIGNMENT_RECHECK_INTERVAL);
        self.suspended_generations.insert(generation(row.handle()));
        self.suspended_rows.records.push(row);
    }

    /// Nacks a row without using an attempt, and remembers it so that the later rows of its generation are nacked too.
    fn nack_for_next_owner(&mut self, row: Delivery<T>) {
        let key = row.handle().key();
        self.last_nacked.insert(key.shard, key);
        row.nack_unseen();
    }
}

#[cfg(test)]
mod tests {
    use super::{
        Assignment::{Active, BoundedReadEnded, Draining, Revoked},
        RowDecision::{Call, Nack, Suspend},
        *,
    };

    // B4, B17, E3
    #[test]
    fn a_row_gets_a_call_unless_its_shard_is_suspended_or_gone_or_an_earlier_row_has_got_none() {
        // The assignment, whether the shard is suspended, the earlier rows, and the decision.
        let table = [
            (Active, false, Call, Call),
            (Draining, false, Call, Call),
            (Revoked, false, Call, Nack),
            (Active, true, Call, Suspend),
            (BoundedReadEnded, true, Call, Suspend),
            (Draining, true, Suspend, Nack),
            (Active, false, Suspend, Suspend),
            (Draining, false, Suspend, Suspend),
            (Draining, false, Nack, Nack),
        ];
        for row @ (assignment, is_suspended, earlier, expected) in table {
            assert_eq!(decide(AssignmentStatus { assignment, is_suspended }, earlier), expected, "{row:?}");
        }
    }
}
