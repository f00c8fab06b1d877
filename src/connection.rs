//! What a broker, its clones and its publishers share: the connection, and the register of its subscriptions.
//!
//! The register holds one live subscription for each consumer and stream: two would fence each other's leases. It also
//! knows which connected broker made a subscription, because each of them closes its own ones only.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    panic::AssertUnwindSafe,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
};

use futures::future::join_all;
use tokio::{select, time::Instant};

use self::{settings::ConnectionSettings, sinks::SinkRegistry};
use crate::{
    config::stream_arn::check_region,
    error::KinesisError,
    kinesis::{Service, describe_limiter::DescribeLimiter, full_shards::FullShardLog, put_outages::PutOutages},
    state::context::SubscriptionContext,
    types::close_report::CloseReport,
    util::mutex::lock,
};

pub(crate) mod settings;
pub(crate) mod sinks;

/// A connection: new, open or closed.
#[derive(Debug, Default)]
pub(crate) struct Connection {
    state: Mutex<ConnectionState>,
    /// The state is `Closed`. A sink asks for each record.
    is_closed: AtomicBool,
    /// `Publisher` is `UnwindSafe`, which tokio's mutexes are not. These guard a turn and whole answers, so a panic
    /// leaves nothing half written.
    pub(crate) describes: AssertUnwindSafe<DescribeLimiter>,
    pub(crate) put_outages: PutOutages,
    pub(crate) full_shards: FullShardLog,
    pub(crate) sinks: SinkRegistry,
    /// The metrics of the publishers, from the first broker that has any.
    #[cfg(feature = "cloudwatch-metrics")]
    pub(crate) reporter: OnceLock<Arc<crate::cloudwatch::Reporter>>,
    /// The settings of the broker that has opened the connection.
    pub(crate) opened_with: OnceLock<ConnectionSettings>,
    /// The warnings that were logged, by stream and topic.
    warned: Mutex<BTreeSet<(String, &'static str)>>,
    /// The configuration of the first broker that connects, as far as it applies to S3.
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
    /// The connected brokers.
    brokers: BTreeSet<BrokerId>,
    /// Those of them that close their subscriptions. Handlers may publish until the last one is done.
    leaving: BTreeSet<BrokerId>,
    next_broker: BrokerId,
    /// By consumer and stream. A finished subscription stays until another one replaces it.
    subscriptions: BTreeMap<(Arc<str>, Arc<str>), RegisteredSubscription>,
}

/// Identifies a connected broker among the clones that share a connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BrokerId(u64);

/// A subscription, and the broker that made it.
#[derive(Debug)]
struct RegisteredSubscription {
    broker: BrokerId,
    context: Arc<SubscriptionContext>,
}

impl OpenConnection {
    /// Whether every broker is leaving, so that nothing new begins.
    fn is_closing(&self) -> bool {
        !self.leaving.is_empty() && self.leaving.len() == self.brokers.len()
    }
}

/// Removes a leaving broker, also if nobody waits for its subscriptions any more.
struct RemoveBrokerOnDrop<'a>(&'a Connection, BrokerId);

impl Drop for RemoveBrokerOnDrop<'_> {
    fn drop(&mut self) {
        self.0.remove_broker(self.1);
    }
}

impl Connection {
    /// The service for calls on this stream, while the connection is open. An error if the stream is in another region.
    pub(crate) fn service(&self, stream: &str) -> Result<Arc<dyn Service>, KinesisError> {
        let service = match &*lock(&self.state) {
            ConnectionState::Open(open) => Arc::clone(&open.service),
            ConnectionState::New | ConnectionState::Closed => return Err(KinesisError::NotConnected),
        };
        service.region().map_or(Ok(()), |region| check_region(stream, region))?;
        Ok(service)
    }

    /// Whether it is closed. Until then, [`service`](Self::service) keeps returning what it has returned once.
    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Acquire)
    }

    /// Whether nobody has warned of this topic for this stream. The caller then does.
    pub(crate) fn is_first_warning(&self, stream: &str, topic: &'static str) -> bool {
        lock(&self.warned).insert((stream.to_owned(), topic))
    }

    /// Whether it was never opened.
    pub(crate) fn is_new(&self) -> bool {
        matches!(*lock(&self.state), ConnectionState::New)
    }

    /// Opens a new connection with this service. An open one keeps its service, and a closed one stays closed.
    pub(crate) fn open(&self, service: Arc<dyn Service>) {
        let mut state = lock(&self.state);
        if let ConnectionState::New = *state {
            *state = ConnectionState::Open(OpenConnection {
                service,
                brokers: BTreeSet::new(),
                leaving: BTreeSet::new(),
                next_broker: BrokerId::default(),
                subscriptions: BTreeMap::new(),
            });
        }
    }

    /// Adds a connected broker. The connection stays open until each of them has [left](Self::leave).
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

    /// Registers a subscription of this broker, once the one before it of the same consumer and stream has finished
    /// closing. It is an error if that one still runs.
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
                // A subscription that is closed before its start takes no lease, so it needs no place.
                _ = context.lifecycle.wait_closing() => break,
            }
        }
        Ok(())
    }

    /// Registers a subscription, or returns the one that still has its place.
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
                open.subscriptions.insert(key, RegisteredSubscription { broker, context: Arc::clone(context) });
                Ok(None)
            }
        }
    }

    /// Closes the subscriptions of this broker and, if no other broker is left, the connection. Then sends what the
    /// sinks have accepted. Returns the report of each subscription, also of those that had closed before.
    pub(crate) async fn leave(&self, broker: BrokerId) -> Vec<CloseReport> {
        let started_at = Instant::now();
        let own = self.mark_leaving(broker);
        let remove_guard = RemoveBrokerOnDrop(self, broker);
        let reports = join_all(own.iter().map(|context| context.close())).await;
        drop(remove_guard);
        self.sinks.flush_all(self.is_closed(), sinks::wait_for_deadline(&own, started_at)).await;
        reports
    }

    /// Notes that a broker leaves. Returns its subscriptions.
    fn mark_leaving(&self, broker: BrokerId) -> Vec<Arc<SubscriptionContext>> {
        let mut state = lock(&self.state);
        let ConnectionState::Open(open) = &mut *state else { return Vec::new() };
        open.leaving.insert(broker);
        let is_own = |registered: &&RegisteredSubscription| registered.broker == broker;
        open.subscriptions.values().filter(is_own).map(|own| Arc::clone(&own.context)).collect()
    }

    /// Removes a broker, and closes the connection if it was the last one.
    fn remove_broker(&self, broker: BrokerId) {
        let mut state = lock(&self.state);
        let ConnectionState::Open(open) = &mut *state else { return };
        open.brokers.remove(&broker);
        open.leaving.remove(&broker);
        if open.brokers.is_empty() {
            // Dropped outside of the lock.
            let closed = mem::replace(&mut *state, ConnectionState::Closed);
            self.is_closed.store(true, Ordering::Release);
            drop(state);
            drop(closed);
        }
    }
}
