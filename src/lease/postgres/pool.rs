//! The connections, and one round trip on one of them.

use std::{sync::Arc, time::Duration};

use deadpool_postgres::{Manager, Object, PoolError};
use futures::future::BoxFuture;
use tokio::{runtime::Handle, time::timeout};
use tokio_postgres::{
    CancelToken, Config, Error, NoTls, Row, Socket,
    config::Host,
    error::SqlState,
    tls::{MakeTlsConnect, TlsConnect},
    types::{ToSql, Type},
};

use super::failure::Failure;
use crate::error::KinesisError;

const DEFAULT_SIZE: usize = 4;
const LARGEST_SIZE: usize = 1_000;

/// Less than the default renewal interval, after which the library abandons a call: the next host gets its turn.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The limit of a statement, with the wait for its connection.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a connection keeps its place in the pool while its statement is cancelled.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(1);

/// How often a statement is tried that conflicts with another one. That needs a default isolation level above
/// `READ COMMITTED`.
const TRIES: u32 = 10;

/// A value and its type. With types, a statement needs no preparation.
pub(super) type Parameter<'a> = (&'a (dyn ToSql + Sync), Type);

/// A TLS connector without its type.
trait Connector: Send + Sync {
    fn manager(&self, config: Config) -> Manager;
    fn cancel(&self, token: CancelToken) -> BoxFuture<'static, Result<(), Error>>;
}

impl<T> Connector for T
where
    T: MakeTlsConnect<Socket> + Clone + Send + Sync + 'static,
    T::Stream: Send + Sync,
    T::TlsConnect: Send + Sync,
    <T::TlsConnect as TlsConnect<Socket>>::Future: Send,
{
    fn manager(&self, config: Config) -> Manager {
        Manager::new(config, self.clone())
    }

    fn cancel(&self, token: CancelToken) -> BoxFuture<'static, Result<(), Error>> {
        let tls = self.clone();
        Box::pin(async move { token.cancel_query(tls).await })
    }
}

/// Clones share the connections.
#[derive(Clone)]
pub(super) struct Pool {
    config: Arc<Config>,
    connector: Arc<dyn Connector>,
    connections: deadpool_postgres::Pool,
}

impl Pool {
    pub(super) fn new(mut config: Config) -> Result<Self, KinesisError> {
        let invalid = |problem| Err(KinesisError::invalid("PostgreSQL connection", problem));
        if config.get_hosts().is_empty() && config.get_hostaddrs().is_empty() {
            return invalid("it names no host");
        }
        if config.get_hosts().iter().any(|host| matches!(host, Host::Tcp(name) if name.contains('@'))) {
            return invalid("its host contains `@`: in a user name or a password, write that as `%40`");
        }
        if config.get_connect_timeout().is_none() {
            config.connect_timeout(CONNECT_TIMEOUT);
        }
        Ok(Self::of(Arc::new(config), Arc::new(NoTls), DEFAULT_SIZE))
    }

    fn of(config: Arc<Config>, connector: Arc<dyn Connector>, size: usize) -> Self {
        let builder = deadpool_postgres::Pool::builder(connector.manager(Config::clone(&config))).max_size(size);
        let connections = builder.build().expect("only a pool with timeouts can fail to build");
        Self { config, connector, connections }
    }

    pub(super) fn with_tls<T>(self, connector: T) -> Self
    where
        T: MakeTlsConnect<Socket> + Clone + Send + Sync + 'static,
        T::Stream: Send + Sync,
        T::TlsConnect: Send + Sync,
        <T::TlsConnect as TlsConnect<Socket>>::Future: Send,
    {
        Self::of(self.config, Arc::new(connector), self.connections.status().max_size)
    }

    pub(super) fn with_size(self, size: usize) -> Result<Self, KinesisError> {
        if !(1..=LARGEST_SIZE).contains(&size) {
            return Err(KinesisError::invalid(
                "max_connections",
                format!("expected 1 to {LARGEST_SIZE}; given: {size}"),
            ));
        }
        Ok(Self::of(self.config, self.connector, size))
    }

    /// Runs a statement as a separate transaction.
    pub(super) async fn query(&self, sql: &str, parameters: &[Parameter<'_>]) -> Result<Vec<Row>, Failure> {
        let query = async {
            let connection = self.connections.get().await.map_err(|error| match error {
                PoolError::Backend(error) => Failure::Connect(error),
                other => Failure::Pool(other),
            })?;
            Busy { pool: self, connection: Some(connection) }.query(sql, parameters).await.map_err(Failure::Statement)
        };
        timeout(STATEMENT_TIMEOUT, query).await.unwrap_or(Err(Failure::Timeout(STATEMENT_TIMEOUT)))
    }

    /// Closes the idle connections. After a failover they lead to a host that is gone or read-only, and each would cost
    /// another call.
    fn close_idle(&self) {
        drop(self.connections.retain(|_, _| false));
    }
}

/// A connection with a statement under way. Only one whose statement succeeded goes back into the pool.
struct Busy<'a> {
    pool: &'a Pool,
    /// None once the statement has ended.
    connection: Option<Object>,
}

impl Busy<'_> {
    async fn query(mut self, sql: &str, parameters: &[Parameter<'_>]) -> Result<Vec<Row>, Error> {
        let connection = self.connection.as_ref().expect("the statement has not begun");
        let mut rows = connection.query_typed(sql, parameters).await;
        for _ in 1..TRIES {
            if !rows.as_ref().is_err_and(|error| error.code() == Some(&SqlState::T_R_SERIALIZATION_FAILURE)) {
                break;
            }
            rows = connection.query_typed(sql, parameters).await;
        }
        if let Some(failed) = self.connection.take().filter(|_| rows.is_err()) {
            drop(Object::take(failed));
            self.pool.close_idle();
        }
        rows
    }
}

/// The statement was abandoned. A server that waits for a lock does not notice a closed connection, so without a
/// cancellation each retry would leave one more of its processes waiting.
impl Drop for Busy<'_> {
    fn drop(&mut self) {
        let Some(connection) = self.connection.take() else { return };
        self.pool.close_idle();
        let cancel = self.pool.connector.cancel(connection.cancel_token());
        let connection = Doomed(Some(connection));
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn(timeout(CANCEL_TIMEOUT, async move {
                // The statement has ended when the connection responds.
                cancel.await.ok()?;
                connection.get()?.check_connection().await.ok()
            }));
        }
    }
}

/// A connection that is closed when it is dropped, also if its task never ran.
struct Doomed(Option<Object>);

impl Doomed {
    fn get(&self) -> Option<&Object> {
        self.0.as_ref()
    }
}

impl Drop for Doomed {
    fn drop(&mut self) {
        drop(self.0.take().map(Object::take));
    }
}
