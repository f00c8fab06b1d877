//! [`PublishStats`]: a snapshot of a sink for dashboards and health checks.

use std::{sync::Arc, time::Duration};

use crate::error::KinesisError;

/// A snapshot of one sink. The counters start when the sink is made.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PublishStats {
    /// The stream.
    pub stream: Arc<str>,
    /// Records that were stored.
    pub published: u64,
    /// The bytes of the records that were stored, data and keys together.
    pub bytes: u64,
    /// Records that failed after the sink had accepted them.
    pub failed: u64,
    /// The records counted in `failed`, by the cause of their failure.
    pub failures: PublishFailures,
    /// Requests that were sent.
    pub requests: u64,
    /// Requests that have ended, with or without success.
    pub answered: u64,
    /// The time that the requests counted in `answered` took together. Divide it by `answered` for the mean latency of
    /// a call.
    pub call_time: Duration,
    /// How many times a record was queued for a retry.
    pub retries: u64,
    /// How many entries of requests were throttled.
    pub throttles: u64,
    /// Records that are accepted and not yet settled.
    pub in_flight: u64,
    /// The bytes that the records in flight hold of [`max_in_flight_bytes`](crate::PublishTo::max_in_flight_bytes), as
    /// counted there.
    pub in_flight_bytes: usize,
    /// Records that wait for room, and relayed records that wait for their lease or for the redelivery of an earlier
    /// one. `in_flight` does not contain them.
    pub waiting: usize,
    /// The time since the oldest record in flight was accepted.
    pub oldest: Option<Duration>,
}

/// Records that were not published, by cause. [`PublishError`](crate::PublishError) explains the causes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PublishFailures {
    /// The service refuses the record: [`KinesisError::Refused`].
    pub refused: u64,
    /// The credentials may not put records: [`KinesisError::Denied`].
    pub denied: u64,
    /// The stream does not exist: [`KinesisError::Stream`].
    pub missing_stream: u64,
    /// The time or the attempts were used up: [`KinesisError::GaveUp`].
    pub gave_up: u64,
    /// The runtime ended first: [`KinesisError::Interrupted`].
    pub interrupted: u64,
}

impl PublishFailures {
    pub(crate) fn count(&mut self, cause: &KinesisError) {
        let counter = match cause {
            KinesisError::Refused { .. } => &mut self.refused,
            KinesisError::Denied { .. } => &mut self.denied,
            KinesisError::Stream { .. } => &mut self.missing_stream,
            KinesisError::Interrupted { .. } | KinesisError::NotConnected => &mut self.interrupted,
            // An accepted record fails with no other error.
            _ => &mut self.gave_up,
        };
        *counter += 1;
    }

    pub(crate) fn total(&self) -> u64 {
        self.refused + self.denied + self.missing_stream + self.gave_up + self.interrupted
    }
}
