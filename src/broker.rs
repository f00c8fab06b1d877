//! Where a user starts: [`KinesisBroker`] holds the configuration, [`ConnectedKinesisBroker`] the open connection.

use std::{
    env, fmt,
    sync::{Arc, Once},
    time::Duration,
};

use aws_config::SdkConfig;
use futures::future::OptionFuture;
use tokio::select;
use uuid::Uuid;

#[cfg(feature = "cloudwatch-metrics")]
use crate::cloudwatch::{CloudWatchMetrics, Reporter};
#[cfg(feature = "object-store-aws")]
use crate::{archive::s3, util::mutex::lock};
use crate::{
    aws::config::{self, AwsOverrides},
    config::{
        fan_out::FanOut, limits::check_name, settings::Settings, stream_arn::check_stream, wire_format::WireFormat,
    },
    connection::{BrokerId, Connection, settings::ConnectionSettings},
    error::KinesisError,
    kinesis::{SdkService, Service},
    lease::{LeaseStore, MemoryLeaseStore},
    publishing::publisher::Publisher,
    reading::consumer,
    state::context::{SubscriptionContext, SubscriptionIdentity},
    subscription::{Subscription, descriptor::KinesisStream, signals::ShutdownListener, start},
    types::close_report::CloseReport,
};

/// The endpoint and credentials of Kinesis, the names of the consumer and of this instance, and the lease store.
/// Building a broker does no I/O; [`connect`](Self::connect) may.
///
/// **A clone shares the connection,** so the first clone that connects decides [`endpoint`](Self::endpoint),
/// [`region`](Self::region), [`test_credentials`](Self::test_credentials), [`call_timeout`](Self::call_timeout) and
/// [`wire_format`](Self::wire_format) for all. A clone with other values logs a warning: for several regions, begin
/// each broker with [`new`](Self::new). Each clone closes the subscriptions that it made, and no others.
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
    /// The configuration that the user brought. None means the SDK's standard chain.
    config: Option<Box<SdkConfig>>,
    settings: ConnectionSettings,
    identity: BrokerIdentity,
    store: BrokerLeaseStore,
    closes_on_signals: bool,
    connection: Arc<Connection>,
    #[cfg(feature = "cloudwatch-metrics")]
    reporter: Option<Arc<Reporter>>,
}

/// The lease store of a broker.
#[derive(Clone)]
enum BrokerLeaseStore {
    /// The user named none. The first subscription warns, once, that progress ends with the process.
    Default(MemoryLeaseStore, Arc<Once>),
    Explicit(Arc<dyn LeaseStore>),
}

