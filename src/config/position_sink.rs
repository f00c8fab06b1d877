//! Which sink stores the positions of a subscription (Z4).

use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, Mutex},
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
    #[cfg_attr(
        not(any(feature = "object-store", feature = "postgres")),
        expect(dead_code, reason = "these are the sinks")
    )]
    Own(OwnSink),
}

/// The report of a subscription. None while it runs.
type FinalReport = Box<dyn Fn() -> Option<BoxFuture<'static, Arc<CloseReport>>> + Send>;

/// How a sink of the library knows its subscriptions, even if no delivery reaches it. Clones are equal.
#[derive(Clone, Default)]
pub(crate) struct OwnSink(Arc<Mutex<BTreeMap<Arc<str>, Option<FinalReport>>>>);

impl OwnSink {
    /// Notes the newest subscription to a stream, with its report if it is a bounded read.
    pub(crate) fn attach(&self, stream: &Arc<str>, report: Option<FinalReport>) {
        lock(&self.0).insert(Arc::clone(stream), report);
    }

    /// Fails if a bounded read of one of these streams has ended with work left. Without streams, all count.
    #[cfg(any(feature = "object-store", feature = "postgres"))]
    pub(crate) fn completion(
        &self,
        streams: &std::collections::BTreeSet<Arc<str>>,
    ) -> impl Future<Output = Result<(), crate::error::KinesisError>> + use<> {
        let attached = lock(&self.0);
        let asked = attached.iter().filter(|(stream, _)| streams.is_empty() || streams.contains(*stream));
        let reports: Vec<_> = asked.filter_map(|(_, report)| report.as_ref()?()).collect();
        async move {
            for report in reports {
                let report = report.await;
                if !report.reached_stop || !report.unfinished.is_empty() {
                    return Err(crate::error::KinesisError::Incomplete { report });
                }
            }
            Ok(())
        }
    }
}

impl PartialEq for OwnSink {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl fmt::Debug for OwnSink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("OwnSink(..)")
    }
}
