//! The connection pool, and the cleanup of connections whose work fails or is abandoned.
//!
//! **A commit is never cancelled.** If the commit is waiting for a synchronous standby, a cancellation ends only that
//! wait, and other sessions then see rows that no standby has.
//!
//! **After a failure, no work starts while a commit from this pool is waiting for a standby.** Each abandoned commit
//! occupies a server process, so retries for many shards would use up all the server's connections.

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

/// How long a connection keeps its permit while its statement is being cancelled.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(1);

/// How long an abandoned statement may take to finish before it is cancelled, and how long its connection stays open
/// after the cancellation. PgBouncer 1.18 crashes if a client disconnects while its cancellation is being forwarded.
const CANCEL_MARGIN: Duration = Duration::from_millis(100);

/// Returns a row if a commit with the statement text `$1` started over a second ago and is waiting for a standby.
const WAITING_COMMITS_QUERY: &str = "SELECT FROM pg_catalog.pg_stat_activity WHERE wait_event = 'SyncRep' AND query = \
                               $1 AND query_start < now() - interval '1 s' LIMIT 1";

/// A pool of PostgreSQL connections. Clones share the connections.
#[derive(Clone)]
pub(crate) struct Pool(Arc<PoolState>);

struct PoolState {
    connections: managed::Pool<Connector>,
    limiter: ConnectionLimiter,
    /// `COMMIT` with a unique SQL comment, which identifies this pool's commits in `pg_stat_activity`.
    commit_statement: Arc<str>,
    /// Whether work has failed or was abandoned, possibly because a standby is missing.
    needs_standby_check: AtomicBool,
}

impl Pool {
    /// Creates an empty pool of up to `size` PostgreSQL connections. Its `COMMIT` statement has a unique SQL comment,
    /// so that the pool can find its own commits in `pg_stat_activity`.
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

    /// Returns a new, empty pool of the same size, whose login configuration is modified by `change`.
    pub(crate) fn with_login(&self, change: impl FnOnce(LoginConfig) -> LoginConfig) -> Self {
        Self::new(change(self.0.connections.manager().login.clone()), self.max_size())
    }

    /// Returns a new, empty pool with the same login configuration and up to `size` connections. Fails if `size` is out
    /// of range.
    pub(crate) fn with_size(&self, size: usize) -> Result<Self, KinesisError> {
        if !(1..=MAX_POOL_SIZE).contains(&size) {
            return Err(KinesisError::invalid(
                "max_connections",
                format!("expected 1 to {MAX_POOL_SIZE}; given: {size}"),
            ));
        }
        Ok(Self::new(self.0.connections.manager().login.clone(), size))
    }

    /// Waits for a connection, without a timeout.
    ///
    /// After earlier work has failed, this first checks whether a commit from this pool is still waiting for a
    /// synchronous standby, and fails with `NoStandby` if so.
    pub(crate) async fn acquire(&self) -> Result<ConnectionGuard, PostgresFailure> {
        let mut guard = self.connect().await?;
        if self.0.needs_standby_check.load(Relaxed) {
            // If the query fails, as on a server that hides its sessions, assume that no commit is waiting.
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

    /// Waits for a permit, and takes an idle connection or opens a new connection.
    ///
    /// If the server has too many connections, this suspends the permit and waits for another. It returns that error
    /// only for the last active permit.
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

    /// Records that work has failed or was abandoned, and closes the idle connections. After a failover, they point to
    /// a host that is gone or read-only, and each would make another call fail.
    fn on_work_failed(&self) {
        self.0.needs_standby_check.store(true, Relaxed);
        drop(self.0.connections.retain(|_, _| false));
    }
}

/// A pooled connection with work in flight. Dropping the guard without calling `release` abandons that work.
pub(crate) struct ConnectionGuard {
    pool: Pool,
    /// The connection and its permit, or `None` once the work has ended.
    connection: Option<(Object<Connector>, ConnectionPermit)>,
    is_committing: bool,
}

impl ConnectionGuard {
    fn session(&mut self) -> &mut Session {
        &mut self.connection.as_mut().expect("only `release` and the drop take the connection").0.session
    }

    pub(super) fn client(&mut self) -> &Client {
        self.session().client().expect("the pool gives out no connection that is lost")
    }

    /// Returns the connection's `Transaction`, and whether this call has started a transaction on the server. If it has
    /// not, the caller must send `BEGIN` to start a transaction.
    pub(crate) async fn transaction(&mut self) -> Result<(&Transaction<'_>, bool), Error> {
        let has_begun = self.session().make_transactional().await?;
        Ok((self.session().transaction().expect("the session was just made transactional"), has_begun))
    }

    /// Marks the connection as committing, so that dropping the guard does not cancel its statement. Returns the
    /// `COMMIT` statement, which the caller must send next.
    pub(crate) fn begin_commit(&mut self) -> Arc<str> {
        self.is_committing = true;
        Arc::clone(&self.pool.0.commit_statement)
    }

    /// Ends the work. If `is_reusable`, the connection returns to the pool. Otherwise it is closed, along with the
    /// pool's idle connections.
    pub(crate) fn release(mut self, is_reusable: bool) {
        if let Some((failed, _permit)) = self.connection.take().filter(|_| !is_reusable) {
            drop(Object::take(failed));
            self.pool.on_work_failed();
        }
    }
}

/// Closes the connection. Unless a commit has started, a background task first cancels any running statement.
///
/// A server process that is waiting for a lock does not notice a closed connection. Without the cancellation, each
/// retry would leave one more process waiting.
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
                // The connection responds to the check only once the statement has ended.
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

/// Closes a connection on drop instead of returning it to the pool, even if the cancellation task never ran.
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
