//! Kinesis in this process: ferrokinesis behind four layers.
//!
//! From the client inwards:
//!
//! 1. `cbor`: JSON for the other layers, whatever the client speaks;
//! 2. [`faults`]: the faults that a test injects, and the log of calls;
//! 3. the put lock: one `PutRecord` or `PutRecords` at a time. Without it the emulator can deadlock (a reader and a
//!    writer of one stream), and a reader at the tip can overtake a record that has a number but is not stored yet;
//! 4. `faithful`: corrects the responses in which the emulator differs from the service.

use std::{io, ops::Deref, sync::Arc};

use axum::{
    Router,
    extract::{DefaultBodyLimit, Request, State},
    middleware::{Next, from_fn, from_fn_with_state},
    response::Response,
};
use ferrokinesis::store::StoreOptions;
use tokio::{sync::Mutex, time::Duration};

use crate::{
    cbor,
    faithful::{self, Faithful, SubscriptionTimes},
    faults::{self, Faults},
    harness::{ENDPOINT_VARIABLE, Harness},
    op::Op,
    server::Server,
    wire::BODY_LIMIT,
};

/// An empty Kinesis in this process. It stops when it and every [`Harness`] taken from it are dropped.
///
/// An `Emulator` derefs to its [`Harness`].
#[derive(Clone, Debug)]
pub struct Emulator {
    harness: Harness,
    faults: Faults,
}

impl Emulator {
    /// Starts an emulator with the defaults of [`Builder`].
    ///
    /// # Panics
    /// The system gives no port or no thread.
    #[must_use]
    pub fn start() -> Self {
        Self::builder().start()
    }

    /// Configures an emulator that differs from the defaults.
    pub fn builder() -> Builder {
        Builder::default()
    }

    /// The fault layer of this emulator. It starts without rules.
    #[must_use]
    pub fn faults(&self) -> &Faults {
        &self.faults
    }

    /// The harness alone. The emulator runs as long as it exists.
    #[must_use]
    pub fn into_harness(self) -> Harness {
        self.harness
    }
}

impl Harness {
    /// The server that `KINESIS_STREAM_ENDPOINT` names, which other tests may share, or else a new emulator.
    ///
    /// # Panics
    /// The emulator does not start.
    #[must_use]
    pub fn from_env() -> Self {
        match std::env::var(ENDPOINT_VARIABLE) {
            Ok(endpoint) => Self::at(endpoint),
            Err(_) => Emulator::start().into_harness(),
        }
    }
}

impl Deref for Emulator {
    type Target = Harness;

    fn deref(&self) -> &Harness {
        &self.harness
    }
}

/// The settings of an emulator.
#[derive(Clone, Debug)]
#[must_use]
pub struct Builder {
    iterator_seconds: u64,
    transition_ms: u64,
    shards_per_page: u64,
    subscriptions: SubscriptionTimes,
    port: u16,
    /// The builder is `UnwindSafe`, and a client of the SDK is not. The builder makes no call with it.
    #[cfg(feature = "dynamodb")]
    dynamodb: Option<Arc<std::panic::AssertUnwindSafe<crate::DynamoDb>>>,
}

impl Default for Builder {
    fn default() -> Self {
        let subscriptions = SubscriptionTimes { least: Duration::ZERO, most: Duration::from_mins(5) };
        Self {
            iterator_seconds: 300,
            transition_ms: 20,
            shards_per_page: 1000,
            subscriptions,
            port: 0,
            #[cfg(feature = "dynamodb")]
            dynamodb: None,
        }
    }
}

impl Builder {
    /// How long a shard iterator lives, in seconds: 300 by default, as in the service.
    pub fn iterator_seconds(mut self, seconds: u64) -> Self {
        self.iterator_seconds = seconds;
        self
    }

    /// How long creating, updating or deleting a stream takes, in milliseconds: 20 by default.
    pub fn transition_ms(mut self, ms: u64) -> Self {
        self.transition_ms = ms;
        self
    }

    /// The maximum number of shards in one response of `ListShards`: 1,000 by default, as in the service.
    pub fn shards_per_page(mut self, shards: u64) -> Self {
        self.shards_per_page = shards;
        self
    }

    /// How long a consumer cannot subscribe to a shard again, and after how long a subscription ends. By default not at
    /// all, so that tests need not wait, and 5 minutes. The service has 5 seconds and 5 minutes.
    pub fn subscriptions_last(mut self, least: Duration, most: Duration) -> Self {
        self.subscriptions = SubscriptionTimes { least, most };
        self
    }

    /// The port on 127.0.0.1. By default 0, which takes a free one.
    pub fn port(mut self, port: u16) -> Self {
        self.port = port;
        self
    }

    /// Passes calls on DynamoDB to this server, so that one endpoint serves both services. Faults do not apply to them.
    #[cfg(feature = "dynamodb")]
    pub fn dynamodb(mut self, dynamodb: crate::DynamoDb) -> Self {
        self.dynamodb = Some(Arc::new(std::panic::AssertUnwindSafe(dynamodb)));
        self
    }

    /// Starts the emulator.
    ///
    /// # Panics
    /// The system gives no port or no thread.
    #[must_use]
    pub fn start(&self) -> Emulator {
        self.try_start().expect("an emulator needs a port")
    }

    /// Like [`start`](Self::start), without a panic.
    ///
    /// # Errors
    /// The [port](Self::port) is in use, or the system gives no port or no thread.
    pub fn try_start(&self) -> io::Result<Emulator> {
        let faults = Faults::default();
        let router = self.router(&faults);
        #[cfg(feature = "dynamodb")]
        let router = self.dynamodb.iter().fold(router, |router, dynamodb| dynamodb.beside(router));
        let server = Server::start_on("kinesis-emulator", self.port, router)?;
        Ok(Emulator { harness: Harness::on(server), faults })
    }

    fn router(&self, faults: &Faults) -> Router {
        let (emulator, store) = ferrokinesis::create_app(self.options());
        let put_lock = Arc::new(Mutex::new(()));
        emulator
            .layer(DefaultBodyLimit::max(BODY_LIMIT))
            .layer(from_fn_with_state(Faithful::new(store, self.shards_per_page, self.subscriptions), faithful::layer))
            .layer(from_fn_with_state(put_lock, one_put_at_a_time))
            .layer(from_fn_with_state(faults.clone(), faults::layer))
            .layer(from_fn(cbor::layer))
    }

    fn options(&self) -> StoreOptions {
        StoreOptions {
            create_stream_ms: self.transition_ms,
            delete_stream_ms: self.transition_ms,
            update_stream_ms: self.transition_ms,
            iterator_ttl_seconds: self.iterator_seconds,
            shard_limit: 500,
            ..StoreOptions::default()
        }
    }
}

/// The put lock.
async fn one_put_at_a_time(State(put_lock): State<Arc<Mutex<()>>>, request: Request, next: Next) -> Response {
    let _turn = match Op::of(request.headers()) {
        Op::PutRecord | Op::PutRecords => Some(put_lock.lock().await),
        _ => None,
    };
    next.run(request).await
}
