//! Lets a built-in store report the endpoint of its table, so that logs can name the endpoint even if no call ever
//! returns.
//!
//! This uses a task-local, because the public `LeaseStore` trait has no method for it, and a user's store may wrap a
//! built-in store.

use std::sync::{Arc, OnceLock};

tokio::task_local! {
    static CURRENT: Arc<Endpoints>;
}

/// The endpoints of Kinesis and of the lease store, in a form that may be logged.
#[derive(Debug, Default)]
pub(crate) struct Endpoints {
    /// The custom Kinesis endpoint. Not set if the region's default endpoint is used.
    pub(crate) kinesis: OnceLock<String>,
    /// The lease store's endpoint. The store sets it when it first reads the leases.
    pub(crate) store: OnceLock<String>,
}

impl Endpoints {
    /// Runs `read`, a read of the leases, with `self` as the task's current endpoints, so that the store can record its
    /// endpoint.
    pub(crate) fn scope<F: Future>(self: Arc<Self>, read: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, read)
    }

    /// Returns the endpoints of the subscription that is calling the store, or `None` outside [`scope`](Self::scope).
    #[cfg(any(feature = "dynamodb", feature = "postgres"))]
    pub(super) fn current() -> Option<Arc<Self>> {
        CURRENT.try_with(Arc::clone).ok()
    }
}
