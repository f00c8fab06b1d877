//! [`GlueSchemas`]: lookups in the Glue Schema Registry, and what their failures mean for a record.
//!
//! **A failed lookup is an outage.** Records with cached schemas go on succeeding, so after a plain error the sink
//! would look healthy, and each record of a new version would become a dead letter.
//!
//! **An unknown id is a plain error,** and no rejection. In the wrong region every id is unknown, and
//! `pause_on_outage` can notice that only if records are retried.
//!
//! **A lookup is a task,** so that it depends on no caller, who may be cancelled or not be polled.

use std::{
    collections::HashMap,
    error::Error,
    fmt,
    panic::AssertUnwindSafe,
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

/// How long after the start of a lookup, or of their own call, callers report an outage: before the usual timeout of a
/// step, which would spend an attempt.
const CALLER_TIMEOUT: Duration = Duration::from_secs(3);

/// When a lookup is cancelled. This exceeds [`CALLER_TIMEOUT`], or a slow registry would never deliver a schema.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(15);

/// Bounds the tasks that cancelled callers leave behind.
const MAX_CONCURRENT_LOOKUPS: usize = 1_000;

type BoxedLookupError = Box<dyn Error + Send + Sync>;
type LookupFn<T> = dyn Fn(SchemaVersionId) -> BoxFuture<'static, Result<Option<T>, BoxedLookupError>> + Send + Sync;

/// A cache for the schemas of the AWS Glue Schema Registry, in whatever form `T` your lookup gives them. Clones share
/// the cache. `examples/glue.rs` is a whole consumer of Avro.
///
/// The cache keeps the 1,000 schemas that were used last. They do not expire, because a version never changes. Unknown
/// ids and failed lookups displace none of them.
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
}

/// Where the answer of a lookup arrives, and until when callers wait for it.
type InFlightSchemaLookup<T> = (watch::Receiver<Option<SchemaLookupResult<T>>>, Instant);

