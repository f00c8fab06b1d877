//! The sink that stores a subscription's positions (Z4), and the state that a built-in sink shares with its
//! subscriptions.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use futures::future::BoxFuture;

use crate::{types::close_report::CloseReport, util::mutex::lock};

/// The kind of sink that stores a subscription's positions.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) enum PositionSink {
    /// No sink stores positions. Shards resume at their checkpoints in the lease store.
    #[default]
    None,
    /// A custom sink, behind any adapter that offers positions.
    User,
    /// A built-in sink. The pipeline's other sinks need no positions.
    BuiltIn(BuiltInSink),
}

/// Returns a future for the close report of a bounded read, or `None` while the read is still running.
pub(crate) type FinalReportFn = Box<dyn Fn() -> Option<BoxFuture<'static, Arc<CloseReport>>> + Send>;

/// The consumer name and the stream, which together identify a read.
pub(crate) type ReadKey = [Arc<str>; 2];

/// The number of bytes that an archive holds in memory, and its limit, for the statistics.
#[derive(Debug, Default)]
pub(crate) struct SinkMemory {
    pub(crate) bytes: AtomicUsize,
    pub(crate) bound: AtomicUsize,
}

impl SinkMemory {
    /// Returns whether more than half of the limit is in use. The archive commits files early from about that level, so
    /// the sink then counts as behind.
    pub(crate) fn is_half_full(&self) -> bool {
        self.bytes.load(Relaxed) > self.bound.load(Relaxed) / 2
    }
}

/// A handle that links a built-in sink to its subscriptions, even if no delivery reaches the sink. Clones compare
/// equal.
#[derive(Clone, Default)]
pub(crate) struct BuiltInSink {
    /// The bounded reads that no `write` call has taken yet.
    bounded_reads: Arc<Mutex<BTreeMap<ReadKey, FinalReportFn>>>,
    pub(crate) memory: Arc<SinkMemory>,
}

impl BuiltInSink {
    /// Links a new subscription to this built-in sink, replacing any earlier subscription for the consumer and stream
    /// in `key`. `report` is `Some` for a bounded read, and is kept so that the sink's `write` can later check that the
    /// read completed. `None` only removes the earlier entry.
    pub(crate) fn attach(&self, key: ReadKey, report: Option<FinalReportFn>) {
        match report {
            Some(report) => drop(lock(&self.bounded_reads).insert(key, report)),
            None => drop(self.take_bounded_read(&key)),
        }
    }

    /// Removes and returns the bounded read for `key`, on behalf of the `write` call that receives its items.
    pub(crate) fn take_bounded_read(&self, key: &ReadKey) -> Option<FinalReportFn> {
        lock(&self.bounded_reads).remove(key)
    }

    /// Returns a future that fails with `Incomplete` if a bounded read has ended with work left. A built-in sink awaits
    /// it when its input has ended, so that `write` does not report success for a partial read.
    ///
    /// This checks the reads in `taken`, and the reads that no `write` has taken because they delivered no item to the
    /// sink. Reads that are still running are ignored.
    pub(crate) fn completion(
        &self,
        taken: Vec<FinalReportFn>,
    ) -> impl Future<Output = Result<(), crate::error::KinesisError>> + use<> {
        let mut reads = lock(&self.bounded_reads);
        let ended = reads.extract_if(.., |_, report| report().is_some()).map(|(_, report)| report);
        let reports: Vec<_> = taken.into_iter().chain(ended).filter_map(|report| report()).collect();
        async move {
            for report in reports {
                crate::error::KinesisError::check_complete(report.await)?;
            }
            Ok(())
        }
    }
}

impl PartialEq for BuiltInSink {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.bounded_reads, &other.bounded_reads)
    }
}

impl fmt::Debug for BuiltInSink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("BuiltInSink(..)")
    }
}
