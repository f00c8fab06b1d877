//! [`PublishStats`]: a snapshot of a sink for dashboards and health checks.

use std::{sync::Arc, time::Duration};

use crate::error::KinesisError;

/// A snapshot of one sink's statistics. The counters start when the sink is created.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PublishStats {
    /// The stream that the sink publishes to.
    pub stream: Arc<str>,
    /// The number of records that were stored.
    pub published: u64,
    /// The total bytes of the stored records, including their partition keys.
    pub bytes: u64,
    /// The number of records that failed after the sink had accepted them.
    pub failed: u64,
    /// The records counted in `failed`, by the cause of their failure.
    pub failures: PublishFailures,
    /// The number of requests that were sent.
    pub requests: u64,
    /// The number of requests that have ended, successfully or not.
    pub answered: u64,
    /// The total duration of the requests counted in `answered`. Divide it by `answered` for the mean latency of a
    /// call.
    pub call_time: Duration,
    /// How many times a record was queued for a retry.
    pub retries: u64,
    /// How many request entries were throttled.
    pub throttles: u64,
    /// The number of records that are accepted and not yet settled.
    pub in_flight: u64,
    /// How much of [`max_in_flight_bytes`](crate::PublishTo::max_in_flight_bytes) the records in flight use, counted as
    /// that method describes.
    pub in_flight_bytes: usize,
    /// The number of records that wait for capacity, plus the relayed records that wait for their lease or for the
    /// redelivery of an earlier record. They are not included in `in_flight`.
    pub waiting: usize,
    /// The time since the oldest record in flight was accepted.
    pub oldest: Option<Duration>,
}

/// The numbers of records that were not published, by cause. [`PublishError`](crate::PublishError) explains the causes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PublishFailures {
    /// The service refused the record: [`KinesisError::Refused`].
    pub refused: u64,
    /// The credentials lack permission to put records: [`KinesisError::Denied`].
    pub denied: u64,
    /// The stream does not exist: [`KinesisError::Stream`].
    pub missing_stream: u64,
    /// The delivery timeout or the attempts ran out: [`KinesisError::GaveUp`].
    pub gave_up: u64,
    /// The runtime shut down before the record had a result: [`KinesisError::Interrupted`].
    pub interrupted: u64,
}

impl PublishFailures {
    /// Increments the counter for the cause of one failed record.
    pub(crate) fn count(&mut self, cause: &KinesisError) {
        let counter = match cause {
            KinesisError::Refused { .. } => &mut self.refused,
            KinesisError::Denied { .. } => &mut self.denied,
            KinesisError::Stream { .. } => &mut self.missing_stream,
            KinesisError::Interrupted { .. } | KinesisError::NotConnected => &mut self.interrupted,
            // `GaveUp` is the only other error with which an accepted record can fail.
            _ => &mut self.gave_up,
        };
        *counter += 1;
    }

    pub(crate) fn total(&self) -> u64 {
        self.refused + self.denied + self.missing_stream + self.gave_up + self.interrupted
    }
}
