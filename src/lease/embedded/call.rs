//! A store call that is queued for the worker thread. Its response is held back until its transaction has finished.

use tokio::sync::oneshot;

use super::table_transaction::{OperationError, TableTransaction};
use crate::error::service::StoreError;

/// A queued call, with its response type erased.
pub(super) trait Call: Send {
    /// Returns whether the caller has dropped its future.
    fn is_abandoned(&self) -> bool;

    /// Runs the call in the transaction `rows`, and keeps the result for [`respond`](Self::respond). An `Err` is a
    /// storage failure, which ends the whole transaction.
    fn run(&mut self, rows: &mut TableTransaction<'_>) -> Result<(), redb::StorageError>;

    /// Sends the result to the caller. `outcome` is the outcome of the transaction: if it is an error, the caller gets
    /// that error instead.
    fn respond(self: Box<Self>, outcome: Result<(), StoreError>);
}

/// The channel on which the caller waits for the response.
pub(super) type ResponseReceiver<T> = oneshot::Receiver<Result<T, StoreError>>;

/// Wraps `operation` in a [`Call`] for the queue of the lease file's worker thread, and returns the call and the
/// receiver for its response.
pub(super) fn new_call<T, S>(operation: S) -> (Box<dyn Call>, ResponseReceiver<T>)
where
    T: Send + 'static,
    S: FnOnce(&mut TableTransaction<'_>) -> Result<T, OperationError> + Send + 'static,
{
    let (response_sender, response) = oneshot::channel();
    (Box::new(QueuedCall { state: CallState::Queued(operation), response_sender }), response)
}

struct QueuedCall<T, S> {
    state: CallState<T, S>,
    response_sender: oneshot::Sender<Result<T, StoreError>>,
}

enum CallState<T, S> {
    Queued(S),
    Running,
    Done(Result<T, StoreError>),
}

impl<T, S> Call for QueuedCall<T, S>
where
    T: Send,
    S: FnOnce(&mut TableTransaction<'_>) -> Result<T, OperationError> + Send,
{
    fn is_abandoned(&self) -> bool {
        self.response_sender.is_closed()
    }

    /// Runs the queued operation in the transaction `rows`, and keeps its result until the transaction has finished. An
    /// error of one row becomes the call's result. Only a storage failure is returned, and fails the whole transaction.
    fn run(&mut self, rows: &mut TableTransaction<'_>) -> Result<(), redb::StorageError> {
        if let CallState::Queued(operation) = std::mem::replace(&mut self.state, CallState::Running) {
            self.state = CallState::Done(match operation(rows) {
                Ok(response) => Ok(response),
                Err(OperationError::Row(error)) => Err(error),
                Err(OperationError::File(error)) => return Err(error),
            });
        }
        Ok(())
    }

    /// Sends the operation's result to the waiting caller, or the error in `outcome` if the shared transaction has
    /// failed.
    fn respond(self: Box<Self>, outcome: Result<(), StoreError>) {
        let response = match (outcome, self.state) {
            (Ok(()), CallState::Done(response)) => response,
            (Err(error), _) => Err(error),
            (Ok(()), _) => Err(StoreError::new("the call did not run")),
        };
        // The caller may have dropped its future.
        let _ = self.response_sender.send(response);
    }
}
