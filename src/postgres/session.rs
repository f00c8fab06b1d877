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

enum State {
    Plain(Client),
    Transactional(ClientWithTransaction),
    /// Its first `BEGIN` has failed or was abandoned.
    Lost,
}

/// See the module.
pub(super) struct Session(State);

impl Session {
    pub(super) fn new(client: Client) -> Self {
        Self(State::Plain(client))
    }

    pub(super) fn client(&self) -> Option<&Client> {
        match &self.0 {
            State::Plain(client) => Some(client),
            State::Transactional(kept) => Some(kept.borrow_dependent().client()),
            State::Lost => None,
        }
    }

    /// None before [`make_transactional`](Self::make_transactional) has succeeded.
    pub(super) fn transaction(&self) -> Option<&Transaction<'_>> {
        if let State::Transactional(kept) = &self.0 { Some(kept.borrow_dependent()) } else { None }
    }

    /// Makes the `Transaction`, unless it exists. True if that has begun a transaction on the server.
    pub(super) fn make_transactional(&mut self) -> BoxFuture<'_, Result<bool, Error>> {
        Box::pin(async {
            match mem::replace(&mut self.0, State::Lost) {
                State::Plain(client) => {
                    let kept = ClientWithTransaction::try_new(MutBorrow::new(client), async |own| {
                        own.borrow_mut().transaction().await
                    });
                    self.0 = State::Transactional(kept.await?);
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
