//! The entry point of the library: [`KinesisBroker`] holds the configuration, and [`ConnectedKinesisBroker`] the open
//! connection.

use std::{
    any::{Any, TypeId},
    env, fmt,
    sync::{Arc, Once},
    time::Duration,
};

use aws_config::SdkConfig;
use futures::future::OptionFuture;
use tokio::select;
use uuid::Uuid;

#[cfg(feature = "cloudwatch-metrics")]
use crate::monitoring::cloudwatch::{CloudWatchMetrics, Reporter};
use crate::{
    client::{
        aws::config,
        kinesis::{SdkService, Service},
    },
    config::{
        fan_out::FanOut, limits::check_name, settings::Settings, stream_arn::check_stream, wire_format::WireFormat,
    },
    engine::{
        connection::{BrokerId, Connection, settings::ConnectionSettings},
        reading::consumer,
        state::context::{SubscriptionContext, SubscriptionIdentity},
    },
    error::KinesisError,
    lease::{LeaseStore, MemoryLeaseStore},
    publishing::publisher::Publisher,
    subscription::{Subscription, descriptor::KinesisStream, signals::ShutdownListener, start},
    types::close_report::CloseReport,
};
#[cfg(feature = "object-store-aws")]
use crate::{sinks::archive::s3, util::mutex::lock};

/// The configuration of a client: the Kinesis endpoint and credentials, the consumer name, the id of this instance, and
/// the lease store. Building a broker does no I/O; [`connect`](Self::connect) may.
///
/// **Clones share one connection,** but each closes only the subscriptions that it created. A clone gets its own
/// connection when you change its [`endpoint`](Self::endpoint), [`region`](Self::region),
/// [`test_credentials`](Self::test_credentials), [`call_timeout`](Self::call_timeout) or
/// [`wire_format`](Self::wire_format). Its earlier publishers stay with the shared connection.
///
/// ```no_run
/// use kinesis_stream::prelude::*;
///
/// # async fn example() -> Result<(), KinesisError> {
/// let broker = KinesisBroker::new().consumer("quake-archive").connect().await?;
/// let quakes = broker.subscribe("quakes").await?;
/// # drop(quakes);
/// broker.shutdown().await;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
#[must_use = "a broker does nothing until it is connected"]
pub struct KinesisBroker {
    /// The configuration passed to `from_config`. `None` means that `connect` loads it from the SDK's standard chain.
    config: Option<Box<SdkConfig>>,
    settings: ConnectionSettings,
    identity: BrokerIdentity,
    store: BrokerLeaseStore,
    closes_on_signals: bool,
    connection: Arc<Connection>,
    /// Counts the brokers that share `connection`, whose own count includes publishers.
    clones: Arc<()>,
    #[cfg(feature = "cloudwatch-metrics")]
    reporter: Option<Arc<Reporter>>,
}

#[derive(Clone)]
enum BrokerLeaseStore {
    /// The user set no lease store. The `Once` guards the warning that checkpoints are lost when the process exits.
    Default(MemoryLeaseStore, Arc<Once>),
    Explicit {
        store: Arc<dyn LeaseStore>,
        is_in_memory: bool,
    },
}

impl Default for BrokerLeaseStore {
    fn default() -> Self {
        Self::Default(MemoryLeaseStore::new(), Arc::new(Once::new()))
    }
}

impl BrokerLeaseStore {
    /// Returns the consumer name of a subscription that has none. Fails if another program could see its progress,
    /// because two programs of one name would each get only a part of the records.
    fn default_consumer(&self, settings: &Settings) -> Result<Arc<str>, KinesisError> {
        if matches!(self, Self::Explicit { is_in_memory: false, .. }) || settings.resumes_from_sink() {
            let problem = "expected a name, because leases or positions are stored, and programs of one name share \
                           the records; given: none. Set `consumer` on the broker. If this program has run without a \
                           name, `consumer(\"default\")` keeps its checkpoints";
            return Err(KinesisError::invalid("consumer", problem));
        }
        Ok("default".into())
    }

