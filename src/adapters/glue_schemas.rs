//! [`GlueSchemas`] caches lookups in the Glue Schema Registry, and maps lookup failures to handler errors.
//!
//! **A failed lookup is reported as an outage.** Records with cached schemas continue to succeed, so with a plain error
//! the sink would appear healthy, and every record with a new schema version would become a dead letter.
//!
//! **An unknown id is a plain error,** not a rejection. In the wrong region every id is unknown, and the breaker
//! can only detect that if the records are retried.
//!
//! **Each lookup runs in a spawned task,** so that it makes progress even if its callers are cancelled or not polled.

use std::{
    collections::HashMap,
    error::Error,
    fmt,
    panic::AssertUnwindSafe,
    pin::pin,
    sync::{Arc, Mutex},
};

use futures::{FutureExt, TryFutureExt, future::BoxFuture};
use tokio::{
    sync::{Semaphore, watch},
    time::{Duration, Instant, timeout, timeout_at},
};

use self::cache::{SchemaCache, SchemaLookupError, SchemaLookupResult};
use crate::{
    adapters::calls::handler_error::{FailureClass, HandlerError, classify_error},
    delivery::step::Nack,
    payload::SchemaVersionId,
    util::mutex::lock,
};

mod cache;

/// How long after the start of a lookup its callers report an outage. This is shorter than a typical step timeout,
/// which would use up one of the record's attempts.
const CALLER_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a lookup may run before it is cancelled. This must exceed [`CALLER_TIMEOUT`], or lookups in a slow registry
/// would never complete.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(15);

/// The maximum number of concurrent lookup tasks. This bounds the tasks that outlive their cancelled callers.
const MAX_CONCURRENT_LOOKUPS: usize = 1_000;

type BoxedLookupError = Box<dyn Error + Send + Sync>;
type LookupFn<T> = dyn Fn(SchemaVersionId) -> BoxFuture<'static, Result<Option<T>, BoxedLookupError>> + Send + Sync;

/// A cache for schemas from the AWS Glue Schema Registry.
///
/// `T` is the form in which your lookup function returns a schema. Clones share the same cache. See `examples/glue.rs`
/// for a complete Avro consumer.
///
/// The cache holds the 1,000 most recently used schemas. They do not expire, because a schema version never changes.
/// Unknown ids and failed lookups never evict a schema.
///
/// ```
/// use kinesis_stream::{GlueSchemas, payload, prelude::*};
/// # async fn get_schema_version(id: payload::SchemaVersionId) -> anyhow::Result<Option<String>> { Ok(None) }
/// # async fn store(schema: &str, body: &[u8]) -> anyhow::Result<()> { Ok(()) }
///
/// async fn consume(records: Subscription) -> Result<(), KinesisError> {
///     let schemas = GlueSchemas::new(get_schema_version);
///     let handled = records.handle(32, async move |delivery| {
///         let record = payload::glue_at_most(delivery.payload(), 4 << 20).map_err(HandlerError::reject)?;
///         let schema = schemas.get(record.schema_version_id).await?;
///         store(&schema, &record.body).await
///     });
///     handled.await.map(drop)
/// }
/// ```
pub struct GlueSchemas<T>(Arc<GlueSchemasShared<T>>);

struct GlueSchemasShared<T> {
    lookup: Box<LookupFn<T>>,
    permits: Arc<Semaphore>,
    state: Mutex<SchemaLookupState<T>>,
}

struct SchemaLookupState<T> {
    cache: SchemaCache<T>,
    in_flight: HashMap<SchemaVersionId, InFlightSchemaLookup<T>>,
    /// The number of lookups that the registry has answered, which excludes those that ended as `Unavailable`.
    answers: u64,
}

/// The receiver for a running lookup's result, and the deadline until which callers wait for that result.
type InFlightSchemaLookup<T> = (watch::Receiver<Option<SchemaLookupResult<T>>>, Instant);

