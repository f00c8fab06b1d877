//! Opens connections: host selection, password and TLS.
//!
//! **This module tries the hosts itself, one at a time.** `tokio-postgres` would wait forever for a host that accepts
//! the connection and then stalls, and would start with the first host every time.
//!
//! **A connection attempt outlives its caller.** Calls to a lease store are abandoned after a few seconds. The next
//! call continues the attempt, so a slow password function or a long list of hosts only delays the connection.

use std::{
    error::Error as StdError,
    hash::{BuildHasher, RandomState},
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use deadpool::managed::{Manager, Metrics, RecycleError, RecycleResult};
use futures::{FutureExt, future::BoxFuture};
use tokio::time::timeout;
use tokio_postgres::{
    CancelToken, Config, Error, NoTls, Socket,
    config::{Host, LoadBalanceHosts, SslMode, TargetSessionAttrs},
    tls::{MakeTlsConnect, TlsConnect},
};
use tokio_util::task::AbortOnDropHandle;

use super::{
    address::{self, Address},
    failure::{self, PostgresFailure},
    options::DEFAULT_PORT,
    session::Session,
    ssl_options::{self, SslOptions},
};
use crate::{
    error::KinesisError,
    util::{mutex::lock, pool_wait::timeout_with_pool_wait},
};

/// The default connect timeout per host. It is below the default renewal interval, so that a single call to a lease
/// store can get past an unreachable host.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The timeout of the password function, and the minimum login timeout if there is only one host.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);

/// A client, and the task that drives its socket.
pub(crate) struct OpenClient {
    pub(super) session: Session,
    token: CancelToken,
    transport: Arc<dyn Transport>,
    _task: AbortOnDropHandle<Result<(), Error>>,
}

impl OpenClient {
    /// Returns a future that sends the server a request to cancel the running statement.
    pub(super) fn cancel(&self) -> BoxFuture<'static, Result<(), Error>> {
        self.transport.cancel(self.token.clone())
    }
}

/// A type-erased TLS connector.
pub(crate) trait Transport: Send + Sync {
    fn connect(&self, config: Config) -> BoxFuture<'static, Result<OpenClient, Error>>;
    fn cancel(&self, token: CancelToken) -> BoxFuture<'static, Result<(), Error>>;
}

impl<T> Transport for T
where
    T: MakeTlsConnect<Socket> + Clone + Send + Sync + 'static,
    T::Stream: Send + Sync,
    T::TlsConnect: Send + Sync,
    <T::TlsConnect as TlsConnect<Socket>>::Future: Send,
{
    fn connect(&self, config: Config) -> BoxFuture<'static, Result<OpenClient, Error>> {
        let tls = self.clone();
        Box::pin(async move {
            let (client, socket) = config.connect(tls.clone()).await?;
            let (token, task) = (client.cancel_token(), AbortOnDropHandle::new(tokio::spawn(socket)));
            Ok(OpenClient { session: Session::new(client), token, transport: Arc::new(tls), _task: task })
        })
    }

    fn cancel(&self, token: CancelToken) -> BoxFuture<'static, Result<(), Error>> {
        let tls = self.clone();
        Box::pin(async move { token.cancel_query(tls).await })
    }
}

type PasswordProvider = dyn Fn() -> BoxFuture<'static, Result<Vec<u8>, Box<dyn StdError + Send + Sync>>> + Send + Sync;

/// The hosts, credentials and TLS settings with which connections are opened.
#[derive(Clone)]
pub(crate) struct LoginConfig {
    /// One configuration for each host.
    hosts: Arc<[Config]>,
    /// The index of the host that accepted the last connection, which is tried first.
    preferred_host: Arc<AtomicUsize>,
    ssl: SslOptions,
    /// The user's TLS connector, which replaces the built-in connector.
    transport: Option<Arc<dyn Transport>>,
    password: Option<Arc<PasswordProvider>>,
}

impl LoginConfig {
    pub(crate) fn new(Address { config, ssl, .. }: Address) -> Result<Self, KinesisError> {
        let hosts = split_by_host(&config).map_err(address::invalid_connection_error)?;
        Ok(Self { hosts: hosts.into(), preferred_host: Arc::default(), ssl, transport: None, password: None })
    }

    pub(crate) fn with_tls(self, connector: impl Transport + 'static) -> Self {
        Self { transport: Some(Arc::new(connector)), ..self }
    }

