//! The state shared by a broker, its clones and its publishers: the connection, and the registry of its subscriptions.
//!
//! The registry allows one live subscription per consumer and stream, because two would fence each other's leases. It
//! also records which connected broker created each subscription, because a broker closes only its own subscriptions.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    panic::AssertUnwindSafe,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
};

use futures::future::join_all;
use tokio::{select, time::Instant};

use self::sinks::SinkRegistry;
use crate::{
    client::kinesis::{Service, describe_limiter::DescribeLimiter, full_shards::FullShardLog, put_outages::PutOutages},
    config::stream_arn::check_region,
    engine::state::context::SubscriptionContext,
    error::KinesisError,
    types::close_report::CloseReport,
    util::{mutex::lock, on_drop::OnDrop},
};

pub(crate) mod settings;
pub(crate) mod sinks;

/// The Kinesis connection that a broker shares with its clones and publishers.
#[derive(Debug, Default)]
pub(crate) struct Connection {
    state: Mutex<ConnectionState>,
    /// Whether `state` is `Closed`. A `PublishSink` checks this for every record, so it is readable without the lock.
    is_closed: AtomicBool,
    /// Serializes and caches `DescribeStreamSummary` calls. `Publisher` is `UnwindSafe`, but the tokio mutexes in the
    /// limiter are not. They guard only the order of calls and complete responses, so a panic leaves nothing half
    /// written.
    pub(crate) describe_limiter: AssertUnwindSafe<DescribeLimiter>,
    pub(crate) put_outages: PutOutages,
    pub(crate) full_shards: FullShardLog,
    pub(crate) sinks: SinkRegistry,
    /// The reporter for publisher metrics, from the first broker that has CloudWatch metrics configured.
    #[cfg(feature = "cloudwatch-metrics")]
    pub(crate) reporter: std::sync::OnceLock<Arc<crate::monitoring::cloudwatch::Reporter>>,
    /// The warnings already logged, by stream and topic.
    warned: Mutex<BTreeSet<(String, &'static str)>>,
    /// The parts of the first connected broker's configuration that apply to S3.
    #[cfg(feature = "object-store-aws")]
    pub(crate) s3_config: Mutex<Option<aws_config::SdkConfig>>,
}

#[derive(Debug, Default)]
enum ConnectionState {
    #[default]
    New,
    Open(OpenConnection),
    Closed,
}

#[derive(Debug)]
struct OpenConnection {
    service: Arc<dyn Service>,
    brokers: BTreeSet<BrokerId>,
    /// The subset of `brokers` that are closing their subscriptions. Handlers may publish until the last broker is
    /// removed.
    leaving: BTreeSet<BrokerId>,
    next_broker: BrokerId,
    /// Keyed by consumer and stream. A finished subscription stays until a new subscription replaces it.
    subscriptions: BTreeMap<(Arc<str>, Arc<str>), RegisteredSubscription>,
    /// For each broker, the first unreported error of a job whose subscription was replaced.
    failed_jobs: BTreeMap<BrokerId, KinesisError>,
}

/// Identifies a connected broker among the clones that share a connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BrokerId(u64);

#[derive(Debug)]
struct RegisteredSubscription {
    broker: BrokerId,
    context: Arc<SubscriptionContext>,
}

impl OpenConnection {
    /// Returns whether every broker is leaving, in which case no new broker may join.
    fn is_closing(&self) -> bool {
        !self.leaving.is_empty() && self.leaving.len() == self.brokers.len()
    }
}

impl Connection {
    /// Returns the Kinesis client for calls on `stream`. Fails if the connection is not open, or if `stream` is an ARN
    /// in another region.
    pub(crate) fn service(&self, stream: &str) -> Result<Arc<dyn Service>, KinesisError> {
        let service = match &*lock(&self.state) {
            ConnectionState::Open(open) => Arc::clone(&open.service),
            ConnectionState::New | ConnectionState::Closed => return Err(KinesisError::NotConnected),
        };
        service.region().map_or(Ok(()), |region| check_region(stream, region))?;
        Ok(service)
    }

