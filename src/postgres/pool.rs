//! The connections, and what becomes of one whose work fails or is abandoned.
//!
//! **A commit is never cancelled.** If it waits for a synchronous standby, a cancellation ends only that wait, and
//! others then see rows that no standby has.
//!
//! **After a failure, no work begins while a commit of this pool waits for a standby.** Each abandoned commit keeps a
//! process of the server, and retries for many shards would take all its connections.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use deadpool::managed::{self, Object, PoolError};
use tokio::{
    runtime::Handle,
    time::{sleep, timeout},
};
use tokio_postgres::{Client, Error, Transaction, types::Type};
use uuid::Uuid;

use super::{
    connector::{Connector, Login},
    failure::Failure,
    places::{Place, Places},
    session::Session,
};
use crate::error::KinesisError;

const LARGEST_SIZE: usize = 1_000;

/// How long a connection keeps its place in the pool while its statement is cancelled.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a statement may end by itself, and how long its connection stays open after a cancellation. PgBouncer 1.18
/// crashes if a client disconnects while its cancellation is being forwarded.
const CANCEL_MARGIN: Duration = Duration::from_millis(100);

/// Has a row if a commit with this text has waited for a standby for a second.
const WAITING_COMMITS: &str = "SELECT FROM pg_catalog.pg_stat_activity WHERE wait_event = 'SyncRep' AND query = $1 \
                               AND query_start < now() - interval '1 s' LIMIT 1";

/// Clones share the connections.
#[derive(Clone)]
pub(crate) struct Pool(Arc<PoolState>);

struct PoolState {
    connections: managed::Pool<Connector>,
    places: Places,
    /// `COMMIT`, with a comment that tells the commits of this pool from all others.
    commit: Arc<str>,
    /// Work has failed or was abandoned, perhaps for a missing standby.
    is_in_doubt: AtomicBool,
}

impl Pool {
    pub(super) fn new(login: Login, size: usize) -> Self {
        let builder = managed::Pool::builder(Connector::new(login)).max_size(size);
        let connections = builder.build().expect("only a pool with timeouts can fail to build");
        let commit = format!("COMMIT /* {} */", Uuid::new_v4().simple()).into();
        Self(Arc::new(PoolState { connections, commit, places: Places::new(size), is_in_doubt: false.into() }))
    }

    pub(crate) fn max_size(&self) -> usize {
        self.0.connections.status().max_size
    }

    pub(super) fn endpoint(&self) -> String {
        self.0.connections.manager().login.endpoint()
    }

    /// A new pool that logs in differently.
    pub(crate) fn with_login(&self, change: impl FnOnce(Login) -> Login) -> Self {
        Self::new(change(self.0.connections.manager().login.clone()), self.max_size())
    }

    pub(crate) fn with_size(&self, size: usize) -> Result<Self, KinesisError> {
        if !(1..=LARGEST_SIZE).contains(&size) {
            return Err(KinesisError::invalid(
                "max_connections",
                format!("expected 1 to {LARGEST_SIZE}; given: {size}"),
            ));
        }
        Ok(Self::new(self.0.connections.manager().login.clone(), size))
    }

    /// Waits for a connection, without a limit.
    pub(crate) async fn acquire(&self) -> Result<Busy, Failure> {
        let mut busy = self.connect().await?;
        if self.0.is_in_doubt.load(Relaxed) {
            // A server that does not show its sessions shows no standby.
            let waiting = busy.client().query_typed(WAITING_COMMITS, &[(&&*self.0.commit, Type::TEXT)]).await;
            if waiting.is_ok_and(|waiting| !waiting.is_empty()) {
                busy.end(true);
                return Err(Failure::NoStandby);
            }
            self.0.is_in_doubt.store(false, Relaxed);
        }
        Ok(busy)
    }

    async fn connect(&self) -> Result<Busy, Failure> {
        loop {
            let place = self.0.places.take().await;
            match self.0.connections.get().await {
                Ok(connection) => {
                    return Ok(Busy {
                        pool: self.clone(),
                        connection: Some((connection, place)),
                        is_committing: false,
                    });
                }
                Err(PoolError::Backend(failure)) => {
                    if !(failure.is_one_too_many() && self.0.places.close(place)) {
                        return Err(failure);
                    }
                }
                Err(_) => return Err(Failure::Pool("the pool is closed".into())),
            }
        }
    }

    /// Notes that work has failed or was abandoned, and closes the idle connections. After a failover they lead to a
    /// host that is gone or read-only, and each would cost another call.
    fn doubt(&self) {
        self.0.is_in_doubt.store(true, Relaxed);
        drop(self.0.connections.retain(|_, _| false));
    }
}

/// A connection with work under way. Dropping it abandons that work.
pub(crate) struct Busy {
    pool: Pool,
    /// None once the work has ended.
    connection: Option<(Object<Connector>, Place)>,
    is_committing: bool,
}

impl Busy {
    fn session(&mut self) -> &mut Session {
        &mut self.connection.as_mut().expect("only `end` and the drop take the connection").0.session
    }

    pub(super) fn client(&mut self) -> &Client {
        self.session().client().expect("the pool gives out no connection that is lost")
    }

    /// The `Transaction` of the connection, and whether one has begun on the server. If not, send `BEGIN`.
    pub(crate) async fn transaction(&mut self) -> Result<(&Transaction<'_>, bool), Error> {
        let has_begun = self.session().make_transactional().await?;
        Ok((self.session().transaction().expect("the session was just made transactional"), has_begun))
    }

    /// Notes that a `COMMIT` is sent next, so that the work is no longer cancelled. Returns the statement to send.
    pub(crate) fn begin_commit(&mut self) -> Arc<str> {
        self.is_committing = true;
        Arc::clone(&self.pool.0.commit)
    }

    /// The work has ended. Only a connection that is known to be sound goes back into the pool.
    pub(crate) fn end(mut self, is_sound: bool) {
        if let Some((failed, _place)) = self.connection.take().filter(|_| !is_sound) {
            drop(Object::take(failed));
            self.pool.doubt();
        }
    }
}

/// A server that waits for a lock does not notice a closed connection, so without a cancellation each retry would leave
/// one more of its processes waiting.
impl Drop for Busy {
    fn drop(&mut self) {
        let Some((connection, place)) = self.connection.take() else { return };
        self.pool.doubt();
        let cancel = connection.cancel();
        let connection = Doomed { connection: Some(connection), _place: place };
        if self.is_committing {
            return;
        }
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
struct Doomed {
    connection: Option<Object<Connector>>,
    _place: Place,
}

impl Doomed {
    fn client(&self) -> Option<&Client> {
        self.connection.as_ref()?.session.client()
    }
}

impl Drop for Doomed {
    fn drop(&mut self) {
        drop(self.connection.take().map(Object::take));
    }
}
