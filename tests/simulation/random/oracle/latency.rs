//! How long records wait for their first delivery.

use super::Oracle;

impl Oracle {
    /// The longest time in milliseconds that a record waited or waits, of those that were put at this time or later,
    /// and not into one of these shards.
    pub(crate) fn longest_wait(&self, since: u64, except: &[String]) -> u64 {
        let now = self.clock.millis();
        let models = self.models.iter().filter(|(shard, _)| !except.contains(shard));
        let records = models.flat_map(|(_, model)| &model.records).filter(|record| record.put_at >= since);
        records.map(|record| record.latency.unwrap_or(now - record.put_at)).max().unwrap_or_default()
    }

    /// The shards that an instance holds.
    pub(crate) fn held_by(&self, owner: &str) -> Vec<String> {
        let held = self.models.iter().filter(|(_, model)| model.owner.as_deref() == Some(owner));
        held.map(|(shard, _)| shard.clone()).collect()
    }
}