impl<T: Send + Sync + 'static> GlueSchemas<T> {
    /// An empty cache. `lookup` usually calls Glue's `GetSchemaVersion`, and parses the definition. It returns:
    ///
    /// - `Ok(Some(schema))` for a schema;
    /// - `Ok(None)` if Glue does not know the id (`EntityNotFoundException`);
    /// - [`HandlerError::reject`] for a schema that your program can never use, such as one of another format;
    /// - any other error if Glue is down, throttles or denies the call.
    ///
    /// To give it a client, pass a plain closure such as `move |id| look_up(client.clone(), id)`.
    pub fn new<F, Fut, E>(lookup: F) -> Self
    where
        F: Fn(SchemaVersionId) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Option<T>, E>> + Send + 'static,
        E: Into<BoxedLookupError> + 'static,
    {
        Self(Arc::new(GlueSchemasShared {
            lookup: Box::new(move |id| lookup(id).map_err(Into::into).boxed()),
            permits: Arc::new(Semaphore::new(MAX_CONCURRENT_LOOKUPS)),
            state: Mutex::new(SchemaLookupState { cache: SchemaCache::new(), in_flight: HashMap::new() }),
        }))
    }

    /// The schema with this id. Callers that miss the same id share one lookup, and its failure for 2 s.
    ///
    /// # Errors
    ///
    /// Pass the error on with `?` in `handle`, `map_retrying` or `process`. Its source names Glue and the cause.
    /// In `process`, return this error, a `Box` or an `anyhow::Error`: another type can [hide it](HandlerError).
    /// Elsewhere it is an ordinary error that ends the pipeline, so before chunks, call this in `map_retrying`.
    ///
    /// | the lookup | the error |
    /// |---|---|
    /// | fails, panics, or has run for 3 s | is [`unavailable`](HandlerError::unavailable): delivery pauses |
    /// | returns `None` | spends an attempt, as a plain error does |
    /// | rejects the schema | [rejects](HandlerError::reject) the record |
    ///
    /// At most 1,000 lookups run at a time. A call waits for at most 3 s, including any wait for its lookup to start.
    ///
    /// Keep the `timeout` of the step above 3 s, or a hung lookup spends attempts. If an earlier lookup of the id has
    /// failed, callers get that failure after the 3 s. `map_retrying` spends five attempts in about 3 s, so it soon
    /// gives up the records of an unknown id.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe. The lookup runs as a task of tokio for up to 15 s, and its result is cached even if
    /// nobody waits for it any more.
    pub async fn get(&self, id: SchemaVersionId) -> Result<Arc<T>, HandlerError> {
        let cached = lock(&self.0.state).cache.get(id, Instant::now);
        let result = match cached {
            Some(result) => result,
            // The box keeps the future of a hit small.
            None => Box::pin(self.wait_for_lookup(id)).await,
        };
        result.map_err(|failure| to_handler_error(&failure, id))
    }

    /// Joins the running lookup of this id, or starts one. Waits for at most [`CALLER_TIMEOUT`] in total.
    async fn wait_for_lookup(&self, id: SchemaVersionId) -> SchemaLookupResult<T> {
        let caller_deadline = Instant::now() + CALLER_TIMEOUT;
        let mut permit = None;
        // Only starting a lookup needs a permit. The state can change during that wait, so check it again.
        let (mut receiver, lookup_deadline) = loop {
            {
                let mut state = lock(&self.0.state);
                if let Some(result) = state.cache.get(id, Instant::now) {
                    return result;
                }
                // A closed channel is left of a task whose runtime has shut down.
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
            match timeout_at(caller_deadline, Arc::clone(&self.0.permits).acquire_owned()).await {
                Ok(acquired) => permit = Some(acquired),
                Err(_elapsed) => return self.result_after_timeout(id),
            }
        };
        drop(permit);
        _ = timeout_at(caller_deadline.min(lookup_deadline), receiver.changed()).await;
        let result = receiver.borrow().clone();
        result.unwrap_or_else(|| self.result_after_timeout(id))
    }

    /// The result for a caller whose deadline has passed. Another caller's lookup may have filled the cache meanwhile.
    fn result_after_timeout(&self, id: SchemaVersionId) -> SchemaLookupResult<T> {
        let cache = &mut lock(&self.0.state).cache;
        let cached = cache.get(id, Instant::now);
        // The failure of a slow lookup expires between two probes, so no caller might ever see it otherwise.
        cached.unwrap_or_else(|| Err(cache.last_failure(id).unwrap_or_else(|| timeout_failure(CALLER_TIMEOUT))))
    }

    async fn run_lookup(self, id: SchemaVersionId, result_tx: watch::Sender<Option<SchemaLookupResult<T>>>) {
        let lookup = AssertUnwindSafe(async { (self.0.lookup)(id).await }).catch_unwind();
        let result = match timeout(LOOKUP_TIMEOUT, lookup).await {
            Ok(Ok(Ok(schema))) => schema.map(Arc::new).ok_or(SchemaLookupError::NotFound),
            Ok(Ok(Err(error))) => match classify_error(&*error, true) {
                (FailureClass::Nack(Nack::Reject), reason) => Err(SchemaLookupError::Rejected(reason.to_string())),
                (_, reason) => Err(SchemaLookupError::Unavailable(reason.to_string())),
            },
            Ok(Err(_panic)) => Err(SchemaLookupError::Unavailable("the lookup function panicked".to_owned())),
            Err(_elapsed) => Err(timeout_failure(LOOKUP_TIMEOUT)),
        };
        let mut state = lock(&self.0.state);
        state.in_flight.remove(&id);
        state.cache.insert(id, result.clone(), Instant::now());
        result_tx.send_replace(Some(result));
    }
}

fn timeout_failure(limit: Duration) -> SchemaLookupError {
    SchemaLookupError::Unavailable(format!("no answer within {limit:?}"))
}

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