    pub(crate) fn with_password<Fut, P, E>(self, password: impl Fn() -> Fut + Send + Sync + 'static) -> Self
    where
        Fut: Future<Output = Result<P, E>> + Send + 'static,
        P: AsRef<[u8]>,
        E: Into<Box<dyn StdError + Send + Sync>>,
    {
        let bytes = |result: Result<P, E>| result.map(|password| password.as_ref().to_vec()).map_err(Into::into);
        Self { password: Some(Arc::new(move || password().map(bytes).boxed())), ..self }
    }

    /// Returns a comma-separated list of the hosts and their ports, for logs.
    pub(super) fn endpoint(&self) -> String {
        let format_host = |config: &Config| {
            let host = match (config.get_hosts().first(), config.get_hostaddrs().first()) {
                (_, Some(address)) => address.to_string(),
                (Some(Host::Tcp(name)), None) => name.clone(),
                _ => "a Unix socket".to_owned(),
            };
            format!("{host}:{}", config.get_ports().first().unwrap_or(&DEFAULT_PORT))
        };
        self.hosts.iter().map(format_host).collect::<Vec<_>>().join(",")
    }

    /// Tries each host in turn, and returns the first connection that succeeds, or else the most informative failure.
    ///
    /// The first host to try is the last host that worked, or a random host with `load_balance_hosts=random`.
    async fn connect(self) -> Result<OpenClient, PostgresFailure> {
        let password = self.fetch_password().await?;
        let first = match self.hosts[0].get_load_balance_hosts() {
            LoadBalanceHosts::Random => usize::from(RandomState::new().hash_one(()).to_ne_bytes()[0]),
            _ => self.preferred_host.load(Ordering::Relaxed),
        };
        let mut failures = Vec::new();
        for index in (first..first + self.hosts.len()).map(|index| index % self.hosts.len()) {
            match self.connect_to(self.hosts[index].clone(), password.as_deref()).await {
                Ok(connection) => {
                    self.preferred_host.store(index, Ordering::Relaxed);
                    return Ok(connection);
                }
                // Every host has the same roots, and another host's failure would hide this one.
                Err(failure @ PostgresFailure::TlsRoots(_)) => return Err(failure),
                Err(failure) => failures.push(failure),
            }
        }
        Err(failure::most_informative(failures))
    }

    async fn fetch_password(&self) -> Result<Option<Vec<u8>>, PostgresFailure> {
        let Some(password) = &self.password else { return Ok(None) };
        let timed_out = |_| Err(format!("no answer within {LOGIN_TIMEOUT:?}").into());
        timeout(LOGIN_TIMEOUT, password()).await.unwrap_or_else(timed_out).map(Some).map_err(PostgresFailure::Password)
    }

    /// Selects the transport: the user's TLS connector, plain text if TLS is disabled, or else the built-in connector.
    ///
    /// Fails if a user's connector is combined with options that require verification, because it would ignore them.
    async fn resolve_transport(&self, ssl: &SslOptions) -> Result<Arc<dyn Transport>, PostgresFailure> {
        match &self.transport {
            Some(_) if ssl.requires_verification() => Err(PostgresFailure::TlsRoots(
                "a connector in tls() decides alone which servers it trusts, so it would ignore sslrootcert, verify-ca \
                 and verify-full: remove tls(), or give the roots to the connector and set sslmode=require"
                    .into(),
            )),
            Some(custom) => Ok(Arc::clone(custom)),
            None if ssl.mode == ssl_options::SslMode::Disable => Ok(Arc::new(NoTls)),
            None => built_in_transport(ssl.clone()).await,
        }
    }

    /// Connects and logs in to `host`, within its connect timeout. If there is no other host, the timeout is at least
    /// [`LOGIN_TIMEOUT`].
    ///
    /// If the TLS negotiation fails and `sslmode` has a fallback, this retries once with TLS switched on or off. If a
    /// fallback to plain text is refused for the same kind of reason, the error of the TLS attempt is returned.
    async fn connect_to(&self, mut host: Config, password: Option<&[u8]>) -> Result<OpenClient, PostgresFailure> {
        let ssl = self.ssl.for_host(&host);
        let transport = self.resolve_transport(&ssl).await?;
        if let Some(password) = password {
            host.password(password);
        }
        let limit = host.get_connect_timeout().copied().unwrap_or_default();
        let limit = if self.hosts.len() == 1 { limit.max(LOGIN_TIMEOUT) } else { limit };
        let is_built_in = cfg!(feature = "postgres-tls") && self.transport.is_none();
        let (first, fallback) = ssl.modes_to_try(is_built_in);
        let connect = |mode: SslMode| transport.connect(host.clone().ssl_mode(mode).to_owned());
        let connect_with_fallback = async {
            match (connect(first).await, fallback) {
                (Err(refusal), Some(fallback)) if failure::is_tls_negotiation_error(&refusal) => {
                    let is_more_informative =
                        |error: &Error| first == SslMode::Disable || !failure::is_tls_negotiation_error(error);
                    connect(fallback).await.map_err(|error| if is_more_informative(&error) { error } else { refusal })
                }
                (connected, _) => connected,
            }
        };
        timeout_with_pool_wait(limit, connect_with_fallback)
            .await
            .map_err(PostgresFailure::Timeout)?
            .map_err(PostgresFailure::Connect)
    }
}

/// Builds the built-in TLS connector on the blocking pool, because that reads certificate files.
#[cfg(feature = "postgres-tls")]
async fn built_in_transport(options: SslOptions) -> Result<Arc<dyn Transport>, PostgresFailure> {
    let connector = tokio::task::spawn_blocking(move || super::tls::connector(&options)).await;
    Ok(Arc::new(
        connector.map_err(|join_error| PostgresFailure::Pool(join_error.into()))?.map_err(PostgresFailure::TlsRoots)?,
    ))
}

#[cfg(not(feature = "postgres-tls"))]
fn built_in_transport(_: SslOptions) -> std::future::Ready<Result<Arc<dyn Transport>, PostgresFailure>> {
    std::future::ready(Ok(Arc::new(NoTls)))
}

/// Splits `config` into one configuration per host. The error describes what is wrong with the hosts.
///
/// With several hosts, `target_session_attrs` defaults to `read-write`, because only a host that accepts writes is
/// usable.
fn split_by_host(config: &Config) -> Result<Vec<Config>, &'static str> {
    let (hosts, addresses, ports) = (config.get_hosts(), config.get_hostaddrs(), config.get_ports());
    let count = hosts.len().max(addresses.len());
    if count == 0 || addresses.is_empty() && hosts.contains(&Host::Tcp(String::new())) {
        return Err("it names no host");
    }
    if hosts.iter().any(|host| matches!(host, Host::Tcp(name) if name.contains('@'))) {
        return Err("its host contains `@`: in a user name or a password, write that as `%40`");
    }
    if ports.len() > 1 && ports.len() != count || hosts.len().min(addresses.len()) % count != 0 {
        return Err("its lists of hosts, addresses and ports differ in length");
    }
    let one = |index: usize| {
        let mut one = without_hosts(config);
        match hosts.get(index) {
            Some(Host::Tcp(name)) => _ = one.host(name),
            #[cfg(unix)]
            Some(Host::Unix(path)) => _ = one.host_path(path),
            // A TLS handshake needs a host name, so use the address as the name.
            None => _ = addresses.get(index).map(|address| one.host(address.to_string())),
        }
        addresses.get(index).map(|address| one.hostaddr(*address));
        if count > 1 && config.get_target_session_attrs() == TargetSessionAttrs::Any {
            one.target_session_attrs(TargetSessionAttrs::ReadWrite);
        }
        one.port(ports.get(index).or(ports.first()).copied().unwrap_or(DEFAULT_PORT));
        one
    };
    Ok((0..count).map(one).collect())
}

