//! A retention that changes while the stream is read, and stretches without records that lie within it (R8, H7).

use std::{iter, mem};

use tokio::time::Duration;

use kinesis_stream_seeds::Rng;

use super::Churn;
use crate::util::mutex::lock;

/// How long a reader may hold an empty page before it takes it up, in milliseconds.
const HELD: u64 = 15_000;

/// The retention in hours, and the stretches without records.
#[derive(Debug, Default)]
pub(super) struct Retention {
    hours: u64,
    /// A shard answers with empty pages.
    has_gap: bool,
    /// Until when a reader may hold such a page, in milliseconds.
    pages_held_until: u64,
}

impl Churn {
    /// Removes all closed shards from the stream, whether or not they were read.
    pub(crate) fn expire_closed_shards(&mut self) {
        let closed = lock(&self.oracle).expire_closed_shards();
        for shard in closed {
            self.kinesis.forget(&shard);
            self.forgotten.insert(shard);
        }
    }

    /// Raises or lowers the retention. Then a shard may answer with empty pages for more than a minute, far behind the
    /// tip, before its records come.
    pub(crate) fn change_retention(&mut self, rng: &mut Rng) {
        let (now, hours) = (self.clock.millis(), *rng.pick(&[24, 48, 168]));
        self.kinesis.end_gaps();
        let retention = &mut self.retention;
        if mem::take(&mut retention.has_gap) {
            retention.pages_held_until = now + HELD;
        }
        // A lower retention would trim the records behind such a page.
        let lowers_too_early = now < retention.pages_held_until && hours < retention.hours;
        let hours = if lowers_too_early { retention.hours } else { hours };
        retention.hours = hours;
        self.kinesis.change_retention(Duration::from_hours(hours));
        if rng.one_in(2) {
            retention.has_gap = true;
            let open = lock(&self.oracle).open_shards();
            let lag = i64::try_from(hours * 360_000 * (1 + rng.below(9))).unwrap();
            let shard: &String = rng.pick(&open);
            self.kinesis.gap(shard, iter::repeat_n(lag, rng.index(600)));
            lock(&self.oracle).note(&format!("{shard} has a gap, {hours} h are kept,"));
        }
    }
}
