//! Which sink stores the positions of a subscription (Z4).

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

/// See the module.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) enum PositionSink {
    /// None: the lease store says where shards resume.
    #[default]
    None,
    /// One of the user's, behind any adapter that offers positions.
    User,
    /// One of the library's. Other sinks of the pipeline need no positions.
    BuiltIn(BuiltInSink),
}

/// The report of a bounded read. None while it runs.
pub(crate) type FinalReportFn = Box<dyn Fn() -> Option<BoxFuture<'static, Arc<CloseReport>>> + Send>;

/// A consumer and a stream.
pub(crate) type ReadKey = [Arc<str>; 2];

/// The bytes that an archive holds, and their bound, for the statistics.
#[derive(Debug, Default)]
pub(crate) struct SinkMemory {
    pub(crate) bytes: AtomicUsize,
    pub(crate) bound: AtomicUsize,
}

impl SinkMemory {
    /// Whether half of the bound is taken, so that files are committed early.
    pub(crate) fn is_half_full(&self) -> bool {
        self.bytes.load(Relaxed) > self.bound.load(Relaxed) / 2
    }
}

/// How a sink of the library knows its subscriptions, even if no delivery reaches it. Clones are equal.
#[derive(Clone, Default)]
pub(crate) struct BuiltInSink {
    /// The bounded reads that no `write` has taken.
    bounded_reads: Arc<Mutex<BTreeMap<ReadKey, FinalReportFn>>>,
    pub(crate) memory: Arc<SinkMemory>,
}

impl BuiltInSink {
    /// Notes the newest subscription of a consumer to a stream, with its report if it is a bounded read.
    pub(crate) fn attach(&self, key: ReadKey, report: Option<FinalReportFn>) {
        match report {
            Some(report) => drop(lock(&self.bounded_reads).insert(key, report)),
            None => drop(self.take_bounded_read(&key)),
        }
    }

    /// Takes a bounded read for the `write` that gets its items.
    pub(crate) fn take_bounded_read(&self, key: &ReadKey) -> Option<FinalReportFn> {
        lock(&self.bounded_reads).remove(key)
    }

    /// Fails if a bounded read has ended with work left: one that was `taken`, or one of which no item has come.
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
        f.write_str("OwnSink(..)")
    }
}