/// Returns a copy of `config` without its hosts, addresses, ports and SSL mode, and with the default connect timeout if
/// it has none. `Config` cannot remove a host, so the other settings are copied individually.
fn without_hosts(config: &Config) -> Config {
    let mut copy = Config::new();
    config.get_user().map(|user| copy.user(user));
    config.get_password().map(|password| copy.password(password));
    config.get_dbname().map(|name| copy.dbname(name));
    config.get_options().map(|options| copy.options(options));
    config.get_application_name().map(|name| copy.application_name(name));
    config.get_tcp_user_timeout().map(|limit| copy.tcp_user_timeout(*limit));
    config.get_keepalives_interval().map(|interval| copy.keepalives_interval(interval));
    config.get_keepalives_retries().map(|retries| copy.keepalives_retries(retries));
    copy.connect_timeout(config.get_connect_timeout().copied().unwrap_or(CONNECT_TIMEOUT))
        .ssl_negotiation(config.get_ssl_negotiation())
        .channel_binding(config.get_channel_binding())
        .keepalives(config.get_keepalives())
        .keepalives_idle(config.get_keepalives_idle())
        .target_session_attrs(config.get_target_session_attrs())
        .load_balance_hosts(config.get_load_balance_hosts());
    copy
}

type ConnectTask = AbortOnDropHandle<Result<OpenClient, PostgresFailure>>;

pub(super) struct Connector {
    pub(super) login: LoginConfig,
    /// Connection attempts whose callers were dropped, for later callers to continue. There is at most one per permit.
    abandoned_attempts: Mutex<Vec<ConnectTask>>,
}

impl Connector {
    pub(super) fn new(login: LoginConfig) -> Self {
        Self { login, abandoned_attempts: Mutex::default() }
    }
}

/// A guard that leaves an unfinished connection attempt to the next caller when it is dropped.
struct PendingConnect<'a> {
    task: Option<ConnectTask>,
    connector: &'a Connector,
}

