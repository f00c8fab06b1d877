//! The cache of schema lookup results, with its eviction and expiry rules. The logic is pure: callers pass the time in.
//!
//! **Ids come from payloads,** so the number of unknown ids is unbounded. Failures are therefore cached separately,
//! with their own size limit, and never evict a schema.

use std::{collections::HashMap, sync::Arc};

use tokio::time::{Duration, Instant};

use crate::payload::SchemaVersionId;

const MAX_CACHED_SCHEMAS: usize = 1_000;
const MAX_CACHED_FAILURES: usize = 1_000;

/// How long a failure is served from the cache, so that a burst of records with the same id causes only one lookup.
const FAILURE_TTL: Duration = Duration::from_secs(2);

pub(super) type SchemaLookupResult<T> = Result<Arc<T>, SchemaLookupError>;

/// The reason why a schema lookup failed. The strings describe the cause.
#[derive(Clone)]
pub(super) enum SchemaLookupError {
    /// The registry has no such id. The record uses an attempt.
    NotFound,
    /// The user's lookup function can never use the schema, so the record is rejected.
    Rejected(String),
    /// The lookup failed, panicked or timed out, which counts as an outage.
    Unavailable(String),
}

/// An LRU cache of schemas, and a separate short-lived cache of lookup failures.
pub(super) struct SchemaCache<T> {
    /// Each schema, with the value of `use_counter` at its last use.
    schemas: HashMap<SchemaVersionId, (Arc<T>, u64)>,
    use_counter: u64,
    /// Each failure, with its expiry time.
    failures: HashMap<SchemaVersionId, (SchemaLookupError, Instant)>,
}

impl<T> SchemaCache<T> {
    pub(super) fn new() -> Self {
        Self { schemas: HashMap::new(), use_counter: 0, failures: HashMap::new() }
    }

    /// Returns the cached schema or unexpired failure for `id`, or `None` on a miss. `now` is a closure so that a
    /// schema hit does not read the clock.
    pub(super) fn get(&mut self, id: SchemaVersionId, now: impl FnOnce() -> Instant) -> Option<SchemaLookupResult<T>> {
        if let Some((schema, last_use)) = self.schemas.get_mut(&id) {
            self.use_counter += 1;
            *last_use = self.use_counter;
            return Some(Ok(Arc::clone(schema)));
        }
        let (failure, expiry) = self.failures.get(&id)?;
        (now() < *expiry).then(|| Err(failure.clone()))
    }

    /// Returns the last failure for `id`, even if it has expired.
    pub(super) fn last_failure(&self, id: SchemaVersionId) -> Option<SchemaLookupError> {
        self.failures.get(&id).map(|(failure, _)| failure.clone())
    }

    /// Caches a lookup result. If the cache is full, a new schema evicts the least recently used schema, and a new
    /// failure evicts all failures.
    pub(super) fn insert(&mut self, id: SchemaVersionId, result: SchemaLookupResult<T>, now: Instant) {
        match result {
            Ok(schema) => {
                if self.schemas.len() == MAX_CACHED_SCHEMAS {
                    let oldest = self.schemas.values().map(|(_, last_use)| *last_use).min();
                    self.schemas.retain(|_, (_, last_use)| Some(*last_use) != oldest);
                }
                self.use_counter += 1;
                self.schemas.insert(id, (schema, self.use_counter));
            }
            Err(failure) => {
                // Clearing all failures is harmless: their ids are just looked up again sooner.
                if self.failures.len() == MAX_CACHED_FAILURES {
                    self.failures.clear();
                }
                self.failures.insert(id, (failure, now + FAILURE_TTL));
            }
        }
    }
}
