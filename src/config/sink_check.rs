//! The user's function that says whether the sink works (B3).

use std::{fmt, panic::AssertUnwindSafe, sync::Arc};

use futures::{FutureExt, future::BoxFuture};

use crate::error::{chain::ErrorChain, function::FunctionError};

type CheckFuture = BoxFuture<'static, Result<(), String>>;

/// The type-erased function that was passed to `sink_check`. Two values are equal if they share the same function.
#[derive(Clone)]
pub(crate) struct SinkCheck(Arc<AssertUnwindSafe<Box<dyn Fn() -> CheckFuture + Send + Sync>>>);

impl SinkCheck {
    pub(crate) fn new<Fut, T, E, Kind>(check: impl Fn() -> Fut + Send + Sync + 'static) -> Self
    where
        Fut: Future<Output = Result<T, E>> + Send + 'static,
        E: FunctionError<Kind>,
    {
        let call = move || {
            let checked = check();
            async { checked.await.map(drop).map_err(|error| format!("{:#}", ErrorChain(&*error.into_error()))) }.boxed()
        };
        Self(Arc::new(AssertUnwindSafe(Box::new(call))))
    }

    pub(crate) fn call(&self) -> CheckFuture {
        (self.0.0)()
    }
}

impl PartialEq for SinkCheck {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl fmt::Debug for SinkCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SinkCheck").finish_non_exhaustive()
    }
}