impl<T: Send + Sync + 'static> GlueSchemas<T> {
    /// Creates an empty cache.
    ///
    /// `lookup` typically calls Glue's `GetSchemaVersion` and parses the definition. It returns:
    ///
    /// - `Ok(Some(schema))` if the schema was found;
    /// - `Ok(None)` if the id does not exist in Glue (`EntityNotFoundException`);
    /// - [`HandlerError::reject`] for a schema that your program can never use, such as a schema in another format;
    /// - any other error if Glue is down, or throttles or denies the call.
    ///
    /// To use a client in the lookup, pass a plain closure such as `move |id| look_up(client.clone(), id)`.
    pub fn new<F, Fut, E>(lookup: F) -> Self
    where
        F: Fn(SchemaVersionId) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Option<T>, E>> + Send + 'static,
        E: Into<BoxedLookupError> + 'static,
    {
        Self(Arc::new(GlueSchemasShared {
            lookup: Box::new(move |id| lookup(id).map_err(Into::into).boxed()),
            permits: Arc::new(Semaphore::new(MAX_CONCURRENT_LOOKUPS)),
            state: Mutex::new(SchemaLookupState { cache: SchemaCache::new(), in_flight: HashMap::new(), answers: 0 }),
        }))
    }

    /// Returns the schema with the given id, looking it up if it is not cached.
    ///
    /// Concurrent cache misses for the same id share a single lookup. A failed lookup is cached for 2 s.
    ///
    /// # Errors
    ///
    /// Propagate the error with `?` in `handle`, `map_retrying` or `process`. The error's source names Glue and the
    /// cause. In `process`, return this error, a `Box` or an `anyhow::Error`, because another error type can [hide
    /// it](HandlerError). Anywhere else it is an ordinary error that ends the pipeline, so in a pipeline that collects
    /// chunks, call this method in an upstream `map_retrying`.
    ///
    /// | the lookup | the error |
    /// |---|---|
    /// | fails, panics, or has run for 3 s | is [`unavailable`](HandlerError::unavailable): delivery pauses |
    /// | returns `None` | uses an attempt, like any plain error |
    /// | rejects the schema | [rejects](HandlerError::reject) the record |
    ///
    /// At most 1,000 lookups run concurrently, and further calls wait for their turn. A call fails as `unavailable`
    /// after 3 s if Glue has answered no lookup of any id since the call began. Otherwise the wait for its turn has no
    /// limit, and the 3 s start with its lookup.
    ///
    /// Keep the step's `timeout` above 3 s, or a hung lookup uses up attempts. If more than 1,000 ids can be missing at
    /// once, add the wait for a turn. If the 3 s elapse and an earlier lookup of the id has failed, callers get that
    /// earlier failure. `map_retrying` uses five attempts in about 15 s, so records with an unknown id are soon set
    /// aside.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe. The lookup runs in a tokio task for up to 15 s, and its result is cached even if no
    /// caller is still waiting for it.
    pub async fn get(&self, id: SchemaVersionId) -> Result<Arc<T>, HandlerError> {
        let cached = lock(&self.0.state).cache.get(id, Instant::now);
        let result = match cached {
            Some(result) => result,
            // Box the slow path to keep the future small for cache hits.
            None => Box::pin(self.wait_for_lookup(id)).await,
        };
        result.map_err(|failure| to_handler_error(&failure, id))
    }

    /// Handles a schema cache miss. Gives up after [`CALLER_TIMEOUT`] if the registry has answered nothing by then,
    /// because hanging lookups keep their permits for [`LOOKUP_TIMEOUT`]. An unconditional limit would fail a large
    /// burst of lookups in a working registry.
    async fn wait_for_lookup(&self, id: SchemaVersionId) -> SchemaLookupResult<T> {
        let answers = || lock(&self.0.state).answers;
        let earlier_answers = answers();
        let mut lookup = pin!(self.join_or_start_lookup(id));
        match timeout(CALLER_TIMEOUT, &mut lookup).await {
            Ok(result) => result,
            Err(_elapsed) if answers() == earlier_answers => self.result_after_timeout(id),
            Err(_elapsed) => lookup.await,
        }
    }

    /// Joins the in-flight lookup for `id`, or starts a lookup, and waits until the deadline of that lookup.
    async fn join_or_start_lookup(&self, id: SchemaVersionId) -> SchemaLookupResult<T> {
        let mut permit = None;
        // Only starting a lookup needs a permit. The state can change while waiting for the permit, so check it again
        // afterwards.
        let (mut receiver, lookup_deadline) = loop {
            {
                let mut state = lock(&self.0.state);
                if let Some(result) = state.cache.get(id, Instant::now) {
                    return result;
                }
                // A closed channel means that the lookup task was dropped when its runtime shut down, so ignore the
                // entry.
                if let Some(in_flight) = state.in_flight.get(&id).filter(|(receiver, _)| receiver.has_changed().is_ok())
                {
                    break in_flight.clone();
                }
                if let Some(permit) = permit.take() {
                    let (sender, receiver) = watch::channel(None);
                    let in_flight = (receiver, Instant::now() + CALLER_TIMEOUT);
                    state.in_flight.insert(id, in_flight.clone());
                    tokio::spawn(self.clone().run_lookup(id, sender).map(|()| drop(permit)));
                    break in_flight;
                }
            }
            permit = Arc::clone(&self.0.permits).acquire_owned().await.ok();
        };
        drop(permit);
        _ = timeout_at(lookup_deadline, receiver.changed()).await;
        let result = receiver.borrow().clone();
        result.unwrap_or_else(|| self.result_after_timeout(id))
    }

    /// Returns the result for a caller whose deadline has passed: the cached result if another caller's lookup has
    /// finished in the meantime, otherwise the last failure for `id`, or else a timeout error.
    fn result_after_timeout(&self, id: SchemaVersionId) -> SchemaLookupResult<T> {
        let cache = &mut lock(&self.0.state).cache;
        let cached = cache.get(id, Instant::now);
        // Use the last failure even if it has expired. A slow lookup fails after its callers have timed out, and the
        // failure expires before the next probe, so otherwise no caller might ever see it.
        cached.unwrap_or_else(|| Err(cache.last_failure(id).unwrap_or_else(|| timeout_failure(CALLER_TIMEOUT))))
    }

    /// Runs the user's lookup function for `id`, caches the result, and sends it to the waiting callers.
    ///
    /// A panic, a run longer than [`LOOKUP_TIMEOUT`], and any error other than a rejection all count as `Unavailable`.
    async fn run_lookup(self, id: SchemaVersionId, result_tx: watch::Sender<Option<SchemaLookupResult<T>>>) {
        let lookup = AssertUnwindSafe(async { (self.0.lookup)(id).await }).catch_unwind();
        let result = match timeout(LOOKUP_TIMEOUT, lookup).await {
            Ok(Ok(Ok(schema))) => schema.map(Arc::new).ok_or(SchemaLookupError::NotFound),
            Ok(Ok(Err(error))) => match classify_error(&*error) {
                (FailureClass::Nack(Nack::Reject), reason) => Err(SchemaLookupError::Rejected(reason.to_string())),
                (_, reason) => Err(SchemaLookupError::Unavailable(reason.to_string())),
            },
            Ok(Err(_panic)) => Err(SchemaLookupError::Unavailable("the lookup function panicked".to_owned())),
            Err(_elapsed) => Err(timeout_failure(LOOKUP_TIMEOUT)),
        };
        let mut state = lock(&self.0.state);
        state.in_flight.remove(&id);
        state.answers += u64::from(!matches!(result, Err(SchemaLookupError::Unavailable(_))));
        state.cache.insert(id, result.clone(), Instant::now());
        result_tx.send_replace(Some(result));
    }
}

fn timeout_failure(limit: Duration) -> SchemaLookupError {
    SchemaLookupError::Unavailable(format!("no answer within {limit:?}"))
}

/// Converts a lookup failure into the [`HandlerError`] that decides the record's outcome: a plain failure for an
/// unknown id, a rejection for an unusable schema, and an outage otherwise.
fn to_handler_error(failure: &SchemaLookupError, id: SchemaVersionId) -> HandlerError {
    let schema = format!("the schema version {id} in the Glue Schema Registry");
    match failure {
        SchemaLookupError::NotFound => HandlerError::failed(format!(
            "cannot find {schema}: unless it was deleted, check the region and the account"
        )),
        SchemaLookupError::Rejected(cause) => HandlerError::reject(format!("cannot use {schema}: {cause}")),
        SchemaLookupError::Unavailable(cause) => HandlerError::unavailable(format!("cannot look up {schema}: {cause}")),
    }
}

impl<T> Clone for GlueSchemas<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<T> fmt::Debug for GlueSchemas<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GlueSchemas").finish_non_exhaustive()
    }
}
