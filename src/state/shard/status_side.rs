//! What a shard reports: its statistics, its part of the close report, and the warnings that the renewer logs.

use std::sync::{Arc, atomic::Ordering};

use tokio::time::{Duration, Instant};

use crate::{
    position::Checkpoint,
    state::shard::{
        inner::{Shard, ShardInner},
        lease_term::{LeaseTerm, reading_state::ReadingPhase},
    },
    status::{
        stats::{OngoingFailure, ShardState, ShardStats},
        warnings::{WarningCause, log_failure},
    },
    types::{
        close_report::{CloseReport, OpenShard, ReadShard},
        record::system_time,
    },
};

/// The log target that users' filters name. A target stays when its module moves.
const LOG_TARGET: &str = "kinesis_stream::state::shard::store_side";

impl Shard {
    /// A snapshot for [`SubscriptionStats`](crate::SubscriptionStats).
    pub(crate) fn stats(&self) -> ShardStats {
        let now = Instant::now();
        let (slack, service_time) = (self.context.response_slack(), self.context.service_clock.lower_bound(now));
        let stats = self.with_lock(|inner| ShardStats {
            shard: self.id.clone(),
            state: inner.state(),
            owner: inner.owner_and_epoch().map(|(owner, _)| Arc::clone(owner)),
            epoch: inner.owner_and_epoch().map(|(_, epoch)| epoch),
            behind: inner.behind(now, slack),
            work_lag: inner.work_lag(now, slack, service_time),
            delivered_until: if inner.is_rewinding() {
                None
            } else {
                inner.tracker.delivered_until().and_then(system_time)
            },
            paused: inner.term.is_some() && self.is_paused(),
            last_read: inner.counts.last_read_age(now),
            unanswered: inner.term.as_ref().and_then(|_| inner.counts.unanswered_for(now)),
            bytes_held: self.bytes_held.load(Ordering::Relaxed),
            in_flight: inner.tracker.unsettled_count(),
            oldest: inner.tracker.oldest_unsettled().map(|(number, since)| (number.clone(), now - since)),
            oldest_queued_for: inner.watch.queued_for(&inner.tracker, now),
            judgement: self.assess(inner, now),
            rejection_run: inner.rejection_run(now).map_or(0, |run| run.records),
            checkpoint: inner.counts.checkpoint.as_ref().map(|(at, since)| (at.clone(), now - *since)),
            records: inner.counts.records,
            bytes: inner.counts.bytes,
            acked: inner.counts.acked,
            given_back: inner.counts.given_back,
            reads: inner.counts.reads,
            throttles: inner.counts.throttles,
            expired_iterators: inner.counts.expired_iterators,
            redeliveries: inner.counts.redeliveries,
            spent: inner.counts.spent,
            rejected: inner.counts.rejected,
            dead_letters: inner.counts.dead_letters,
            too_old: inner.counts.too_old,
            foreign_hash_keys: inner.counts.foreign_hash_keys,
            batches: inner.counts.batches,
            halvings: inner.counts.halvings,
            overloaded: inner.counts.overloaded,
            last_error: inner.counts.last_error.as_ref().map(|(error, at)| (error.clone(), now - *at)),
        });
        ShardStats { judgement: stats.judgement.map(|assessment| self.with_dead_letter_failure(assessment)), ..stats }
    }

    /// The failing writes to the shard's lease row, if there are any.
    pub(crate) fn write_failure(&self) -> Option<OngoingFailure> {
        self.with_lock(|inner| inner.write_failure.as_ref().map(|failure| failure.ongoing(Instant::now())))
    }

    /// Whether the shard counts for the watermarks of the subscription, and its [`Tracker::acked_until`]. A shard that
    /// ended here stands in for its children until one of them is ready.
    ///
    /// [`Tracker::acked_until`]: crate::state::progress::tracker::Tracker::acked_until
    pub(crate) fn acked_until(&self) -> (bool, Option<i64>) {
        self.with_lock(|inner| {
            let is_included = match inner.state() {
                ShardState::Elsewhere => false,
                ShardState::Ended => inner.ended_here && !inner.successors.has_ready_child,
                ShardState::Released => !inner.successors.has_ready_child,
                _ => true,
            };
            (is_included, if inner.is_rewinding() { None } else { inner.tracker.acked_until() })
        })
    }

    /// Adds the shard's unsettled deliveries to the report: those in hand, and those that were nacked.
    pub(crate) fn report_unsettled(&self, report: &mut CloseReport) {
        self.with_lock(|inner| {
            let tracker = &inner.tracker;
            let unsettled = |is_nacked, deliveries| {
                let oldest = tracker.oldest_nacked(is_nacked)?.clone();
                Some(OpenShard { shard: self.id.clone(), deliveries, oldest })
            };
            report.open.extend(unsettled(false, tracker.in_flight_count()));
            report.given_back.extend(unsettled(true, tracker.unsettled_count() - tracker.in_flight_count()));
            let is_done = tracker.is_drained() && inner.term.as_ref().is_none_or(LeaseTerm::is_exhausted);
            if self.context.settings.must_reach_stop && !is_done {
                report.unfinished.push(self.id.clone());
            }
        });
    }

