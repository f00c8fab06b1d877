//! The error types that the user's functions may return.

use std::error::Error;

pub(crate) type BoxedCause = Box<dyn Error + Send + Sync>;

/// An error type that a user function may return. `Kind` is inferred, and only distinguishes the two implementations,
/// which would otherwise conflict.
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be the error of this function",
    note = "return a `std::error::Error + Send + Sync`, an `anyhow::Error`, a `Box<dyn Error>` or a `String`"
)]
pub trait FunctionError<Kind> {
    /// Converts the error into a trait object, keeping its source chain.
    fn into_error(self) -> Box<dyn Error>;
}

impl<X: Into<BoxedCause>> FunctionError<BoxedCause> for X {
    fn into_error(self) -> Box<dyn Error> {
        self.into()
    }
}

impl FunctionError<()> for Box<dyn Error> {
    fn into_error(self) -> Self {
        self
    }
}