    /// Returns whether the connection is closed. Until it is, [`service`](Self::service) always returns the same
    /// client, so callers may cache it.
    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Acquire)
    }

    /// Returns `true` on the first call for this stream and topic, in which case the caller should log the warning.
    pub(crate) fn is_first_warning(&self, stream: &str, topic: &'static str) -> bool {
        lock(&self.warned).insert((stream.to_owned(), topic))
    }

    pub(crate) fn is_new(&self) -> bool {
        matches!(*lock(&self.state), ConnectionState::New)
    }

    pub(crate) fn open(&self, service: Arc<dyn Service>) {
        let mut state = lock(&self.state);
        if let ConnectionState::New = *state {
            *state = ConnectionState::Open(OpenConnection {
                service,
                brokers: BTreeSet::new(),
                leaving: BTreeSet::new(),
                next_broker: BrokerId::default(),
                subscriptions: BTreeMap::new(),
                failed_jobs: BTreeMap::new(),
            });
        }
    }

    /// Adds a connected broker and returns its id. The connection stays open until every broker has
    /// [left](Self::leave).
    pub(crate) fn join(&self) -> Result<BrokerId, KinesisError> {
        let mut state = lock(&self.state);
        let ConnectionState::Open(open) = &mut *state else { return Err(KinesisError::NotConnected) };
        if open.is_closing() {
            return Err(KinesisError::NotConnected);
        }
        let broker = open.next_broker;
        open.next_broker = BrokerId(broker.0 + 1);
        open.brokers.insert(broker);
        Ok(broker)
    }

    /// Registers a subscription of `broker`. If an earlier subscription with the same consumer and stream is closing,
    /// waits for that close to finish. Fails with `AlreadySubscribed` if the earlier subscription is still running.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: a dropped future registers nothing.
    pub(crate) async fn register_subscription(
        &self,
        broker: BrokerId,
        context: &Arc<SubscriptionContext>,
    ) -> Result<(), KinesisError> {
        while let Some(other) = self.try_register(broker, context)? {
            if other.lifecycle.is_running() {
                let (consumer, stream) = (Arc::clone(&context.consumer), Arc::clone(&context.stream));
                return Err(KinesisError::AlreadySubscribed { consumer, stream });
            }
            select! {
                biased;
                _ = other.lifecycle.wait_over() => {}
                // A subscription that is closed before it starts takes no lease, so it need not be registered.
                _ = context.lifecycle.wait_closing() => break,
            }
        }
        Ok(())
    }

    /// Registers a subscription and returns `None`, or returns the unfinished subscription that is already registered
    /// for the same consumer and stream.
    ///
    /// A newly registered subscription shares its `siblings` with any subscription that has the same consumer, owner
    /// and lease store. `siblings` is the state that such subscriptions to different streams have in common.
    fn try_register(
        &self,
        broker: BrokerId,
        context: &Arc<SubscriptionContext>,
    ) -> Result<Option<Arc<SubscriptionContext>>, KinesisError> {
        let mut state = lock(&self.state);
        let ConnectionState::Open(open) = &mut *state else { return Err(KinesisError::NotConnected) };
        if open.leaving.contains(&broker) {
            return Err(KinesisError::NotConnected);
        }
        let key = (Arc::clone(&context.consumer), Arc::clone(&context.stream));
        match open.subscriptions.get(&key) {
            Some(other) if !other.context.lifecycle.is_over() => Ok(Some(Arc::clone(&other.context))),
            _ => {
                let mut others = open.subscriptions.values().map(|other| &other.context);
                if let Some(sibling) = others.find(|other| other.is_sibling_of(context)) {
                    context.siblings.get_or_init(|| Arc::clone(sibling.siblings()));
                }
                let new = RegisteredSubscription { broker, context: Arc::clone(context) };
                if let Some(old) = open.subscriptions.insert(key, new)
                    && let Err(error) = old.context.outcome_when_replaced(&context.settings)
                {
                    open.failed_jobs.entry(old.broker).or_insert(error);
                }
                Ok(None)
            }
        }
    }

    /// Closes the subscriptions of `broker`, and the connection too if no other broker is left. Then flushes the
    /// records that `PublishSink`s have accepted. Returns a report for each subscription, including subscriptions that
    /// closed earlier. This implements `ConnectedKinesisBroker::shutdown`.
    pub(crate) async fn leave(&self, broker: BrokerId) -> Result<Vec<CloseReport>, KinesisError> {
        let started_at = Instant::now();
        let (own, failed_job) = self.mark_leaving(broker);
        // The broker must also be removed if this future is cancelled.
        let remove_guard = OnDrop(|| self.remove_broker(broker));
        let reports = join_all(own.iter().map(|context| context.close())).await;
        drop(remove_guard);
        self.sinks.flush_all(self.is_closed(), sinks::wait_for_deadline(&own, started_at)).await?;
        failed_job.map_or(Ok(()), Err)?;
        own.iter().try_for_each(|context| context.outcome_at_shutdown())?;
        Ok(reports)
    }

    /// Marks `broker` as leaving, so that it can register no more subscriptions, and returns its subscriptions and the
    /// error of a replaced job.
    fn mark_leaving(&self, broker: BrokerId) -> (Vec<Arc<SubscriptionContext>>, Option<KinesisError>) {
        let mut state = lock(&self.state);
        let ConnectionState::Open(open) = &mut *state else { return (Vec::new(), None) };
        open.leaving.insert(broker);
        let is_own = |registered: &&RegisteredSubscription| registered.broker == broker;
        let own = open.subscriptions.values().filter(is_own).map(|own| Arc::clone(&own.context)).collect();
        (own, open.failed_jobs.remove(&broker))
    }

    fn remove_broker(&self, broker: BrokerId) {
        let mut state = lock(&self.state);
        let ConnectionState::Open(open) = &mut *state else { return };
        open.brokers.remove(&broker);
        open.leaving.remove(&broker);
        if open.brokers.is_empty() {
            // Drop the old state only after releasing the lock.
            let closed = mem::replace(&mut *state, ConnectionState::Closed);
            self.is_closed.store(true, Ordering::Release);
            drop(state);
            drop(closed);
        }
    }
}
