//! Runs a closure at the end of a scope.

/// Calls its closure when it is dropped, and so also if a future is cancelled or a panic unwinds.
pub(crate) struct OnDrop<F: FnMut()>(pub(crate) F);

impl<F: FnMut()> Drop for OnDrop<F> {
    #[inline]
    fn drop(&mut self) {
        self.0();
    }
}
