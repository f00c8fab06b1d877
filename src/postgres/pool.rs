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
    connection_limiter::{ConnectionLimiter, ConnectionPermit},
    connector::{Connector, LoginConfig},
    failure::PostgresFailure,
    session::Session,
};
use crate::error::KinesisError;

const MAX_POOL_SIZE: usize = 1_000;

/// How long a connection keeps its place in the pool while its statement is cancelled.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a statement may end by itself, and how long its connection stays open after a cancellation. PgBouncer 1.18
/// crashes if a client disconnects while its cancellation is being forwarded.
const CANCEL_MARGIN: Duration = Duration::from_millis(100);

/// Has a row if a commit with this text has waited for a standby for a second.
const WAITING_COMMITS_QUERY: &str = "SELECT FROM pg_catalog.pg_stat_activity WHERE wait_event = 'SyncRep' AND query = $1 \
                               AND query_start < now() - interval '1 s' LIMIT 1";

/// Clones share the connections.
#[derive(Clone)]
pub(crate) struct Pool(Arc<PoolState>);

struct PoolState {
    connections: managed::Pool<Connector>,
    limiter: ConnectionLimiter,
    /// `COMMIT`, with a comment that tells the commits of this pool from all others.
    commit_statement: Arc<str>,
    /// Work has failed or was abandoned, perhaps for a missing standby.
    needs_standby_check: AtomicBool,
}

impl Pool {
    pub(super) fn new(login: LoginConfig, size: usize) -> Self {
        let builder = managed::Pool::builder(Connector::new(login)).max_size(size);
        let connections = builder.build().expect("only a pool with timeouts can fail to build");
        let commit_statement = format!("COMMIT /* {} */", Uuid::new_v4().simple()).into();
        Self(Arc::new(PoolState {
            connections,
            commit_statement,
            limiter: ConnectionLimiter::new(size),
            needs_standby_check: false.into(),
        }))
    }

    pub(crate) fn max_size(&self) -> usize {
        self.0.connections.status().max_size
    }

    pub(super) fn endpoint(&self) -> String {
        self.0.connections.manager().login.endpoint()
    }

    /// A new pool that logs in differently.
    pub(crate) fn with_login(&self, change: impl FnOnce(LoginConfig) -> LoginConfig) -> Self {
        Self::new(change(self.0.connections.manager().login.clone()), self.max_size())
    }

    pub(crate) fn with_size(&self, size: usize) -> Result<Self, KinesisError> {
        if !(1..=MAX_POOL_SIZE).contains(&size) {
            return Err(KinesisError::invalid(
                "max_connections",
                format!("expected 1 to {MAX_POOL_SIZE}; given: {size}"),
            ));
        }
        Ok(Self::new(self.0.connections.manager().login.clone(), size))
    }

    /// Waits for a connection, without a limit.
    pub(crate) async fn acquire(&self) -> Result<ConnectionGuard, PostgresFailure> {
        let mut guard = self.connect().await?;
        if self.0.needs_standby_check.load(Relaxed) {
            // A server that does not show its sessions shows no standby.
            let waiting =
                guard.client().query_typed(WAITING_COMMITS_QUERY, &[(&&*self.0.commit_statement, Type::TEXT)]).await;
            if waiting.is_ok_and(|waiting| !waiting.is_empty()) {
                guard.release(true);
                return Err(PostgresFailure::NoStandby);
            }
            self.0.needs_standby_check.store(false, Relaxed);
        }
        Ok(guard)
    }

    async fn connect(&self) -> Result<ConnectionGuard, PostgresFailure> {
        loop {
            let permit = self.0.limiter.acquire().await;
            match self.0.connections.get().await {
                Ok(connection) => {
                    return Ok(ConnectionGuard {
                        pool: self.clone(),
                        connection: Some((connection, permit)),
                        is_committing: false,
                    });
                }
                Err(PoolError::Backend(failure)) => {
                    if !(failure.is_too_many_connections() && self.0.limiter.suspend(permit)) {
                        return Err(failure);
                    }
                }
                Err(_) => return Err(PostgresFailure::Pool("the pool is closed".into())),
            }
        }
    }

    /// Notes that work has failed or was abandoned, and closes the idle connections. After a failover they lead to a
    /// host that is gone or read-only, and each would cost another call.
    fn on_work_failed(&self) {
        self.0.needs_standby_check.store(true, Relaxed);
        drop(self.0.connections.retain(|_, _| false));
    }
}

/// A connection with work under way. Dropping it abandons that work.
pub(crate) struct ConnectionGuard {
    pool: Pool,
    /// None once the work has ended.
    connection: Option<(Object<Connector>, ConnectionPermit)>,
    is_committing: bool,
}

impl ConnectionGuard {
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
        Arc::clone(&self.pool.0.commit_statement)
    }

    /// The work has ended. Only a connection that is known to be sound goes back into the pool.
    pub(crate) fn release(mut self, is_reusable: bool) {
        if let Some((failed, _permit)) = self.connection.take().filter(|_| !is_reusable) {
            drop(Object::take(failed));
            self.pool.on_work_failed();
        }
    }
}

/// A server that waits for a lock does not notice a closed connection, so without a cancellation each retry would leave
/// one more of its processes waiting.
impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        let Some((connection, permit)) = self.connection.take() else { return };
        self.pool.on_work_failed();
        let cancel = connection.cancel();
        let connection = CloseConnectionOnDrop { connection: Some(connection), _permit: permit };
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
struct CloseConnectionOnDrop {
    connection: Option<Object<Connector>>,
    _permit: ConnectionPermit,
}

impl CloseConnectionOnDrop {
    fn client(&self) -> Option<&Client> {
        self.connection.as_ref()?.session.client()
    }
}

impl Drop for CloseConnectionOnDrop {
    fn drop(&mut self) {
        drop(self.connection.take().map(Object::take));
    }
}
