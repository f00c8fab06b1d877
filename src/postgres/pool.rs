//! The connections, and what becomes of one whose work fails or is abandoned.

use std::time::Duration;

use deadpool::managed::{self, Object, PoolError};
use tokio::{
    runtime::Handle,
    time::{sleep, timeout},
};
use tokio_postgres::{Client, Error, Transaction};

use super::{
    connector::{Connector, Login},
    failure::Failure,
    session::Session,
};
use crate::{error::KinesisError, util::queued::in_queue};

const LARGEST_SIZE: usize = 1_000;

/// How long a connection keeps its place in the pool while its statement is cancelled.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a statement may end by itself, and how long its connection stays open after a cancellation. PgBouncer 1.18
/// crashes if a client disconnects while its cancellation is being forwarded.
const CANCEL_MARGIN: Duration = Duration::from_millis(100);

/// Clones share the connections.
#[derive(Clone)]
pub(crate) struct Pool(managed::Pool<Connector>);

impl Pool {
    pub(super) fn new(login: Login, size: usize) -> Self {
        let builder = managed::Pool::builder(Connector::new(login)).max_size(size);
        Self(builder.build().expect("only a pool with timeouts can fail to build"))
    }

    pub(crate) fn max_size(&self) -> usize {
        self.0.status().max_size
    }

    /// A new pool that logs in differently.
    pub(crate) fn with_login(&self, change: impl FnOnce(Login) -> Login) -> Self {
        Self::new(change(self.0.manager().login.clone()), self.max_size())
    }

    pub(crate) fn with_size(&self, size: usize) -> Result<Self, KinesisError> {
        if !(1..=LARGEST_SIZE).contains(&size) {
            return Err(KinesisError::invalid(
                "max_connections",
                format!("expected 1 to {LARGEST_SIZE}; given: {size}"),
            ));
        }
        Ok(Self::new(self.0.manager().login.clone(), size))
    }

    /// Waits for a connection, without a limit.
    pub(crate) async fn acquire(&self) -> Result<Busy, Failure> {
        let status = self.0.status();
        // A caller whose connection is still being opened counts as waiting, and has a place.
        let is_full = status.size - status.available + status.waiting >= status.max_size;
        match if is_full { in_queue(self.0.get()).await } else { self.0.get().await } {
            Ok(connection) => Ok(Busy { pool: self.clone(), connection: Some(connection) }),
            Err(PoolError::Backend(failure)) => Err(failure),
            Err(_) => Err(Failure::Pool("the pool is closed".into())),
        }
    }

    /// Closes the idle connections. After a failover they lead to a host that is gone or read-only, and each would cost
    /// another call.
    fn close_idle(&self) {
        drop(self.0.retain(|_, _| false));
    }
}

/// A connection with work under way. Dropping it abandons that work.
pub(crate) struct Busy {
    pool: Pool,
    /// None once the work has ended.
    connection: Option<Object<Connector>>,
}

impl Busy {
    fn session(&mut self) -> &mut Session {
        &mut self.connection.as_mut().expect("only `end` and the drop take the connection").session
    }

    pub(super) fn client(&mut self) -> &Client {
        self.session().client().expect("the pool gives out no connection that is lost")
    }

    /// The `Transaction` of the connection, and whether one has begun on the server. If not, send `BEGIN`.
    pub(crate) async fn transaction(&mut self) -> Result<(&Transaction<'_>, bool), Error> {
        let has_begun = self.session().make_transactional().await?;
        Ok((self.session().transaction().expect("the session was just made transactional"), has_begun))
    }

    /// The work has ended. Only a connection that is known to be sound goes back into the pool.
    pub(crate) fn end(mut self, is_sound: bool) {
        if let Some(failed) = self.connection.take().filter(|_| !is_sound) {
            drop(Object::take(failed));
            self.pool.close_idle();
        }
    }
}

/// A server that waits for a lock does not notice a closed connection, so without a cancellation each retry would leave
/// one more of its processes waiting.
impl Drop for Busy {
    fn drop(&mut self) {
        let Some(connection) = self.connection.take() else { return };
        self.pool.close_idle();
        let cancel = connection.cancel();
        let connection = Doomed(Some(connection));
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn(timeout(CANCEL_TIMEOUT, async move {
                // The statement has ended when the connection responds.
                let client = connection.client()?;
                if timeout(CANCEL_MARGIN, client.check_connection()).await.is_err() {
                    cancel.await.ok()?;
                    _ = client.check_connection().await;
                    sleep(CANCEL_MARGIN).await;
                }
                Some(())
            }));
        }
    }
}

/// A connection that is closed when it is dropped, also if its task never ran.
struct Doomed(Option<Object<Connector>>);

impl Doomed {
    fn client(&self) -> Option<&Client> {
        self.0.as_ref()?.session.client()
    }
}

impl Drop for Doomed {
    fn drop(&mut self) {
        drop(self.0.take().map(Object::take));
    }
}