    /// Returns the lease store for a new subscription. Warns once if the subscription's progress would be kept only in
    /// the default in-memory store.
    fn for_subscription(&self, settings: &Settings) -> Arc<dyn LeaseStore> {
        match self {
            Self::Explicit { store, .. } => Arc::clone(store),
            // A built-in sink stores all progress itself, so the in-memory store needs no warning (Z1).
            Self::Default(store, _) if settings.sink_takes_position_updates() => Arc::new(store.clone()),
            Self::Default(store, warning) => {
                warning.call_once(|| {
                    tracing::warn!(
                        "checkpoints end with this process, so the next start does not resume; set a lease_store to \
                         keep them, or name MemoryLeaseStore if this is what you want"
                    );
                });
                Arc::new(store.clone())
            }
        }
    }
}

/// The consumer name, and the id under which this instance owns leases.
#[derive(Clone)]
struct BrokerIdentity {
    consumer: Option<Arc<str>>,
    owner: Arc<str>,
}

impl Default for KinesisBroker {
    fn default() -> Self {
        Self::new()
    }
}

impl KinesisBroker {
    /// Creates a broker that loads its configuration from the SDK's standard chain: environment, profile, web identity,
    /// container, instance.
    pub fn new() -> Self {
        Self {
            config: None,
            settings: ConnectionSettings::default(),
            identity: BrokerIdentity { consumer: None, owner: Uuid::new_v4().to_string().into() },
            store: BrokerLeaseStore::default(),
            closes_on_signals: false,
            connection: Arc::default(),
            clones: Arc::default(),
            #[cfg(feature = "cloudwatch-metrics")]
            reporter: None,
        }
    }

    /// Creates a broker that uses `config`, including its timeouts and retries. The one exception is that the SDK never
    /// retries the calls that carry records (GetRecords, PutRecord, PutRecords), because this library paces and retries
    /// them itself.
    ///
    /// Use the `aws-config` crate to load a configuration:
    ///
    /// ```no_run
    /// use aws_config::BehaviorVersion;
    /// use kinesis_stream::prelude::*;
    ///
    /// # async fn example() -> Result<(), KinesisError> {
    /// let config = aws_config::defaults(BehaviorVersion::latest()).profile_name("reader").load().await;
    /// let broker = KinesisBroker::from_config(config).consumer("quake-archive").connect().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// An `SdkConfig` reads the profile files once, so it does not pick up keys that are replaced later. If another
    /// program rotates the keys, use [`new`](Self::new), and choose the profile with `AWS_PROFILE`.
    ///
    /// The configuration does not apply to the lease store: pass it to `DynamoDbLeaseStore::from_config` as well.
    ///
    /// [`endpoint`](Self::endpoint), [`region`](Self::region) and [`test_credentials`](Self::test_credentials) take
    /// precedence over `config`.
    pub fn from_config(config: SdkConfig) -> Self {
        Self { config: Some(Box::new(config)), ..Self::new() }
    }

    /// Sets the URL of a server to use instead of AWS, for example `http://127.0.0.1:4567`. Not set by default.
    pub fn endpoint(self, url: impl Into<String>) -> Self {
        self.update_settings(|settings| settings.access.endpoint = Some(url.into()))
    }

    /// Sets the region, for example `eu-central-1`. By default, the region comes from the SDK's standard chain.
    pub fn region(self, region: impl Into<String>) -> Self {
        self.update_settings(|settings| settings.access.region = Some(region.into()))
    }

    /// Uses fixed fake credentials, for a local server. This also sets the region to `us-east-1` unless a region is
    /// set.
    pub fn test_credentials(self) -> Self {
        self.update_settings(|settings| settings.access.test_credentials = true)
    }

    /// Sets the timeout for each attempt of a Kinesis call: 1 ms to 1 h, 30 s by default.
    ///
    /// The SDK has no such timeout by default, so a connection to a dead server would block its shard forever. A 10 MiB
    /// page takes 5 s at a shard's read rate of 2 MiB per second, so a timeout much below 10 s is too short for large
    /// records.
    ///
    /// If the configuration passed to [`from_config`](Self::from_config) sets or disables the attempt timeout, that
    /// setting applies instead.
    pub fn call_timeout(self, limit: Duration) -> Self {
        self.update_settings(|settings| settings.call_timeout = Some(limit))
    }

    /// Sets the wire format for records. The default is CBOR, or JSON if the environment variable `CBOR_ENABLED` is
    /// `false`. If the server does not support CBOR, the connection falls back to JSON automatically.
    pub fn wire_format(self, format: WireFormat) -> Self {
        self.update_settings(|settings| settings.wire_format = Some(format))
    }

