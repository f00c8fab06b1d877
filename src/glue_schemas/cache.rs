//! Which answers of the registry are kept, and for how long. Pure.
//!
//! **Ids come from payloads,** so there can be any number of unknown ones. Failures therefore have a bound of their
//! own, and never displace a schema.

use std::{collections::HashMap, sync::Arc};

use tokio::time::{Duration, Instant};

use crate::payload::SchemaVersionId;

const MAX_CACHED_SCHEMAS: usize = 1_000;
const MAX_CACHED_FAILURES: usize = 1_000;

/// How long a failure answers for its id, so that a burst of records makes one lookup.
const FAILURE_TTL: Duration = Duration::from_secs(2);

pub(super) type SchemaLookupResult<T> = Result<Arc<T>, SchemaLookupError>;

#[derive(Clone)]
pub(super) enum SchemaLookupError {
    NotFound,
    Rejected(String),
    Unavailable(String),
}

pub(super) struct SchemaCache<T> {
    /// Each schema with the value of `uses` at its last use.
    schemas: HashMap<SchemaVersionId, (Arc<T>, u64)>,
    use_counter: u64,
    /// Each failure with the time at which it expires.
    failures: HashMap<SchemaVersionId, (SchemaLookupError, Instant)>,
}

impl<T> SchemaCache<T> {
    pub(super) fn new() -> Self {
        Self { schemas: HashMap::new(), use_counter: 0, failures: HashMap::new() }
    }

    /// The kept answer. `now` is a function so that a hit does not pay for reading the clock.
    pub(super) fn get(&mut self, id: SchemaVersionId, now: impl FnOnce() -> Instant) -> Option<SchemaLookupResult<T>> {
        if let Some((schema, last_use)) = self.schemas.get_mut(&id) {
            self.use_counter += 1;
            *last_use = self.use_counter;
            return Some(Ok(Arc::clone(schema)));
        }
        let (failure, expiry) = self.failures.get(&id)?;
        (now() < *expiry).then(|| Err(failure.clone()))
    }

    /// The last failure for this id, even if it has expired.
    pub(super) fn last_failure(&self, id: SchemaVersionId) -> Option<SchemaLookupError> {
        self.failures.get(&id).map(|(failure, _)| failure.clone())
    }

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
                // Forgetting a failure only brings its next lookup forward.
                if self.failures.len() == MAX_CACHED_FAILURES {
                    self.failures.clear();
                }
                self.failures.insert(id, (failure, now + FAILURE_TTL));
            }
        }
    }
}