impl BrokerLeaseStore {
    fn for_subscription(&self, settings: &Settings) -> Arc<dyn LeaseStore> {
        match self {
            Self::Explicit(store) => Arc::clone(store),
            // A sink of the library holds the whole progress (Z1).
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

/// The name of the consumer, and the id under which this instance owns leases.
#[derive(Clone)]
struct BrokerIdentity {
    consumer: Arc<str>,
    owner: Arc<str>,
}

impl Default for KinesisBroker {
    fn default() -> Self {
        Self::new()
    }
}

impl KinesisBroker {
    /// A broker that takes its configuration from the SDK's standard chain: environment, profile, web identity,
    /// container, instance.
    pub fn new() -> Self {
        Self::with_config(None)
    }

    /// A broker that uses this configuration. Its timeouts and retries apply, with one exception: the SDK never retries
    /// the calls that carry records (GetRecords, PutRecord, PutRecords), because this library paces and retries them.
    ///
    /// The crate `aws-config` makes one:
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
    /// An `SdkConfig` reads the profile files once, so it does not see keys that are replaced there. If another program
    /// rotates them, use [`new`](Self::new), and choose the profile with `AWS_PROFILE`.
    ///
    /// The configuration does not apply to the lease store: give it to `DynamoDbLeaseStore::from_config` as well.
    ///
    /// [`endpoint`](Self::endpoint), [`region`](Self::region) and [`test_credentials`](Self::test_credentials)
    /// take precedence over it.
    pub fn from_config(config: SdkConfig) -> Self {
        Self::with_config(Some(Box::new(config)))
    }

    fn with_config(config: Option<Box<SdkConfig>>) -> Self {
        Self {
            config,
            settings: ConnectionSettings::default(),
            identity: BrokerIdentity { consumer: "default".into(), owner: Uuid::new_v4().to_string().into() },
            store: BrokerLeaseStore::Default(MemoryLeaseStore::new(), Arc::new(Once::new())),
            closes_on_signals: false,
            connection: Arc::default(),
            #[cfg(feature = "cloudwatch-metrics")]
            reporter: None,
        }
    }

    /// The URL of a server other than AWS, for example `http://127.0.0.1:4567`. Not set by default.
    ///
    /// A [clone](Self) cannot change this setting once another clone has connected.
    pub fn endpoint(self, url: impl Into<String>) -> Self {
        self.update_access(|access| access.endpoint = Some(url.into()))
    }

    /// The region, for example `eu-central-1`. By default the one that the standard chain finds.
    ///
    /// A [clone](Self) cannot change this setting once another clone has connected.
    pub fn region(self, region: impl Into<String>) -> Self {
        self.update_access(|access| access.region = Some(region.into()))
    }

    /// Fixed fake credentials, for a local server. This also sets the region to `us-east-1` unless one is set.
    ///
    /// A [clone](Self) cannot change this setting once another clone has connected.
    pub fn test_credentials(self) -> Self {
        self.update_access(|access| access.test_credentials = true)
    }

    /// The timeout of one attempt of a call on Kinesis: 1 ms to 1 h, 30 s by default. The SDK sets no such limit, and
    /// without one a connection to a server that is gone would block its shard without an end. A page of 10 MiB takes 5
    /// s at the 2 MiB a second of a shard, so much less than 10 s is too short for large records.
    ///
    /// If the configuration of [`from_config`](Self::from_config) has an attempt timeout, also a disabled one, that one
    /// applies instead.
    ///
    /// A [clone](Self) cannot change this setting once another clone has connected.
    pub fn call_timeout(mut self, limit: Duration) -> Self {
        self.settings.call_timeout = Some(limit);
        self
    }

    /// The format in which records travel. By default CBOR, or JSON if the environment variable `CBOR_ENABLED` is
    /// `false`. Against a server that does not understand CBOR, the connection changes to JSON by itself.
    ///
    /// A [clone](Self) cannot change this setting once another clone has connected.
    pub fn wire_format(mut self, format: WireFormat) -> Self {
        self.settings.wire_format = Some(format);
        self
    }

    /// The store of leases and checkpoints. The default is a [`MemoryLeaseStore`], which ends with the process: every
    /// start then begins at the initial position, and instances do not share the shards. The first subscription logs a
    /// warning that says so, unless you name that store here.
    ///
    /// For one instance that continues where it stopped, use `EmbeddedLeaseStore` (feature `embedded`). For several
    /// instances that share the shards, use `DynamoDbLeaseStore` (feature `dynamodb`).
    pub fn lease_store(mut self, store: impl LeaseStore) -> Self {
        self.store = BrokerLeaseStore::Explicit(Arc::new(store));
        self
    }

    /// The id of this instance in the lease table: at least 1 character, and different from that of every other live
    /// instance. The default is a new random id.
    ///
    /// An instance that restarts under its old id takes its leases back at once instead of waiting until they expire.
    /// Two live instances with one id fence each other, and one of them stops with [`KinesisError::DuplicateOwner`].
    pub fn owner_id(mut self, id: impl Into<Arc<str>>) -> Self {
        self.identity.owner = id.into();
        self
    }

    /// The name of the consumer: at least 1 character, `default` by default. Every consumer of a stream gets all its
    /// records and has separate checkpoints; the instances of one consumer share the shards.
    /// [`KinesisStream::consumer`] names another one for a single subscription.
    pub fn consumer(mut self, name: impl Into<Arc<str>>) -> Self {
        self.identity.consumer = name.into();
        self
    }

    /// Stops at Ctrl-C or SIGTERM, from this call on. A signal [closes](crate::Closer::close) every subscription of
    /// this broker, so their streams end and the pipelines finish. On Windows the signals are Ctrl-C, Ctrl-Break, the
    /// closing of the console and the shutdown of the system. Windows ends a process 5 s after its console was closed,
    /// which can cut the drain short. Not set by default.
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
    /// - **A stop during the start is no failure.** A [`connect`](Self::connect) or
    ///   [`subscribe`](ConnectedKinesisBroker::subscribe) that waits returns `Ok` at once. The process remembers the
    ///   signal, so each later `subscribe` returns a subscription that has ended. If `connect` was interrupted, the
    ///   broker's publishers return [`KinesisError::NotConnected`].
    /// - **A close takes at most** [`drain_timeout`](KinesisStream::drain_timeout) plus 5 s, 25 s by default.
    /// - **A second signal ends the drain at once.** Checkpoints are still stored and leases released, and the next
    ///   start delivers the records that were in flight. Signals within a second count as one.
    /// - **The library never ends the process,** and these signals no longer end it by themselves. A signal that finds
    ///   no open subscription is logged as a warning. The program's own signal handlers keep working, and a program
    ///   that only publishes needs one to stop.
    ///
    /// The first call in a process starts one thread, which listens for all brokers. If the operating system refuses a
    /// signal handler, `connect` returns that error.
    pub fn close_on_signals(mut self) -> Self {
        // `connect` tries again, and reports a failure.
        _ = ShutdownListener::global();
        self.closes_on_signals = true;
        self
    }

    /// Writes metrics of this broker's subscriptions and publishers as log lines for Amazon CloudWatch: see
    /// [`CloudWatchMetrics`]. Not set by default. Needs the feature `cloudwatch-metrics`.
    ///
    /// The lines come from a task on each tokio runtime that connects, subscribes or publishes. The publishers of all
    /// [clones](Self) use the metrics of the first clone that connects, or makes a publisher, with this setting.
    #[cfg(feature = "cloudwatch-metrics")]
    pub fn cloudwatch_metrics(self, metrics: CloudWatchMetrics) -> Self {
        Self { reporter: Some(Reporter::new(metrics)), ..self }
    }

    /// A publisher over this broker's connection, which may be opened later.
    #[must_use]
    pub fn publisher(&self) -> Publisher {
        self.warn_of_ignored_settings();
        // A sink that is made before `connect` must find the reporter too.
        #[cfg(feature = "cloudwatch-metrics")]
        if let Some(reporter) = &self.reporter {
            self.connection.reporter.get_or_init(|| Arc::clone(reporter));
        }
        Publisher::new(Arc::clone(&self.connection))
    }

    /// Loads the configuration and opens the connection. This does not call Kinesis yet, and the first call
    /// fetches the credentials: wrong ones show when the first subscription starts.
    ///
    /// # Errors
    ///
    /// - [`KinesisError::Invalid`]: the configuration lacks a region or another required part, the endpoint is no URL,
    ///   the owner id or the name of the consumer is empty, the call timeout is outside its limits, or the build has no
    ///   HTTP client: the cargo feature `default-https-client` is off and the configuration names none. Also if
    ///   [`close_on_signals`](Self::close_on_signals) gets no signal handler, or CloudWatch would refuse the namespace
    ///   of `cloudwatch_metrics`.
    /// - [`KinesisError::NotConnected`]: the connection, which clones share, was shut down.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: a dropped future does not change the connection.
    pub async fn connect(self) -> Result<ConnectedKinesisBroker, KinesisError> {
        check_name("owner_id", &self.identity.owner)?;
        check_name("consumer", &self.identity.consumer)?;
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
                    Some(()) = OptionFuture::from(listener.map(ShutdownListener::wait_for_request)) => return Ok(self.into_interrupted()),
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
            self.connection.opened_with.get_or_init(|| {
                #[cfg(feature = "object-store-aws")]
                lock(&self.connection.s3_config)
                    .get_or_insert_with(|| s3::config_for_s3(&config, &self.settings.access));
                self.connection.open(Arc::new(SdkService::new(&config, format)));
                self.settings.clone()
            });
        }
        self.warn_of_ignored_settings();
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

    /// What `connect` returns after a signal. The connection of the clones stays as it is.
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

    fn warn_of_ignored_settings(&self) {
        if let Some(in_use) = self.connection.opened_with.get() {
            self.settings.warn_if_ignored(in_use);
        }
    }

    fn update_access(mut self, update: impl FnOnce(&mut AwsOverrides)) -> Self {
        update(&mut self.settings.access);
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

/// Whether a connected broker has a place in its connection.
enum Membership {
    Joined(BrokerId),
    /// A signal has ended `connect`, so each subscription closes before its first call on this service.
    Interrupted(Arc<dyn Service>),
}

impl ConnectedKinesisBroker {
    /// Subscribes to a stream. When this returns, the subscription is reading: every shard whose lease this instance
    /// could take has its first iterator, so records that are published from then on are read.
    ///
    /// An outage of the service and credentials that do not load yet are waited for, up to a minute. A throttled
    /// `DescribeStreamSummary`, as when a fleet starts at once, is repeated for up to ten minutes. Later failures are
    /// errors of the stream. If another subscription of this consumer to the same stream is closing, this waits for it
    /// to finish. With [`close_on_signals`](KinesisBroker::close_on_signals), a signal ends each of these waits, and
    /// the subscription that this returns has ended.
    ///
    /// # Errors
    ///
    /// - [`KinesisError::Invalid`]: a setting is outside of its limits. Nothing was sent, except where the service's
    ///   clock or the lease table decides: for a time in the future, a stop before the start, or an ARN in place of the
    ///   name. Streams that may be created if they are missing may exist by then.
    /// - [`KinesisError::AlreadySubscribed`]: this consumer already reads the stream over this connection. Another
    ///   [`consumer`](KinesisStream::consumer) may.
    /// - [`KinesisError::Stream`]: the stream does not exist, is being deleted, or did not become active within a
    ///   minute.
    /// - [`KinesisError::Denied`]: the credentials are wrong, do not allow to describe the stream, or could not be
    ///   loaded for a minute.
    /// - [`KinesisError::FanOut`]: the consumer of enhanced fan-out cannot be registered or used.
    /// - [`KinesisError::Service`]: the endpoint cannot be reached or fails in another way.
    /// - [`KinesisError::Store`]: the lease store cannot work as it is set up (no table, no permission, a table with
    ///   another key), or reading its leases kept failing for a minute.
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
        let consumer = Arc::clone(stream.named_consumer().unwrap_or(&self.identity.consumer));
        let (name, settings) = stream.into_validated()?;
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
        let watch = |subscription: &Subscription| {
            #[cfg(feature = "cloudwatch-metrics")]
            if let Some(reporter) = &self.reporter {
                let stats = subscription.stats_handle();
                reporter.watch_subscription(Box::new(move || stats.snapshot()));
            }
        };
        start::start_with(context, &self.connection.describes, watch).await
    }

    /// Deregisters the consumer of enhanced fan-out that [`KinesisStream::fan_out`] registered. Nothing else does: a
    /// consumer is billed for each hour until it is deregistered. It is no error if there is none.
    ///
    /// Call this when no instance uses the consumer any more. A subscription that still does registers a named consumer
    /// again. The service needs some seconds to remove it. The credentials need `kinesis:DeregisterStreamConsumer`.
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
    /// - [`KinesisError::Invalid`]: the name or the ARN cannot be that of a consumer of this stream.
    /// - [`KinesisError::FanOut`]: the service refuses, or cannot be reached.
    /// - [`KinesisError::NotConnected`]: the connection was shut down.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the consumer may be deregistered or not. Call it again.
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

    /// A publisher over this connection.
    #[must_use]
    pub fn publisher(&self) -> Publisher {
        Publisher::new(Arc::clone(&self.connection))
    }

    /// A bucket of Amazon S3 for an [`Archive`](crate::archive::Archive), with the credentials and the region of this
    /// broker, be they from a profile, SSO or a role. It does no I/O. Needs the feature `object-store-aws`.
    ///
    /// An endpoint for S3 in the environment, the profile or the `SdkConfig` applies. That of
    /// [`KinesisBroker::endpoint`] applies only with [`test_credentials`](KinesisBroker::test_credentials). For a
    /// bucket in another region, connect a broker to that region.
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
    /// [`KinesisError::Invalid`] if `bucket` is not the name of a bucket, or the endpoint for S3 is no URL.
    #[cfg(feature = "object-store-aws")]
    pub fn s3_store(&self, bucket: &str) -> Result<Arc<dyn object_store::ObjectStore>, KinesisError> {
        self.s3_store_with(bucket, |builder| builder)
    }

    /// Makes a store as [`s3_store`](Self::s3_store) does, with other options of the client: encryption headers, S3
    /// Express, or a longer timeout than 30 s. `adjust` gets the builder with the credentials, the region and the
    /// endpoint of this broker.
    ///
    /// ```no_run
    /// # use kinesis_stream::{ConnectedKinesisBroker, KinesisError};
    /// # fn example(broker: &ConnectedKinesisBroker) -> Result<(), KinesisError> {
    /// let store = broker.s3_store_with("shop-archive", |builder| builder.with_sse_kms_encryption("alias/archive"))?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// With an HTTP connector of your own, credentials are not reloaded when S3 refuses them.
    ///
    /// # Errors
    ///
    /// [`KinesisError::Invalid`] as for `s3_store`, and if the builder refuses its options.
    #[cfg(feature = "object-store-aws")]
    pub fn s3_store_with(
        &self,
        bucket: &str,
        adjust: impl FnOnce(object_store::aws::AmazonS3Builder) -> object_store::aws::AmazonS3Builder,
    ) -> Result<Arc<dyn object_store::ObjectStore>, KinesisError> {
        let config = lock(&self.connection.s3_config).clone().ok_or(KinesisError::NotConnected)?;
        Ok(Arc::new(s3::build_store(&config, bucket, adjust)?))
    }

    /// Closes every subscription that this broker made, in parallel and as [`Closer::close`](crate::Closer::close)
    /// does: the streams end, deliveries in flight can be settled for the drain time, checkpoints are written and
    /// leases released. Returns the report of each subscription, also of one that has closed before; of several with
    /// the same consumer and stream, that of the last.
    ///
    /// Subscriptions of clones continue. The connection, which clones share, closes once each connected broker was shut
    /// down and its deliveries are drained, so that their handlers can publish: publishers and sinks return
    /// [`KinesisError::NotConnected`] from then on.
    ///
    /// Then this waits for the records that a [`PublishSink`](crate::PublishSink) has accepted, if the connection has
    /// closed or the sink was dropped, as by a `forward` that has failed. The wait ends with a warning at the deadline
    /// of the close: 5 s after the longest drain, or 25 s without a subscription.
    /// [`PublishSink::close`](crate::PublishSink::close) waits without that limit, and returns failures.
    ///
    /// ```no_run
    /// # async fn example(broker: kinesis_stream::ConnectedKinesisBroker) {
    /// for report in broker.shutdown().await {
    ///     println!("{report}");
    /// }
    /// # }
    /// ```
    ///
    /// # Cancel safety
    ///
    /// Once this was polled, closing continues without it. If no other connected broker is left, the connection then
    /// closes at once, so handlers can no longer publish.
    pub async fn shutdown(self) -> Vec<CloseReport> {
        let Membership::Joined(id) = self.membership else { return Vec::new() };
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