    /// Sets the store for leases and checkpoints.
    ///
    /// The default is a [`MemoryLeaseStore`], whose contents are lost when the process exits: every run then starts at
    /// the initial position, and instances do not share the shards. The first subscription logs a warning about this,
    /// unless you pass a `MemoryLeaseStore` here explicitly.
    ///
    /// For one instance that continues where it stopped, use `EmbeddedLeaseStore` (feature `embedded`). For several
    /// instances that share the shards, use `DynamoDbLeaseStore` (feature `dynamodb`).
    ///
    /// Every store but a `MemoryLeaseStore` needs a [`consumer`](Self::consumer) name.
    pub fn lease_store(mut self, store: impl LeaseStore) -> Self {
        let in_memory = [TypeId::of::<MemoryLeaseStore>(), TypeId::of::<Arc<MemoryLeaseStore>>()];
        let is_in_memory = in_memory.contains(&Any::type_id(&store));
        self.store = BrokerLeaseStore::Explicit { store: Arc::new(store), is_in_memory };
        self
    }

    /// Sets the id of this instance in the lease table. It must have at least 1 character, and differ from the id of
    /// every other live instance. The default is a new random id.
    ///
    /// An instance that restarts with its old id takes its leases back immediately, instead of waiting for them to
    /// expire. Two live instances with the same id fence each other, and one of them stops with
    /// [`KinesisError::DuplicateOwner`].
    pub fn owner_id(mut self, id: impl Into<Arc<str>>) -> Self {
        self.identity.owner = id.into();
        self
    }

    /// Sets the consumer name, which has at least 1 character. It is required unless leases and positions stay in
    /// memory, where it is `default` by default.
    ///
    /// Every consumer of a stream gets all its records and has separate checkpoints; the instances of one consumer
    /// share the shards. [`KinesisStream::consumer`] overrides the name for a single subscription.
    pub fn consumer(mut self, name: impl Into<Arc<str>>) -> Self {
        self.identity.consumer = Some(name.into());
        self
    }

    /// Shuts down gracefully on Ctrl-C or SIGTERM, starting with this call. Not set by default.
    ///
    /// A signal [closes](crate::Closer::close) every subscription of this broker, so their streams end and the
    /// pipelines finish. On Windows, the signals are Ctrl-C, Ctrl-Break, closing the console and shutting down the
    /// system. Windows terminates a process 5 s after its console is closed, which can cut the drain short.
    ///
    /// ```no_run
    /// use kinesis_stream::prelude::*;
    /// # async fn notify(quake: &Delivery) -> std::io::Result<()> { Ok(()) }
    ///
    /// async fn run() -> Result<(), KinesisError> {
    ///     let broker = KinesisBroker::new().close_on_signals().connect().await?;
    ///     broker.subscribe("quakes").await?.handle(32, notify).await
    /// }
    /// ```
    ///
    /// - **A signal during startup is not an error.** A pending [`connect`](Self::connect) or
    ///   [`subscribe`](ConnectedKinesisBroker::subscribe) returns `Ok` immediately. The process remembers the signal,
    ///   so each later `subscribe` returns a subscription that has already ended. If `connect` was interrupted, the
    ///   broker's publishers return [`KinesisError::NotConnected`].
    /// - **A close takes at most** [`drain_timeout`](KinesisStream::drain_timeout) plus 5 s, which is 25 s by default.
    /// - **A second signal ends the drain immediately.** Checkpoints are still stored and leases released, and the next
    ///   start delivers the records that were in flight. Signals that arrive within a second count as one signal.
    /// - **The library never exits the process,** and after this call, these signals do not terminate it either. A
    ///   signal that arrives while no subscription is open is logged as a warning. The program's own signal handlers
    ///   keep working, and a program that only publishes needs its own handler to stop.
    ///
    /// The first call in a process starts one thread, which listens for signals on behalf of all brokers. If the
    /// operating system refuses to install a signal handler, `connect` returns that error.
    pub fn close_on_signals(mut self) -> Self {
        // The error can be ignored here, because `connect` retries and reports it.
        _ = ShutdownListener::global();
        self.closes_on_signals = true;
        self
    }

