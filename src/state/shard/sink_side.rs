//! The steps of a sink that stores positions: its claim (Z1, Z2), its notes, and its failures that need a person (X2).

use std::{mem, sync::Arc};

use tokio::time::{Duration, Instant};

use crate::{
    config::redelivery::NackReason,
    error::{KinesisError, service::StoreError},
    position::{
        marks::RepositionMark,
        resume::{SinkError, SinkKey},
        sink::{
            opening::ResumeLeaseUpdate,
            progress::{PositionUpdate, SinkProgress},
        },
    },
    state::shard::{
        denial::Denial,
        exit::Exit,
        inner::{GenerationOver, Shard},
    },
    status::stats::OngoingFailure,
    types::{id::ShardId, sink_position::SinkPosition},
};

impl Shard {
    pub(crate) fn sink_key(&self) -> SinkKey {
        let (consumer, stream) = (Arc::clone(&self.context.consumer), Arc::clone(&self.context.stream));
        SinkKey { consumer, stream, arn: self.context.arn.get().cloned(), shard: self.id.clone() }
    }

    /// Notes that the sink has granted the claim under this epoch, and what it holds.
    pub(crate) fn claimed_in_sink(&self, epoch: u64, stored: &SinkProgress) {
        self.write(|inner| {
            inner.inquiry.epoch = inner.inquiry.epoch.max(epoch);
            inner.rivalry.granted(epoch);
            inner.set_retries.denial.take_if(|denial| denial.is_of_claim());
            if let Some(term) = inner.term.as_mut().filter(|term| term.held.epoch == epoch) {
                term.sink.claimed(stored, Instant::now());
            }
        });
    }

    /// Gives the lease up, because the sink holds this epoch. The next take raises the epoch above it.
    pub(crate) fn overtaken_in_sink(&self, generation: u64, epoch: u64) {
        self.write(|inner| {
            inner.inquiry.epoch = inner.inquiry.epoch.max(epoch);
            inner.set_retries.denial.take_if(|denial| denial.is_of_claim());
            let term = inner.current(generation)?;
            term.outrank(epoch);
            let own = term.held.epoch;
            inner.rivalry.refused(own);
            Some(())
        });
        self.leave(Exit::Release { generation });
    }

    /// Reports another program in the sink, if the release of this lease shows one.
    pub(crate) fn check_for_rival(&self, epoch: u64) {
        if !self.write(|inner| inner.rivalry.is_proved_by_release(epoch)) {
            return;
        }
        let problem = format!(
            "another program with other leases stores the position of consumer {:?} for shard {} in the same sink, so \
             each skips what the other writes. Give each program its own name with `consumer`, or give the instances \
             of one program one `lease_store`",
            self.context.consumer, self.id
        );
        let error = KinesisError::invalid("consumer", problem);
        self.context.log_error("another program writes the same positions", &error);
        if let Some(told) =
            self.write(|inner| inner.rivalry.seen(error, self.context.settings.patience, Instant::now()))
        {
            self.report_lasting(told.lasted, told.error);
        }
    }

    /// The last seek of this instance, which the row may lack.
    pub(crate) fn last_seek(&self) -> Option<RepositionMark> {
        self.write(|inner| inner.seek.clone())
    }

    /// Waits until the row has a beginning that is no longer tentative. With `in_doubt_until` that is the oldest
    /// record, and a record from before that time then shows that the initial position would have skipped something.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: the renewer stores the checkpoint even if this future is dropped.
    pub(crate) async fn confirm_beginning(&self, generation: u64, in_doubt_until: Option<i64>) {
        let progress = self.write_and_wake(|inner| {
            inner.inquiry.in_doubt_until = in_doubt_until;
            let term = inner.current(generation)?;
            term.confirm_beginning(in_doubt_until.is_some());
            Some(term.progress())
        });
        if let Some(progress) = progress {
            progress.wait_for(|stored| stored.has_begun.then_some(())).await;
        }
    }

    /// Ends the doubt of [`confirm_beginning`](Self::confirm_beginning), and returns its time.
    pub(crate) fn take_doubt(&self) -> Option<i64> {
        self.write(|inner| inner.inquiry.in_doubt_until.take())
    }

    /// Notes where the shard opens, before anything is read (Z1).
    pub(crate) fn resume(&self, generation: u64, resumption: ResumeLeaseUpdate) -> Result<(), GenerationOver> {
        self.write_and_wake(|inner| inner.current(generation).map(|term| term.resume(resumption)).ok_or(GenerationOver))
    }

    /// Gives the lease up until the sink has the ends of these ancestors.
    pub(crate) fn await_ancestors(&self, generation: u64, unfinished: Vec<(ShardId, u64)>) {
        self.write(|inner| inner.inquiry.unfinished = unfinished);
        self.leave(Exit::Release { generation });
        self.context.wakeups.pass_now();
    }

