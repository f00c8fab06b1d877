//! A call from a future to the worker. Its response waits until the changes of the call are on the disk.

use tokio::sync::oneshot;

use super::table_transaction::{OperationError, TableTransaction};
use crate::error::service::StoreError;

/// One call, with any type of response.
pub(super) trait Call: Send {
    /// Whether the caller dropped its future.
    fn is_abandoned(&self) -> bool;

    /// Runs the call and keeps its response. An error is a failure of the file and ends the transaction.
    fn run(&mut self, rows: &mut TableTransaction<'_>) -> Result<(), redb::StorageError>;

    /// Responds to the caller, once the outcome of the transaction is known.
    fn respond(self: Box<Self>, outcome: Result<(), StoreError>);
}

/// Where the caller waits for the response.
pub(super) type ResponseReceiver<T> = oneshot::Receiver<Result<T, StoreError>>;

/// Makes a call of a step, and the receiver of its response.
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