    /// Writes the metrics of this broker's subscriptions and publishers as log lines for Amazon CloudWatch: see
    /// [`CloudWatchMetrics`]. Not set by default. Requires the `cloudwatch-metrics` feature.
    ///
    /// The lines are produced by a task on each tokio runtime that connects, subscribes or publishes. The publishers of
    /// all [clones](Self) use the metrics of the first clone with this setting that connects or creates a publisher.
    #[cfg(feature = "cloudwatch-metrics")]
    pub fn cloudwatch_metrics(self, metrics: CloudWatchMetrics) -> Self {
        Self { reporter: Some(Reporter::new(metrics)), ..self }
    }

    /// Returns a publisher that uses this broker's connection. The connection may be opened later.
    #[must_use]
    pub fn publisher(&self) -> Publisher {
        // Register the reporter here too, so that a `PublishSink` created before `connect` finds it.
        #[cfg(feature = "cloudwatch-metrics")]
        if let Some(reporter) = &self.reporter {
            self.connection.reporter.get_or_init(|| Arc::clone(reporter));
        }
        Publisher::new(Arc::clone(&self.connection))
    }

    /// Loads the configuration and opens the connection.
    ///
    /// This does not call Kinesis yet. Credentials are fetched by the first call, so wrong credentials are detected
    /// when the first subscription starts.
    ///
    /// # Errors
    ///
    /// - [`KinesisError::Invalid`]: the region or another required part of the configuration is missing, the endpoint
    ///   is not a URL, the owner id or the consumer name is empty, the call timeout is out of range, or there is no
    ///   HTTP client because the cargo feature `default-https-client` is off and the configuration provides none. Also
    ///   returned if [`close_on_signals`](Self::close_on_signals) cannot install a signal handler, or if CloudWatch
    ///   would reject the namespace of `cloudwatch_metrics`.
    /// - [`KinesisError::NotConnected`]: the connection, which clones share, was shut down.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: a dropped future does not change the connection.
    pub async fn connect(self) -> Result<ConnectedKinesisBroker, KinesisError> {
        check_name("owner_id", &self.identity.owner)?;
        self.identity.consumer.iter().try_for_each(|name| check_name("consumer", name))?;
        if let Some(limit) = self.settings.call_timeout {
            config::check_call_timeout(limit)?;
        }
        #[cfg(feature = "cloudwatch-metrics")]
        for reporter in self.reporter.iter().chain(self.connection.reporter.get()) {
            reporter.start()?;
            self.connection.reporter.get_or_init(|| Arc::clone(reporter));
        }
        let listener = self.closes_on_signals.then(ShutdownListener::global).transpose()?;
        if self.connection.is_new() {
            let config = match &self.config {
                None => select! {
                    biased;
                    loaded = config::load(&self.settings.access, config::KINESIS) => loaded?,
                    Some(()) = OptionFuture::from(listener.map(ShutdownListener::wait_for_request)) => {
                        return Ok(self.into_interrupted());
                    }
                },
                Some(config) => config::with_overrides((**config).clone(), &self.settings.access)?,
            };
            config::check(&config, config::KINESIS)?;
            let config = match self.settings.call_timeout {
                Some(limit) => config::with_call_timeout(config, limit),
                None => config,
            };
            let format_from_env = || WireFormat::from_env(|name| env::var(name).ok());
            let format = self.settings.wire_format.unwrap_or_else(format_from_env);
            #[cfg(feature = "object-store-aws")]
            lock(&self.connection.s3_config).get_or_insert_with(|| s3::config_for_s3(&config, &self.settings.access));
            self.connection.open(Arc::new(SdkService::new(&config, format)));
        }
        let id = self.connection.join()?;
        let Self { identity: names, store, closes_on_signals, connection, .. } = self;
        Ok(ConnectedKinesisBroker {
            membership: Membership::Joined(id),
            identity: names,
            store,
            closes_on_signals,
            connection,
            #[cfg(feature = "cloudwatch-metrics")]
            reporter: self.reporter,
        })
    }

    /// Builds the broker that `connect` returns when a signal interrupts it. That broker gets a separate connection
    /// that is never opened, so the connection shared with clones is unaffected.
    fn into_interrupted(self) -> ConnectedKinesisBroker {
        let config = config::failing_config("a signal has ended `connect`");
        let connection = Connection::default();
        #[cfg(feature = "object-store-aws")]
        lock(&connection.s3_config).replace(config.clone());
        ConnectedKinesisBroker {
            membership: Membership::Interrupted(Arc::new(SdkService::new(&config, WireFormat::Json))),
            identity: self.identity,
            store: self.store,
            closes_on_signals: true,
            connection: Arc::new(connection),
            #[cfg(feature = "cloudwatch-metrics")]
            reporter: None,
        }
    }

