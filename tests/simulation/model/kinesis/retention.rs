//! How long the model says that it keeps records, and long stretches without any.

use tokio::time::Duration;

use super::{Kinesis, OnTrimmed};
use crate::util::mutex::lock;

impl Kinesis {
    /// Sets the retention that the stream reports. The model trims only on request.
    pub(crate) fn keeps(&self, retention: Duration, on_trimmed: OnTrimmed) {
        let mut state = lock(&self.state);
        (state.retention, state.on_trimmed) = (Some(retention), on_trimmed);
    }

    /// Changes the retention that the stream reports.
    pub(crate) fn change_retention(&self, retention: Duration) {
        lock(&self.state).retention = Some(retention);
    }

    /// Ends all gaps.
    pub(crate) fn end_gaps(&self) {
        lock(&self.state).shards.values_mut().for_each(|shard| shard.gap.clear());
    }

    /// Makes the next reads of a shard find nothing and report these lags, in milliseconds.
    pub(crate) fn gap(&self, shard: &str, lags: impl IntoIterator<Item = i64>) {
        self.change(shard, |shard, _| shard.gap = lags.into_iter().collect());
    }
}
