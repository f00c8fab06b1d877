//! The stream is read once more, after a seek or a forced start (A6, R6).

use std::collections::{BTreeMap, BTreeSet};

use super::{KeyModel, Oracle};

impl Oracle {
    /// From now on, every record that the service keeps has to be delivered and settled once more. The shards that left
    /// the stream stay as they are.
    pub(crate) fn begin_replay(&mut self, left: &BTreeSet<String>) {
        self.note("a replay begins");
        let mut kept: BTreeMap<(usize, usize), (&String, usize)> = BTreeMap::new();
        for (shard, model) in self.models.iter_mut().filter(|(shard, _)| !left.contains(*shard)) {
            let trimmed = model.trimmed;
            model.settled.retain(|index| *index < trimmed);
            (model.run, model.delivered, model.covered, model.ended) = (trimmed, trimmed, trimmed, false);
            model.commits.clear();
            // A hand-over repeats the records behind one that waits for its retry, so the sink now takes them all.
            model.bad.clear();
            if let Some(mut term) = model.epochs.last_entry() {
                term.get_mut().next = trimmed;
                term.get_mut().remembered.clear();
            }
            let records = model.records.iter().enumerate().skip(trimmed);
            kept.extend(records.map(|(index, record)| ((record.key, record.place), (shard, index))));
        }
        // The trimmed records leave gaps in the order of their keys.
        let kept: Vec<_> = kept.into_iter().map(|((key, _), (shard, index))| (key, shard.clone(), index)).collect();
        self.keys.iter_mut().for_each(|key| (key.written, key.delivered) = (0, 0));
        for (key, shard, index) in kept {
            let KeyModel { written, .. } = &mut self.keys[key];
            self.models.get_mut(&shard).unwrap().records[index].place = *written;
            *written += 1;
        }
    }
}