    /// Applies `update`, and leaves the connection to the clones if that has changed a setting.
    fn update_settings(mut self, update: impl FnOnce(&mut ConnectionSettings)) -> Self {
        let before = self.settings.clone();
        update(&mut self.settings);
        // A broker without clones keeps its connection, because its publishers wait for that to open.
        if self.settings != before && (Arc::strong_count(&self.clones) > 1 || !self.connection.is_new()) {
            (self.connection, self.clones) = Default::default();
        }
        // Streams elsewhere may have the same names, and would share the rows.
        if self.settings.access != before.access && matches!(self.store, BrokerLeaseStore::Default(..)) {
            self.store = BrokerLeaseStore::default();
        }
        self
    }
}

impl fmt::Debug for KinesisBroker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KinesisBroker")
            .field("consumer", &self.identity.consumer)
            .field("owner", &self.identity.owner)
            .finish_non_exhaustive()
    }
}

/// A broker whose connection is open.
///
/// Dropping it keeps the connection open for its subscriptions and publishers; [`shutdown`](Self::shutdown) closes it.
pub struct ConnectedKinesisBroker {
    membership: Membership,
    identity: BrokerIdentity,
    store: BrokerLeaseStore,
    closes_on_signals: bool,
    connection: Arc<Connection>,
    #[cfg(feature = "cloudwatch-metrics")]
    reporter: Option<Arc<Reporter>>,
}

/// Whether a connected broker has joined the shared connection.
enum Membership {
    Joined(BrokerId),
    /// A signal interrupted `connect`. The service is a placeholder: each subscription closes before its first call.
    Interrupted(Arc<dyn Service>),
}

impl ConnectedKinesisBroker {
    /// Subscribes to a stream.
    ///
    /// When this returns, the subscription is reading: every shard whose lease this instance could take has its first
    /// iterator, so records that are published from then on are read.
    ///
    /// If the service is unavailable or the credentials do not load yet, this retries for up to a minute. A throttled
    /// `DescribeStreamSummary`, as when a whole fleet starts together, is retried for up to ten minutes. Later failures
    /// are yielded as errors by the subscription. If another subscription of this consumer to the same stream is
    /// closing, this waits for that close to finish. With [`close_on_signals`](KinesisBroker::close_on_signals), a
    /// signal interrupts each of these waits, and the returned subscription has already ended.
    ///
    /// # Errors
    ///
    /// - [`KinesisError::Invalid`]: a setting is outside its limits, or a required
    ///   [`consumer`](KinesisBroker::consumer) name is missing. No request was sent, unless the check needs the
    ///   service's clock or the lease table: a time in the future, a stop before the start, or an ARN in place of the
    ///   name. In these cases, streams that are configured to be created if missing may already have been created.
    /// - [`KinesisError::AlreadySubscribed`]: this consumer already reads the stream over this connection. A different
    ///   [`consumer`](KinesisStream::consumer) can still subscribe.
    /// - [`KinesisError::Stream`]: the stream does not exist, is being deleted, or did not become active within a
    ///   minute.
    /// - [`KinesisError::Denied`]: the credentials are wrong, do not permit describing the stream, or could not be
    ///   loaded for a minute.
    /// - [`KinesisError::FanOut`]: the enhanced fan-out consumer cannot be registered or used.
    /// - [`KinesisError::Service`]: the endpoint cannot be reached or fails in another way.
    /// - [`KinesisError::Store`]: the lease store is misconfigured (a missing table, a missing permission, a table with
    ///   a different key), or reading its leases kept failing for a minute.
    /// - [`KinesisError::NotConnected`]: the connection was shut down.
    ///
    /// # Cancel safety
    ///
    /// A dropped future releases the leases that it took.
    ///
    /// # Panics
    ///
    /// Panics outside of a tokio runtime.
    pub async fn subscribe(&self, stream: impl Into<KinesisStream>) -> Result<Subscription, KinesisError> {
        let stream = stream.into();
        let consumer = stream.named_consumer().or(self.identity.consumer.as_ref()).cloned();
        let (name, settings) = stream.into_validated()?;
        let consumer = consumer.map_or_else(|| self.store.default_consumer(&settings), Ok)?;
        let service = match &self.membership {
            Membership::Joined(_) => {
                if let Some(dead_letter) = &settings.retries.dead_letter {
                    self.connection.service(dead_letter)?;
                }
                self.connection.service(&name)?
            }
            Membership::Interrupted(service) => Arc::clone(service),
        };
        let identity = SubscriptionIdentity { consumer, stream: name.into(), owner: Arc::clone(&self.identity.owner) };
        let store = self.store.for_subscription(&settings);
        let context = SubscriptionContext::new(identity, settings, service, store);
        if self.closes_on_signals {
            ShutdownListener::global()?.register(&context);
        }
        if let Membership::Joined(id) = self.membership {
            self.connection.register_subscription(id, &context).await?;
        }
        #[cfg_attr(not(feature = "cloudwatch-metrics"), expect(unused_variables, reason = "only the metrics watch"))]
        let on_created = |subscription: &Subscription| {
            #[cfg(feature = "cloudwatch-metrics")]
            if let Some(reporter) = &self.reporter {
                let stats = subscription.stats_handle();
                reporter.watch_subscription(Box::new(move || stats.snapshot()));
            }
        };
        start::start_with(context, &self.connection.describe_limiter, on_created).await
    }

