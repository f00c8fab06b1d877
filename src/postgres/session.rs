//! A client, and the `Transaction` that the function of a sink gets.
//!
//! **A connection keeps one `Transaction` for its whole life.** `tokio-postgres` makes that type only after the
//! response to `BEGIN`, and admits no other statement meanwhile. With the one that is kept, `BEGIN` and `COMMIT` are
//! plain statements, and each can share a round trip with another.

use std::mem;

use futures::future::BoxFuture;
use self_cell::{MutBorrow, self_cell};
use tokio_postgres::{Client, Error, Transaction};

self_cell!(
    struct ClientWithTransaction {
        owner: MutBorrow<Client>,
        #[covariant, async_builder]
        dependent: Transaction,
    }
);

enum SessionState {
    Plain(Client),
    Transactional(ClientWithTransaction),
    /// Its first `BEGIN` has failed or was abandoned.
    Lost,
}

/// See the module.
pub(super) struct Session(SessionState);

impl Session {
    pub(super) fn new(client: Client) -> Self {
        Self(SessionState::Plain(client))
    }

    pub(super) fn client(&self) -> Option<&Client> {
        match &self.0 {
            SessionState::Plain(client) => Some(client),
            SessionState::Transactional(cell) => Some(cell.borrow_dependent().client()),
            SessionState::Lost => None,
        }
    }

    /// None before [`make_transactional`](Self::make_transactional) has succeeded.
    pub(super) fn transaction(&self) -> Option<&Transaction<'_>> {
        if let SessionState::Transactional(cell) = &self.0 { Some(cell.borrow_dependent()) } else { None }
    }

    /// Makes the `Transaction`, unless it exists. True if that has begun a transaction on the server.
    pub(super) fn make_transactional(&mut self) -> BoxFuture<'_, Result<bool, Error>> {
        Box::pin(async {
            match mem::replace(&mut self.0, SessionState::Lost) {
                SessionState::Plain(client) => {
                    let cell = ClientWithTransaction::try_new(MutBorrow::new(client), async |owner| {
                        owner.borrow_mut().transaction().await
                    });
                    self.0 = SessionState::Transactional(cell.await?);
                    Ok(true)
                }
                other => {
                    self.0 = other;
                    Ok(false)
                }
            }
        })
    }
}