    /// Adds to the report up to where the shard was read, if it was opened.
    pub(crate) fn report_read(&self, report: &mut CloseReport) {
        let read = self.with_lock(|inner| {
            inner.was_opened.then(|| ReadShard {
                shard: self.id.clone(),
                last: inner.last_covered.clone(),
                ended: inner.ended_here,
            })
        });
        report.read.extend(read);
    }

    /// Warns if the shard's lease was released with deliveries in hand (B7).
    pub(crate) fn warn_if_undrained(&self) {
        let (open, is_rewound, awaits_dead_letter) = self.with_lock(|inner| {
            (
                inner.tracker.in_flight_count(),
                inner.rewound_generation == Some(inner.tracker.generation()),
                inner.tracker.awaits_dead_letter(),
            )
        });
        if open == 0 || is_rewound || self.context.lifecycle.is_closing_without_drain() {
            return;
        }
        if awaits_dead_letter {
            return self.warn_of_unwritten_dead_letter(open);
        }
        // A call that has just begun is not what has used the drain up.
        let message = if self.context.watchdog.chunk_calls.has_run_for(self.context.settings.drain_timeout / 2) {
            "the drain ran out: a call for a chunk has not ended, so the next holder repeats the unsettled records. \
             Give the call a timeout below `drain_timeout`, or raise that setting"
        } else {
            "the drain ran out: the next holder repeats the unsettled records. Flush on `LeaseToken::leaving`, or \
             raise `drain_timeout`"
        };
        let severity = self.context.warnings.severity(WarningCause::for_consumer(message));
        log_failure!(severity, target: LOG_TARGET, shard = %self.id, open, "{message}");
    }

    fn warn_of_unwritten_dead_letter(&self, open: usize) {
        let message = "the drain ran out before a dead letter was written: the next holder repeats its record. Restore \
                    the destination of the dead letters";
        let destination = self.context.settings.retries.dead_letter.as_deref().unwrap_or("dead_letter_with");
        let error = self.context.dead_letter_failure().map(tracing::field::display);
        let severity = self.context.warnings.severity(WarningCause::for_consumer(message));
        log_failure!(
            severity, target: LOG_TARGET, shard = %self.id, open, dead_letter = %destination, error, "{message}"
        );
    }

    /// Warns of a shard whose reads have had no answer for long (R9).
    pub(crate) fn warn_if_unanswered(&self, now: Instant) {
        let lasted = self.with_lock(|inner| {
            let is_read = inner.term.as_ref().is_some_and(|term| term.view().reading.counts_toward_max_leases());
            if is_read { inner.counts.take_unanswered_warning(now) } else { None }
        });
        if let Some(lasted) = lasted {
            let last_throttle = self.with_lock(|inner| inner.counts.last_throttle());
            tracing::warn!(
                target: LOG_TARGET, stream = %self.context.stream, shard = %self.id, ?lasted, last_throttle,
                "the reads of a shard have had no answer for long: they are throttled, hang or fail, or an \
                 exactly-once sink has not said where to resume; `stats()` shows when one succeeds"
            );
        }
    }
}

impl ShardInner {
    /// How far reading is behind the tip. A shard of which nothing more is read does not fall behind.
    fn behind(&self, now: Instant, slack: Duration) -> Option<Duration> {
        let is_read = !self.term.as_ref()?.is_exhausted();
        if is_read { self.counts.behind(now, slack) } else { Some(Duration::ZERO) }
    }

    /// See [`ShardStats::work_lag`].
    pub(super) fn work_lag(&self, now: Instant, slack: Duration, service_time: Option<i64>) -> Option<Duration> {
        self.tracker.lag(now, service_time).max(self.behind(now, slack))
    }

    /// Whether the tracker still counts records as delivered that will be read again, once the lease is released (B8).
    pub(super) fn is_rewinding(&self) -> bool {
        self.rewound_generation == Some(self.tracker.generation())
    }

    pub(super) fn state(&self) -> ShardState {
        match self.term.as_ref().map(LeaseTerm::view).filter(|term| term.reading != ReadingPhase::WriteOnly) {
            Some(term) if term.is_leaving => ShardState::Draining,
            Some(term) if term.reading.is_at_end() => ShardState::Ending,
            Some(term) if term.reading.is_at_tip() => ShardState::AtTip,
            Some(_) => ShardState::Reading,
            None if matches!(self.counts.checkpoint, Some((Checkpoint::ShardEnd, _))) => ShardState::Ended,
            None if self.other_owner.is_some() => ShardState::Elsewhere,
            None => ShardState::Released,
        }
    }

    /// The holder of the shard and its epoch, as far as this instance knows.
    fn owner_and_epoch(&self) -> Option<(&Arc<str>, u64)> {
        match &self.term {
            Some(term) => Some((&term.held.owner, term.held.epoch)),
            None => self.other_owner.as_ref().map(|(owner, epoch)| (owner, *epoch)),
        }
    }
}
