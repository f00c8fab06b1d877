//! A user-provided function that stores dead letters (A7).

use std::{fmt, panic::AssertUnwindSafe, sync::Arc};

use futures::{FutureExt, TryFutureExt, future::BoxFuture};

use crate::{error::function::BoxedCause, types::dead_letter::DeadLetter};

type DeadLetterFuture = BoxFuture<'static, Result<(), BoxedCause>>;
type WriteFn = dyn Fn(DeadLetter) -> DeadLetterFuture + Send + Sync;

/// The type-erased function that was passed to `dead_letter_with`. Two values are equal if they share the same
/// function.
#[derive(Clone)]
pub(crate) struct DeadLetterFunction(Arc<AssertUnwindSafe<Box<WriteFn>>>);

impl DeadLetterFunction {
    /// Wraps the user's `dead_letter_with` function, boxing its future and its error so that the settings can store it.
    pub(crate) fn new<Fut, E>(write: impl Fn(DeadLetter) -> Fut + Send + Sync + 'static) -> Self
    where
        Fut: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<BoxedCause> + 'static,
    {
        Self(Arc::new(AssertUnwindSafe(Box::new(move |letter| write(letter).map_err(Into::into).boxed()))))
    }

    pub(crate) fn call(&self, letter: DeadLetter) -> DeadLetterFuture {
        (self.0.0)(letter)
    }
}

impl PartialEq for DeadLetterFunction {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl fmt::Debug for DeadLetterFunction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DeadLetterFunction").finish_non_exhaustive()
    }
}
