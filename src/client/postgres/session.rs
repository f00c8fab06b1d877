//! A client, together with the `Transaction` that is passed to a sink's function.
//!
//! **A connection keeps one `Transaction` value for its whole life.** `tokio-postgres` creates that type only after the
//! response to `BEGIN`, and allows no other statement in the meantime. Once the value exists, `BEGIN` and `COMMIT` can
//! be sent as plain statements, and each can share a round trip with another statement.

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
    /// The first `BEGIN` failed or was abandoned, which dropped the client.
    Lost,
}

/// A connection's client and, after its first use by a sink, its long-lived `Transaction`.
pub(super) struct Session(SessionState);

impl Session {
    pub(super) fn new(client: Client) -> Self {
        Self(SessionState::Plain(client))
    }

    /// Returns the client, or `None` if it was lost in a failed or abandoned first `BEGIN`.
    pub(super) fn client(&self) -> Option<&Client> {
        match &self.0 {
            SessionState::Plain(client) => Some(client),
            SessionState::Transactional(cell) => Some(cell.borrow_dependent().client()),
            SessionState::Lost => None,
        }
    }

    /// Returns the `Transaction`, or `None` until [`make_transactional`](Self::make_transactional) has succeeded.
    pub(super) fn transaction(&self) -> Option<&Transaction<'_>> {
        if let SessionState::Transactional(cell) = &self.0 { Some(cell.borrow_dependent()) } else { None }
    }

    /// Creates the `Transaction` if it does not exist yet. Returns `true` if this call created it, and so has sent
    /// `BEGIN` to the server.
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