    /// Deregisters the enhanced fan-out consumer that [`KinesisStream::fan_out`] registered.
    ///
    /// The library never does this automatically, and a consumer is billed by the hour until it is deregistered. It is
    /// not an error if the consumer does not exist.
    ///
    /// Call this once no instance uses the consumer: a subscription that still uses a named consumer registers it
    /// again. The service takes a few seconds to remove the consumer. The credentials need
    /// `kinesis:DeregisterStreamConsumer`.
    ///
    /// ```no_run
    /// # use kinesis_stream::{ConnectedKinesisBroker, FanOut, KinesisError};
    /// # async fn example(broker: ConnectedKinesisBroker) -> Result<(), KinesisError> {
    /// broker.deregister_fan_out("quakes", FanOut::registered("quake-alerts")).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// - [`KinesisError::Invalid`]: the name or ARN is not valid for a consumer of this stream.
    /// - [`KinesisError::FanOut`]: the service rejects the call, or cannot be reached.
    /// - [`KinesisError::NotConnected`]: the connection was shut down.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the consumer may or may not be deregistered. Call this method again.
    pub async fn deregister_fan_out(&self, stream: &str, fan_out: FanOut) -> Result<(), KinesisError> {
        check_stream(stream)?;
        fan_out.check(stream)?;
        let deregistered = consumer::deregister(&*self.connection.service(stream)?, stream, &fan_out).await;
        deregistered.map_err(|source| KinesisError::FanOut {
            stream: stream.into(),
            consumer: fan_out.consumer.to_string().into(),
            source,
        })
    }

    /// Returns a publisher that uses this connection.
    #[must_use]
    pub fn publisher(&self) -> Publisher {
        Publisher::new(Arc::clone(&self.connection))
    }

    /// Creates an Amazon S3 store on `bucket` for an [`Archive`](crate::archive::Archive). This does no I/O. Requires
    /// the `object-store-aws` feature.
    ///
    /// The store uses this broker's credentials and region, whether they come from a profile, SSO or a role. An S3
    /// endpoint in the environment, the profile or the `SdkConfig` applies. The URL set with
    /// [`KinesisBroker::endpoint`] applies only together with [`test_credentials`](KinesisBroker::test_credentials).
    /// For a bucket in another region, connect a broker to that region.
    ///
    /// ```no_run
    /// # use kinesis_stream::{ConnectedKinesisBroker, KinesisError, archive::Archive};
    /// # fn example(broker: &ConnectedKinesisBroker) -> Result<(), KinesisError> {
    /// let archive = Archive::new(broker.s3_store("shop-archive")?, "logs");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// [`KinesisError::Invalid`] if `bucket` is not a valid bucket name, or the S3 endpoint is not a URL.
    #[cfg(feature = "object-store-aws")]
    pub fn s3_store(&self, bucket: &str) -> Result<Arc<dyn object_store::ObjectStore>, KinesisError> {
        self.s3_store_with(bucket, |builder| builder)
    }