impl Drop for PendingConnect<'_> {
    fn drop(&mut self) {
        lock(&self.connector.abandoned_attempts).extend(self.task.take());
    }
}

impl Manager for Connector {
    type Type = OpenClient;
    type Error = PostgresFailure;

    /// Opens a connection in a separate task, or continues an attempt that an earlier caller abandoned.
    async fn create(&self) -> Result<OpenClient, PostgresFailure> {
        let mut attempt = PendingConnect { task: lock(&self.abandoned_attempts).pop(), connector: self };
        let spawn_connect = || AbortOnDropHandle::new(tokio::spawn(self.login.clone().connect()));
        let connected = attempt.task.get_or_insert_with(spawn_connect).await;
        attempt.task = None;
        connected.unwrap_or_else(|join_error| Err(PostgresFailure::Pool(join_error.into())))
    }

    async fn recycle(&self, connection: &mut OpenClient, _: &Metrics) -> RecycleResult<PostgresFailure> {
        let is_open = connection.session.client().is_some_and(|client| !client.is_closed());
        if is_open { Ok(()) } else { Err(RecycleError::message("closed")) }
    }
}

/// Fuzz target: checks that any connection string is either rejected or specifies a host to log in to.
#[cfg(fuzzing)]
pub(crate) fn fuzz(connection: &str) {
    for connection in [connection, &format!("postgres://{connection}")] {
        let Ok(address) = Address::parse(connection) else { continue };
        let has_host = !address.config.get_hosts().is_empty() || !address.config.get_hostaddrs().is_empty();
        assert!(LoginConfig::new(address).is_err() || has_host);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hosts(connection: &str) -> Result<Vec<Config>, &'static str> {
        split_by_host(&Address::parse(connection).unwrap().config)
    }

    #[test]
    fn each_host_has_its_port_and_all_other_settings() {
        let settings = "user=u password=p dbname=d options=-cx=1 application_name=a \
                        sslnegotiation=direct channel_binding=require connect_timeout=7 tcp_user_timeout=8 \
                        keepalives=0 keepalives_idle=9 keepalives_interval=3 keepalives_retries=4 \
                        load_balance_hosts=random";
        let writable = "target_session_attrs=read-write";
        let table: [(&str, &[&str]); 4] = [
            ("host=a", &["host=a port=5432"]),
            ("host=a,b port=1", &[&format!("host=a port=1 {writable}"), &format!("host=b port=1 {writable}")]),
            (
                "host=a,b hostaddr=127.0.0.1,127.0.0.2 port=1,2",
                &[
                    &format!("host=a hostaddr=127.0.0.1 port=1 {writable}"),
                    &format!("host=b hostaddr=127.0.0.2 port=2 {writable}"),
                ],
            ),
            ("hostaddr=127.0.0.1 port=1", &["host=127.0.0.1 hostaddr=127.0.0.1 port=1"]),
        ];
        for (all, each) in table {
            let each: Vec<Config> = each.iter().map(|one| format!("{one} {settings}").parse().unwrap()).collect();
            assert_eq!(hosts(&format!("{all} {settings}")), Ok(each), "{all}");
        }
        for uneven in ["host=a,b,c port=1,2", "host=a,b hostaddr=127.0.0.1"] {
            assert!(hosts(uneven).unwrap_err().contains("differ in length"), "{uneven}");
        }
    }

    #[test]
    fn a_port_in_the_query_replaces_those_of_the_hosts() {
        let table: [(&str, &[u16]); 5] = [
            ("postgres://a/db?port=6432", &[6432]),
            ("postgres://a:1,b:2/db?port=6432", &[6432, 6432]),
            ("postgres://a,b/db?port=1,2", &[1, 2]),
            ("postgres:///db?host=a&port=6432", &[6432]),
            ("postgres://a:1/db?host=b&port=2", &[2]),
        ];
        for (url, ports) in table {
            let found: Vec<_> = hosts(url).unwrap().iter().flat_map(|host| host.get_ports().to_vec()).collect();
            assert_eq!(found, ports, "{url}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_abandoned_attempt_is_continued() {
        let calls = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&calls);
        let login = LoginConfig::new(Address::parse("host=127.0.0.1").unwrap()).unwrap().with_password(move || {
            counted.fetch_add(1, Ordering::Relaxed);
            tokio::time::sleep(Duration::from_secs(5)).map(|()| Err::<&str, _>("no token"))
        });
        let (connector, patience) = (Connector::new(login), Duration::from_secs(3));
        assert!(timeout(patience, connector.create()).await.is_err());
        assert!(matches!(timeout(patience, connector.create()).await, Ok(Err(PostgresFailure::Password(_)))));
        assert_eq!(calls.load(Ordering::Relaxed), 1);
    }
}