    /// Takes the ancestors of [`await_ancestors`](Self::await_ancestors).
    pub(crate) fn take_unfinished(&self) -> Vec<(ShardId, u64)> {
        self.write(|inner| mem::take(&mut inner.inquiry.unfinished))
    }

    /// Notes that the sink holds this position.
    pub(crate) fn sink_has(&self, generation: u64, position: &SinkPosition) {
        self.write(|inner| {
            let Some(term) = inner.current(generation) else { return };
            term.sink_has(position.order(), Instant::now());
            inner.seek.take_if(|seek| seek.effective_from <= position.order());
        });
    }

    /// The note that is due now, with its generation. It is noted as sent.
    pub(crate) fn next_note(&self, now: Instant) -> Option<(u64, PositionUpdate)> {
        let settings = &self.context.settings;
        settings.resume_from.as_ref()?;
        self.write(|inner| {
            let note = inner.term.as_mut()?.send_note(&inner.tracker, now, settings)?;
            if note.is_end {
                inner.counts.asked(now, false);
            }
            Some((inner.tracker.generation(), note))
        })
    }

    /// Applies the answer of the sink to a note.
    pub(crate) fn noted(
        &self,
        generation: u64,
        note: &PositionUpdate,
        answer: Result<Option<SinkProgress>, SinkError>,
    ) {
        let (now, stored) = (Instant::now(), answer.as_ref().ok().and_then(Option::as_ref));
        let failures = self.write(|inner| {
            let is_end = note.is_end && generation == inner.tracker.generation();
            let term = inner.term.as_mut().filter(|term| term.held.epoch == note.epoch)?;
            let Some(stored) = stored else {
                let is_leaving = term.is_leaving();
                return Some(term.sink.failed(is_leaving, now));
            };
            term.sink.noted(stored, is_end, now);
            if is_end {
                inner.inquiry.end_stamp = Some(stored.stamp());
                inner.set_retries.denial = None;
                inner.counts.placed();
            }
            None
        });
        match (answer, failures, &note.settled_position) {
            (Ok(Some(_)), _, Some(front)) => self.sink_has(generation, front),
            (Ok(None), Some(_), _) => {
                let reason = "the sink no longer holds the claim or the position that this instance left there";
                tracing::warn!(shard = %self.id, reason, "the shard is claimed again");
                self.rewind(generation, None);
            }
            (Err(source), Some(failures), _) if note.is_end => self.sink_failed(note.epoch, failures, source),
            (Err(source), Some(failures), _) => {
                let error = self.resume_error(note.epoch, failures, source);
                self.context.log_error("the sink did not store how far the records without rows go", &error);
            }
            _ => {}
        }
    }

    /// Reports that the sink has not answered, and that the shard waits for it.
    pub(crate) fn sink_failed(&self, epoch: u64, failures: u32, source: SinkError) {
        // Only an error of this type says what can end it.
        let needs_person = source.downcast_ref().is_some_and(StoreError::may_need_operator);
        let error = self.resume_error(epoch, failures, source);
        self.context.log_error("the sink did not say where to resume", &error);
        self.report(error.clone());
        if needs_person {
            self.sink_denied(|_| error);
        }
    }

    fn resume_error(&self, epoch: u64, failures: u32, source: SinkError) -> KinesisError {
        KinesisError::resume(Arc::clone(&self.context.stream), self.id.clone(), epoch, failures, source)
    }

    /// Notes a failure of the sink that only a person can end. `error` gets the number of such failures in a row.
    pub(crate) fn sink_denied(&self, error: impl FnOnce(u32) -> KinesisError) {
        let (patience, now) = (self.context.settings.patience, Instant::now());
        if let Some(told) = self.write(|inner| Denial::note(&mut inner.set_retries.denial, error, patience, now)) {
            self.report_lasting(told.lasted, told.error);
        }
    }

    /// Notes that a write has succeeded.
    pub(crate) fn sink_accepted(&self) {
        self.write(|inner| inner.set_retries.denial = None);
    }

    /// The failure of the sink that needs a person, unless the shard has moved on.
    pub(crate) fn denial(&self) -> Option<OngoingFailure> {
        let now = Instant::now();
        self.write(|inner| {
            let denial = inner.set_retries.denial.as_ref().filter(|_| inner.is_ours());
            denial.map(|denial| denial.ongoing(now)).or_else(|| inner.rivalry.ongoing(now))
        })
    }

    pub(super) fn report_lasting(&self, lasted: Duration, source: KinesisError) {
        self.report(KinesisError::Lasting { stream: Arc::clone(&self.context.stream), lasted, source: source.into() });
    }

    /// The error for records that the sink has failed so often in a row.
    pub(crate) fn sink_error(&self, failures: u32, reason: &NackReason) -> KinesisError {
        let (stream, shard) = (Arc::clone(&self.context.stream), self.id.clone());
        KinesisError::Sink { stream, shard, failures, reason: reason.redacted().into() }
    }
}
