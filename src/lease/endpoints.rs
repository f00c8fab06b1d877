//! Lets a store of the library say where its table is, so that the log can name that even if no call ever returns. The
//! public trait of a lease store has no place for this, and a user's store may wrap one of the library's.

use std::sync::{Arc, OnceLock};

tokio::task_local! {
    static CURRENT: Arc<Endpoints>;
}

/// Where the stream and the leases are, as a log may show it.
#[derive(Debug, Default)]
pub(crate) struct Endpoints {
    /// Not set for the region's own endpoint.
    pub(crate) kinesis: OnceLock<String>,
    /// Set by the store at its first read of the leases.
    pub(crate) store: OnceLock<String>,
}

impl Endpoints {
    /// Makes these the current endpoints during a read of the leases.
    pub(crate) fn scope<F: Future>(self: Arc<Self>, read: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, read)
    }

    /// The endpoints of the subscription that calls the store. None if the caller is no subscription.
    #[cfg(any(feature = "dynamodb", feature = "postgres"))]
    pub(super) fn current() -> Option<Arc<Self>> {
        CURRENT.try_with(Arc::clone).ok()
    }
}
