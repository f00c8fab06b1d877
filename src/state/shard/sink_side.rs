//! The steps of a sink that stores positions: its claim (Z1, Z2), and its failures that need a person (X2).

use std::sync::Arc;

use tokio::time::{Duration, Instant};

use crate::{
    config::redelivery::Reason,
    error::KinesisError,
    position::{
        marks::{Marks, Quiet, Resumption},
        resume::SinkKey,
    },
    state::shard::{denial::Denial, inner::Shard},
    status::stats::OngoingFailure,
    types::sink_position::SinkPosition,
};

impl Shard {
    pub(crate) fn sink_key(&self) -> SinkKey {
        let (consumer, stream) = (Arc::clone(&self.context.consumer), Arc::clone(&self.context.stream));
        SinkKey { consumer, stream, arn: self.context.arn.get().cloned(), shard: self.id.clone() }
    }

    /// Notes an epoch that the sink holds. The next take of the shard raises the epoch above it.
    pub(crate) fn claimed_in_sink(&self, epoch: u64) {
        self.write(|inner| {
            inner.sink_epoch = inner.sink_epoch.max(epoch);
            inner.set_retries.denial.take_if(|denial| denial.is_of_claim());
        });
    }

    /// Notes that the sink holds an epoch that is not below that of this generation.
    pub(crate) fn overtaken_in_sink(&self, generation: u64, epoch: u64) {
        self.claimed_in_sink(epoch);
        self.write(|inner| inner.current(generation).map(|term| term.outrank(epoch)));
    }

    /// Where the shard resumes if the sink has this position, and the row had this quiet stretch (Z1).
    pub(crate) fn resume(
        &self,
        generation: u64,
        position: Option<&SinkPosition>,
        quiet: Option<Quiet>,
    ) -> Option<Resumption> {
        self.write_and_wake(|inner| {
            let known = Marks { quiet, moved: inner.seek.clone() };
            inner.current(generation)?.resume(position, known)
        })
    }

    /// Notes that the sink holds this position.
    pub(crate) fn sink_has(&self, generation: u64, position: &SinkPosition) {
        self.write(|inner| {
            let Some(term) = inner.current(generation) else { return };
            term.sink_has(position.order());
            inner.seek.take_if(|seek| seek.from <= position.order());
        });
    }

    /// Notes a failure of the sink that only a person can end. `error` gets the number of such failures in a row.
    pub(crate) fn sink_denied(&self, error: impl FnOnce(u32) -> KinesisError) {
        let (patience, now) = (self.context.settings.patience, Instant::now());
        if let Some(told) = self.write(|inner| Denial::note(&mut inner.set_retries.denial, error, patience, now)) {
            self.report_lasting(told.lasted, told.error);
        }
    }

    /// Notes that a write has succeeded.
    #[cfg(any(feature = "object-store", feature = "postgres"))]
    pub(crate) fn sink_accepted(&self) {
        self.write(|inner| inner.set_retries.denial = None);
    }

    /// The failure of the sink that needs a person, unless the shard has moved on.
    pub(crate) fn denial(&self) -> Option<OngoingFailure> {
        self.write(|inner| Some(inner.set_retries.denial.as_ref().filter(|_| inner.is_ours())?.ongoing(Instant::now())))
    }

    pub(super) fn report_lasting(&self, lasted: Duration, source: KinesisError) {
        self.report(KinesisError::Lasting { stream: Arc::clone(&self.context.stream), lasted, source: source.into() });
    }

    /// The error for records that the sink has failed so often in a row.
    pub(crate) fn sink_error(&self, failures: u32, reason: &Reason) -> KinesisError {
        let (stream, shard) = (Arc::clone(&self.context.stream), self.id.clone());
        KinesisError::Sink { stream, shard, failures, reason: reason.redacted().into() }
    }
}
