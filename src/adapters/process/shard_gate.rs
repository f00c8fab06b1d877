//! Decides which rows of a chunk may be passed to the handler, based on the state of their shards (B17).
//!
//! A chunk has rows from several shards, so it cannot wait for one shard as a batch in `process` does. Instead the gate
//! holds back the rows of such a shard, and the other rows continue. A shard waits while it is suspended, that is,
//! paused or with its lease in doubt, and while it is *blocked* by an earlier chunk that it must not overtake.

use std::collections::BTreeMap;

use foldhash::{HashMap, HashSet};
use tokio::time::Instant;

use crate::{
    config::timing::ASSIGNMENT_RECHECK_INTERVAL,
    delivery::{
        Delivery,
        step::{Assignment, AssignmentStatus, Buffered, Generation, RecordKey, ShardHandle, StoppedShards},
    },
};

/// Whether a row is passed to the handler, held back until its shard resumes, or nacked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RowDecision {
    Call,
    /// The row is held back until its shard resumes, and the earlier rows are written.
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

fn generations<T>(rows: &[Delivery<T>]) -> HashMap<Generation, &ShardHandle> {
    let runs = rows.chunk_by(|row, next| row.handle().shares_generation(next.handle()));
    runs.map(|run| (run[0].handle().generation(), run[0].handle())).collect()
}

/// Holds back the rows of suspended and blocked shards, and tracks the shards whose rows are left to the next owner.
/// Dropping the gate nacks the rows that it holds.
pub(super) struct ShardGate<T> {
    /// No list is empty. Each stops its shard from delivering, so that the step does not fill up with its rows.
    held: BTreeMap<Generation, Buffered<Vec<Delivery<T>>>>,
    stopped: StoppedShards,
    /// When to check the held rows again, since a step is not notified when a shard resumes. `None` while no row is
    /// held.
    recheck_at: Option<Instant>,
    /// For each shard, by serial number, the last row that was nacked and left to the next owner.
    last_nacked: HashMap<usize, RecordKey>,
}

impl<T> ShardGate<T> {
    pub(super) fn new(stopped: StoppedShards) -> Self {
        Self { held: BTreeMap::new(), stopped, recheck_at: None, last_nacked: HashMap::default() }
    }

    pub(super) fn holds_rows(&self) -> bool {
        !self.held.is_empty()
    }

    /// Returns when to call [`take_free`](Self::take_free) at the latest, or `None` if no row is held.
    pub(super) fn recheck_at(&self) -> Option<Instant> {
        self.recheck_at
    }

    /// Returns whether rows of this shard that are already being worked on may get a call.
    pub(super) fn allows_call(&self, shard: &ShardHandle) -> bool {
        self.decide(shard, false) == RowDecision::Call
    }

    /// Removes the rows of a new chunk that must not be passed to the handler at the moment, and holds or nacks them.
    /// They must not overtake held rows, nor the chunks that have `blocked` their generation.
    pub(super) fn admit_new(&mut self, rows: &mut Vec<Delivery<T>>, blocked: &HashSet<Generation>) {
        self.admit(rows, |gate, generation| blocked.contains(generation) || gate.held.contains_key(generation));
    }

    /// Like [`admit_new`](Self::admit_new), for rows that precede all held rows of their shards.
    pub(super) fn admit_begun(&mut self, rows: &mut Vec<Delivery<T>>) {
        self.admit(rows, |_, _| false);
    }

    fn admit(&mut self, rows: &mut Vec<Delivery<T>>, must_wait: impl Fn(&Self, &Generation) -> bool) {
        let mut excluded = HashMap::default();
        for (generation, shard) in generations(rows) {
            let decision = self.decide(shard, must_wait(self, &generation));
            if decision != RowDecision::Call {
                excluded.insert(generation, decision);
            }
        }
        if excluded.is_empty() {
            return;
        }
        for row in rows.extract_if(.., |row| excluded.contains_key(&row.handle().generation())) {
            if excluded.get(&row.handle().generation()) == Some(&RowDecision::Suspend) {
                self.hold(row);
            } else {
                self.nack_for_next_owner(row);
            }
        }
    }

    pub(super) fn nack_leaving(&mut self, rows: &mut Vec<Delivery<T>>) {
        self.nack_unless(rows, Assignment::allows_new_work);
    }

    pub(super) fn nack_unless(&mut self, rows: &mut Vec<Delivery<T>>, keeps: fn(Assignment) -> bool) {
        let shards = generations(rows).into_iter();
        let leaving: HashSet<Generation> =
            shards.filter(|(_, shard)| !keeps(shard.assignment())).map(|(generation, _)| generation).collect();
        for row in rows.extract_if(.., |row| leaving.contains(&row.handle().generation())) {
            self.nack_for_next_owner(row);
        }
    }

    pub(super) fn nack_held_leaving(&mut self) {
        let is_leaving = |rows: &Buffered<Vec<Delivery<T>>>| !rows.records[0].handle().assignment().allows_new_work();
        let leaving: Vec<_> = self.held.extract_if(.., |_, rows| is_leaving(rows)).collect();
        for (_, mut rows) in leaving {
            rows.take().into_iter().for_each(|row| self.nack_for_next_owner(row));
        }
    }

    /// Returns the held rows whose shards are neither suspended nor `blocked`, each shard's rows in their order.
    pub(super) fn take_free(&mut self, blocked: &HashSet<Generation>, now: Instant) -> Vec<Delivery<T>> {
        let is_free = |generation: &Generation, rows: &mut Buffered<Vec<Delivery<T>>>| {
            !blocked.contains(generation)
                && decide(rows.records[0].handle().status(), RowDecision::Call) != RowDecision::Suspend
        };
        let mut free = Vec::new();
        for (_, mut rows) in self.held.extract_if(.., is_free) {
            // Rows that a chunk has given back precede the rows that were held for that chunk.
            rows.records.sort_by_key(|row| (row.handle().key().record_id, row.rank()));
            free.append(&mut rows.records);
        }
        self.recheck_at.take_if(|at| *at <= now || self.held.is_empty());
        if self.holds_rows() {
            self.recheck_at.get_or_insert(now + ASSIGNMENT_RECHECK_INTERVAL);
        }
        free
    }

    /// Holds a row back until [`take_free`](Self::take_free) finds that its shard need not wait.
    pub(super) fn hold(&mut self, row: Delivery<T>) {
        self.recheck_at.get_or_insert_with(|| Instant::now() + ASSIGNMENT_RECHECK_INTERVAL);
        let rows = self.held.entry(row.handle().generation()).or_default();
        rows.hold.stop_shard(row.handle(), &self.stopped);
        rows.push(row);
    }

    /// Decides for the rows of a shard. `must_wait` is true if earlier rows of its generation are waiting.
    fn decide(&self, shard: &ShardHandle, must_wait: bool) -> RowDecision {
        let key = shard.key();
        let earlier = if self.last_nacked.get(&key.shard).is_some_and(|nacked| nacked.shares_generation(&key)) {
            RowDecision::Nack
        } else if must_wait {
            RowDecision::Suspend
        } else {
            RowDecision::Call
        };
        decide(shard.status(), earlier)
    }

    /// Nacks a row without using an attempt, and remembers it so that the later rows of its generation are nacked too.
    fn nack_for_next_owner(&mut self, row: Delivery<T>) {
        let key = row.handle().key();
        // A row of a lost lease must not replace the entry of a later generation.
        let last = self.last_nacked.entry(key.shard).or_insert(key);
        if last.record_id < key.record_id {
            *last = key;
        }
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
