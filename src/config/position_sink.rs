//! Which sink stores the positions of a subscription (Z4).

use std::{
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
    #[cfg_attr(not(feature = "object-store"), expect(dead_code, reason = "only the archive is such a sink"))]
    Own(OwnSink),
}

/// The report of a subscription. None while it runs.
type FinalReport = Box<dyn Fn() -> Option<BoxFuture<'static, Arc<CloseReport>>> + Send>;

/// How a sink of the library knows its subscription, even if no delivery reaches it. Clones are equal.
#[derive(Clone, Default)]
pub(crate) struct OwnSink(Arc<Mutex<Option<FinalReport>>>);

impl OwnSink {
    /// Notes the newest subscription, with its report if it is a bounded read.
    pub(crate) fn attach(&self, report: Option<FinalReport>) {
        *lock(&self.0) = report;
    }

    /// The report, if the subscription is a bounded read that has begun to close.
    #[cfg(feature = "object-store")]
    pub(crate) fn final_report(&self) -> Option<BoxFuture<'static, Arc<CloseReport>>> {
        lock(&self.0).as_ref()?()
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
