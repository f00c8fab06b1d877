//! A sink that is down or refuses bad records, and the probes that tell one from the other (B3).

use std::collections::BTreeMap;

use super::{Oracle, RecordRef};

/// What the sink does while no other fault occurs.
#[derive(Debug, Default)]
pub(crate) struct Ordeal {
    /// The sink is down until this time, in milliseconds.
    pub(crate) down_until: u64,
    /// The indexes of the bad records of each shard.
    pub(crate) bad: BTreeMap<String, std::ops::Range<usize>>,
}

impl Oracle {
    pub(crate) fn is_down(&self) -> bool {
        self.ordeal.as_ref().is_some_and(|ordeal| self.clock.millis() < ordeal.down_until)
    }

    pub(crate) fn is_bad(&self, (shard, index): &RecordRef) -> bool {
        self.ordeal.as_ref().and_then(|ordeal| ordeal.bad.get(shard)).is_some_and(|bad| bad.contains(index))
    }

    /// How many records each open shard has.
    pub(crate) fn lengths(&self) -> BTreeMap<String, usize> {
        self.open_shards().into_iter().map(|shard| (shard.clone(), self.models[&shard].records.len())).collect()
    }

    /// How many records of the closed shards are not settled.
    pub(crate) fn left_in_closed_shards(&self) -> usize {
        self.models.values().filter(|model| model.closed).map(|model| model.records.len() - model.settled.len()).sum()
    }

    /// Notes that a record is delivered again as a probe.
    pub(crate) fn probed(&mut self, record @ (shard, index): &RecordRef, epoch: u64) {
        self.note(&format!("{shard}{index} is a probe under epoch {epoch}"));
        if !self.models[shard].settled.contains(index) || self.is_bad(record) {
            self.violation(format!("{shard}{index}: it is a probe, but was never acknowledged"));
        }
    }

    /// Checks that a record which is given up is bad, if nothing else fails any more.
    pub(super) fn check_verdict(&mut self, record @ (shard, index): &RecordRef) {
        if self.ordeal.is_some() && !self.is_bad(record) {
            self.violation(format!("{shard}{index}: it is given up, although only an outage has failed it"));
        }
    }
}