    /// Like [`s3_store`](Self::s3_store), but lets you set other client options: encryption headers, S3 Express, or a
    /// timeout longer than 30 s. `adjust` receives a builder that already has this broker's credentials, region and
    /// endpoint.
    ///
    /// ```no_run
    /// # use kinesis_stream::{ConnectedKinesisBroker, KinesisError};
    /// # fn example(broker: &ConnectedKinesisBroker) -> Result<(), KinesisError> {
    /// let store = broker.s3_store_with("shop-archive", |builder| builder.with_sse_kms_encryption("alias/archive"))?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// With a custom HTTP connector, credentials are not reloaded when S3 rejects them.
    ///
    /// # Errors
    ///
    /// [`KinesisError::Invalid`] in the same cases as `s3_store`, and if the builder rejects its options.
    #[cfg(feature = "object-store-aws")]
    pub fn s3_store_with(
        &self,
        bucket: &str,
        adjust: impl FnOnce(object_store::aws::AmazonS3Builder) -> object_store::aws::AmazonS3Builder,
    ) -> Result<Arc<dyn object_store::ObjectStore>, KinesisError> {
        let config = lock(&self.connection.s3_config).clone().ok_or(KinesisError::NotConnected)?;
        Ok(Arc::new(s3::build_store(&config, bucket, adjust)?))
    }

    /// Closes every subscription that this broker created, concurrently and as [`Closer::close`](crate::Closer::close)
    /// does.
    ///
    /// The streams end, deliveries in flight can be settled during the drain, checkpoints are written, and leases are
    /// released. Returns a report for each subscription, including subscriptions that closed earlier. If several had
    /// the same consumer and stream, only the last is reported.
    ///
    /// The subscriptions of clones continue. The connection, which clones share, stays open until every connected
    /// broker is shut down and its deliveries are drained, so that their handlers can still publish. From then on,
    /// publishers and sinks return [`KinesisError::NotConnected`].
    ///
    /// This method then waits for the records that a [`PublishSink`](crate::PublishSink) has accepted, if the
    /// connection has closed or the sink was dropped, for example by a failed `forward`. The wait ends at the close
    /// deadline: 5 s after the longest drain, or after 25 s if there is no subscription.
    /// [`PublishSink::close`](crate::PublishSink::close) waits without that limit, and returns failures.
    ///
    /// ```no_run
    /// # async fn example(broker: kinesis_stream::ConnectedKinesisBroker) -> Result<(), kinesis_stream::KinesisError> {
    /// for report in broker.shutdown().await? {
    ///     println!("{report}");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// The shutdown is complete in either case, and the log has every report.
    ///
    /// - [`KinesisError::Unpublished`] if a record that a `PublishSink` accepted was not stored, and no call has
    ///   reported that. A relayed record does not count if it was nacked, or if the next start reads it again.
    /// - The error of a [job](crate::KinesisStream::stop_at_tip) that has not processed its whole range, even if its
    ///   pipeline has already returned that error. But if a step of the library has ended the job with another error,
    ///   no `Incomplete` hides that. After a later subscription of the same consumer and stream, a job counts only if
    ///   its stream has ended without the error, and that subscription does not read what the job has left.
    ///
    /// # Cancel safety
    ///
    /// Once the future has been polled, closing continues even if the future is dropped. If no other connected broker
    /// is left, the connection then closes immediately, so handlers can no longer publish.
    pub async fn shutdown(self) -> Result<Vec<CloseReport>, KinesisError> {
        let Membership::Joined(id) = self.membership else { return Ok(Vec::new()) };
        let reports = self.connection.leave(id).await;
        #[cfg(feature = "cloudwatch-metrics")]
        OptionFuture::from(self.reporter.map(Reporter::shutdown)).await;
        reports
    }
}

impl fmt::Debug for ConnectedKinesisBroker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConnectedKinesisBroker")
            .field("consumer", &self.identity.consumer)
            .field("owner", &self.identity.owner)
            .finish_non_exhaustive()
    }
}

#[cfg(all(test, feature = "cloudwatch-metrics"))]
mod tests {
    use super::*;

    impl KinesisBroker {
        /// A broker on a model of the service.
        pub(crate) fn on(service: Arc<dyn Service>) -> Self {
            let broker = Self::new();
            broker.connection.open(service);
            broker
        }
    }
}
