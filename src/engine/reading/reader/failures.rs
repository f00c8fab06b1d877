//! Handles a reader's failed calls, and checkpoints that have expired or are refused.

use std::{
    mem,
    sync::{Arc, atomic::Ordering},
};

use tokio::time::{Duration, Instant, timeout};

use super::{CheckpointLoss, ReadCursor, ReadStep, ShardReader, response::ReadResponse};
use crate::{
    engine::{
        reading::{
            expired_position::{Continuity, ExpiredPositionDetector, PageTimes},
            giving_up::{GiveUpContext, ReadRetryDecision},
            pacing::ReadOutcome,
            quiet::QuietStretch,
        },
        state::{service::retention::RetentionUnavailable, shard::LeaveReason},
    },
    error::{
        KinesisError,
        chain::ErrorChain,
        service::{Action, FailureKind, ServiceFailure},
    },
    monitoring::status::warnings::{WarningCause, log_failure},
    position::{Origin, Position, RequestedPosition},
    types::{extended_sequence_number::ExtendedSequenceNumber, id::SequenceNumber},
    util::{backoff::exponential_backoff, clock::to_millis},
};

/// The number of consecutive iterators that may expire before an error is reported (R8).
const MAX_UNREPORTED_EXPIRIES: u32 = 2;

const EXPIRY_BACKOFF_RANGE: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(30)];

/// Kinesis retains records for at least a day.
const MIN_RETENTION: Duration = Duration::from_hours(24);

impl ShardReader {
    /// The pacer enforces the backoff before the next call.
    pub(super) fn handle_failure(&mut self, failure: ServiceFailure, sent_at: Instant) -> ReadStep {
        let outcome = match failure.kind() {
            FailureKind::Throttled => {
                self.shard.update_counts(|counts| counts.record_throttle(failure));
                ReadOutcome::Throttled
            }
            FailureKind::IteratorExpired => self.on_iterator_expired(failure),
            FailureKind::InvalidPosition
                if self.resumes_at_record() && self.refused_position.confirm_refusal(Instant::now()) =>
            {
                if self.checkpoint_record().is_none() {
                    // The service refuses a position that this reader has itself read. Give up, so that the next reader
                    // starts at the checkpoint.
                    return self.retry_or_give_up(failure, sent_at, true);
                }
                self.recover_from_invalid_position(Some(failure));
                ReadOutcome::Discarded
            }
            _ => return self.retry_or_give_up(failure, sent_at, false),
        };
        self.pacer.on_read_done(Instant::now(), outcome);
        ReadStep::Retry
    }

    /// Discards the expired iterator, so that the read loop fetches a new iterator. Returns the outcome for the pacer.
    ///
    /// The first expiry is retried immediately, because a slow user can cause it. Repeated expiries have another cause,
    /// so the reader backs off and eventually reports them.
    fn on_iterator_expired(&mut self, failure: ServiceFailure) -> ReadOutcome {
        self.cursor = ReadCursor::Unopened;
        // The iterators of a deleted stream may also expire in this way.
        self.context.wakeups.request_stream_check();
        self.shard.update_counts(|counts| counts.expired_iterators += 1);
        self.expired_iterators = self.expired_iterators.saturating_add(1);
        if self.expired_iterators > MAX_UNREPORTED_EXPIRIES {
            self.report_read_error(failure, self.expired_iterators, false);
        }
        match self.expired_iterators - 1 {
            0 => ReadOutcome::Discarded,
            repeats => {
                let [initial_backoff, max_backoff] = EXPIRY_BACKOFF_RANGE;
                ReadOutcome::Failed(exponential_backoff(initial_backoff, max_backoff, repeats))
            }
        }
    }

    /// Handles an empty response that has no next iterator or continuation, while the end of the shard is unconfirmed.
    ///
    /// Requests a listing, and reopens the shard after a backoff. Reports an error if this keeps happening.
    pub(super) fn on_unconfirmed_end(&mut self, action: Action) -> ReadStep {
        self.cursor = ReadCursor::Unopened;
        self.context.wakeups.request_stream_check_now();
        self.pacer.on_read_done(Instant::now(), ReadOutcome::Failed(self.unconfirmed_ends.next_backoff()));
        if let Some(failures) = self.unconfirmed_ends.reportable_count() {
            let problem = "the response ends the shard without children, but the shard is listed as open";
            self.report_read_error(ServiceFailure::new(action, FailureKind::Unreadable, problem), failures, false);
        }
        ReadStep::Retry
    }

    /// Records a failed call, and either schedules a retry or gives up the lease so that another instance can try.
    ///
    /// `must_give_up` forces the reader to give up, because it cannot continue. The failure is reported, unless it is
    /// the first in a row and may be transient.
    pub(super) fn retry_or_give_up(
        &mut self,
        failure: ServiceFailure,
        sent_at: Instant,
        must_give_up: bool,
    ) -> ReadStep {
        let (kind, now) = (failure.kind(), Instant::now());
        // A reader that is about to fall back to polling does not need another instance to take over.
        let polls_soon = self.may_poll() && self.fan_out.refusals.is_refused();
        let give_up_context = GiveUpContext {
            has_live_peers: !polls_soon && self.context.gauges.has_live_peers.load(Ordering::Relaxed),
            has_open_deliveries: self.shard.has_unsettled(),
        };
        let decision = match self.failure_streak.on_failure(sent_at, now, give_up_context) {
            _ if must_give_up => ReadRetryDecision::GiveUp,
            decision => decision,
        };
        let gives_up = decision == ReadRetryDecision::GiveUp;
        let is_first = self.failure_streak.count() == 1;
        if !is_first && kind == FailureKind::Rejected && failure.action() == Action::GetRecords {
            // Replace an iterator that is rejected on a retry.
            self.cursor = ReadCursor::Unopened;
        }
        if let FailureKind::NotFound = kind {
            self.shard.set_not_found(true);
        }
        // One stream check covers the whole streak of failures.
        if let FailureKind::NotFound | FailureKind::Rejected | FailureKind::InvalidPosition = kind
            && (is_first || gives_up)
        {
            self.context.wakeups.request_stream_check_now();
        }
        // The first `NotFound` or `InvalidPosition` in a streak is not reported. Before the next attempt, a listing
        // shows whether the shard or the whole stream is gone, and the attempt itself shows whether the checkpoint is
        // gone.
        let may_be_transient = matches!(kind, FailureKind::NotFound | FailureKind::InvalidPosition);
        // Retry the first lost connection immediately and silently: the next attempt opens a new connection.
        let reconnects = failure.is_lost_connection() && is_first;
        if !reconnects && (!may_be_transient || !is_first) {
            self.report_read_error(failure, self.failure_streak.count(), gives_up);
        }
        match decision {
            ReadRetryDecision::Retry(backoff) => {
                let backoff = if reconnects { Duration::ZERO } else { backoff };
                self.pacer.on_read_done(now, ReadOutcome::Failed(backoff));
                ReadStep::Retry
            }
            ReadRetryDecision::GiveUp => {
                let (generation, until) = (self.opening.generation, now + self.context.settings.drain_timeout);
                self.shard.leave(LeaveReason::ReaderGaveUp { generation, until });
                self.context.gauges.leases_given_up.fetch_add(1, Ordering::Relaxed);
                self.context.read_health.on_read_failure(now);
                ReadStep::Stopped
            }
        }
    }

    /// Restarts at the oldest record, because Kinesis refuses the position (`source`), or because its iterator never
    /// returns records (`source` is `None`). Both suggest that the position has expired.
    ///
    /// Reports a lost checkpoint, unless this reader has read no record yet and the previous bounded read had already
    /// read every expired record. In that case, only warns.
    fn recover_from_invalid_position(&mut self, source: Option<ServiceFailure>) {
        let now = self.context.service_clock.lower_bound(Instant::now());
        let retention = self.context.retention.at_start.get().copied().flatten().unwrap_or(MIN_RETENTION);
        let is_job = self.context.settings.stop_at.is_some();
        let has_missed_nothing = |now| self.expired_position.has_missed_nothing(now, to_millis(retention), is_job);
        if self.has_read || !now.is_some_and(has_missed_nothing) {
            return self.on_checkpoint_lost(source);
        }
        self.warn_of_expiry();
        self.restart_at_horizon();
    }

    /// Restarts at the oldest available record, and schedules a write of that position to the lease row.
    fn restart_at_horizon(&mut self) {
        self.resume_at = Origin::Horizon;
        self.reset_cursor();
        self.shard.restart_at_oldest(self.opening.generation);
        // The checkpoint may belong to a deleted stream of the same name.
        self.context.wakeups.request_stream_check_now();
    }

    /// Restarts at the oldest available record, and logs and records a `CheckpointLost` error.
    /// [`report_loss`](Self::report_loss) later sends the error to the subscription.
    pub(super) fn on_checkpoint_lost(&mut self, source: Option<ServiceFailure>) {
        let time = || self.resume_at.as_checkpoint().to_string().into();
        let checkpoint = self.resume_at.record().cloned().unwrap_or_else(time);
        self.expired_position = ExpiredPositionDetector::default();
        self.restart_at_horizon();
        let (stream, shard) = (Arc::clone(&self.context.stream), self.shard.id.clone());
        let lost = KinesisError::CheckpointLost { stream, shard, checkpoint, source };
        tracing::error!(error = %ErrorChain(&lost), "a checkpoint is lost");
        self.context.record_loss(&lost);
        self.shard.update_counts(|counts| counts.last_error = Some((lost.clone(), Instant::now())));
        self.checkpoint_loss = CheckpointLoss::Unreported(Box::new(lost));
    }

    /// Sends a pending `CheckpointLost` error to the subscription, once the lease row or the sink has a new position. A
    /// program that exits on the error then makes progress at its next start. The read loop calls this before each
    /// read, and usually no error is pending.
    ///
    /// The wait for the lease row is limited to one `renew_interval`.
    pub(super) async fn report_loss(&mut self) {
        let CheckpointLoss::Unreported(lost) = &self.checkpoint_loss else { return };
        if !self.is_only_sink_durable() {
            let restart_stored = self.shard.wait_restart_stored(self.opening.generation);
            _ = timeout(self.context.settings.renew_interval, restart_stored).await;
        } else if !self.context.settings.yields_loss_last() {
            return self.report_loss_after_progress();
        } else if !self.resumes_at_record() {
            return;
        }
        self.context.events.push_error(Some(self.shard.id.clone()), KinesisError::clone(lost));
        self.checkpoint_loss = CheckpointLoss::Reported;
    }

    /// Spawns a task that sends the pending `CheckpointLost` error once the next record is settled, so that the sink
    /// has a later position. The error is not yielded if the subscription has ended by then.
    fn report_loss_after_progress(&mut self) {
        let CheckpointLoss::Unreported(lost) = mem::replace(&mut self.checkpoint_loss, CheckpointLoss::Reported) else {
            return;
        };
        let shard = Arc::clone(&self.shard);
        let next = shard.next_record_id(self.opening.generation);
        tokio::spawn(async move {
            if let Some(next) = next {
                shard.wait_settled_through(next).await;
            }
            shard.context.events.push_error(Some(shard.id.clone()), *lost);
        });
    }

    /// Returns whether the reader is still at the record that `start_at` or `initial_position` names. If that record
    /// has expired, it was not a checkpoint, so the expiry check reports no lost checkpoint.
    fn is_at_configured_record(&self) -> bool {
        let settings = &self.context.settings;
        settings.start_at.iter().chain([&settings.initial_position]).any(|position| match &position.0 {
            RequestedPosition::Fixed(Position::Sequence(_, number)) => {
                self.checkpoint_record() == Some(number.sequence_number())
            }
            RequestedPosition::Fixed(Position::After(_, number)) => self.checkpoint_record() == Some(number),
            _ => false,
        })
    }

    /// Checks whether records expired between the reader's position and `response` (H7), and warns or reports a loss
    /// accordingly.
    ///
    /// Returns `true` if the response can be used. Returns `false` if it must be discarded because the shard is
    /// reopened: at the position's record, to check whether Kinesis still retains it, or at the oldest record after a
    /// loss.
    pub(super) async fn check_continuity(&mut self, response: &ReadResponse) -> bool {
        let context = Arc::clone(&self.context);
        let now = context.service_clock.lower_bound(Instant::now());
        let (Some(now), Some(&Some(at_start))) = (now, context.retention.at_start.get()) else { return true };
        let page =
            PageTimes { records: &response.records, is_at_tip: response.response_lag == Some(Duration::ZERO), now };
        let classify = |retention| {
            let (retention, position) = (to_millis(retention), &self.expired_position);
            match context.stop_point.get().zip(context.job.start.get()) {
                // Nothing has expired in a stream that is younger than its retention.
                Some((stop, job)) if job.stream_created < now.saturating_sub(retention) => {
                    position.check_job(&self.resume_at, page, stop, retention)
                }
                _ => position.check_continuity(&self.resume_at, page, retention),
            }
        };
        // The retention may have changed since the start. Fetch it only if the minimum or the initial retention
        // suggests a loss.
        let mut continuity = classify(at_start.min(MIN_RETENTION));
        if continuity != Continuity::NoSignOfLoss || classify(at_start) != Continuity::NoSignOfLoss {
            let retention = context.retention.read(&*context.service, &context.stream).await;
            continuity = classify(retention.ok().flatten().unwrap_or(at_start));
        }
        match continuity {
            Continuity::NoSignOfLoss => {}
            // A record that the user configured is not a checkpoint, so the warning does not apply.
            Continuity::PossibleLoss if self.is_at_configured_record() => {}
            Continuity::PossibleLoss => self.warn_of_expiry(),
            Continuity::NeedsRecheck(record) => {
                if let Origin::After(_) = self.resume_at {
                    self.resume_at = Origin::At(ExtendedSequenceNumber::new(record.clone(), u64::MAX));
                }
                self.expired_position.start_recheck(record);
                self.reset_cursor();
                return false;
            }
            // A service only warns, because every start would otherwise fail with the error. A start time that is too
            // old gets the same warning (R6).
            Continuity::Lost if self.is_at_configured_record() && context.settings.stop_at.is_none() => {
                tracing::warn!("the start is older than the retention: its first records have expired");
            }
            Continuity::Lost => {
                self.on_checkpoint_lost(None);
                return false;
            }
        }
        self.expired_position.record_page(page);
        true
    }

    /// Logs that the checkpoint has expired, for cases in which no loss of records is proven.
    fn warn_of_expiry(&self) {
        let message = "the checkpoint has expired: unless the shard was idle after it, records have expired unread";
        log_failure!(
            self.context.warnings.severity(WarningCause::for_message(message)), checkpoint = %self.resume_at,
            "{message}"
        );
    }

    /// Makes the read loop reopen the shard exactly at `resume_at`. Discards the source, and both shortcuts to a later
    /// start: the known stretch without records, and the fan-out continuation.
    fn reset_cursor(&mut self) {
        self.cursor = ReadCursor::Unopened;
        self.quiet = QuietStretch::default();
        self.fan_out.continuation = None;
    }

    /// Returns whether the sink's position is the only progress that outlives this process, because the leases are in
    /// memory.
    fn is_only_sink_durable(&self) -> bool {
        self.context.settings.resumes_from_sink() && self.context.has_leases_in_memory()
    }

    /// Checks after an empty response whether the iterator is stuck at an expired position, and if so restarts at the
    /// oldest record (R8). `behind` is the response's lag.
    ///
    /// Every position is suspect until a record has been read from it, because the records around it may have expired
    /// while the reader was not reading.
    pub(super) async fn check_stuck_iterator(&mut self, behind: Option<Duration>) {
        let is_suspect =
            matches!(self.cursor, ReadCursor::Open(_)) && self.resumes_at_record() && !self.has_read_since_open;
        if !is_suspect || !self.stuck_iterator.is_suspect(behind, Instant::now()) {
            return;
        }
        let context = Arc::clone(&self.context);
        match context.retention.read(&*context.service, &context.stream).await {
            Ok(retention) if self.stuck_iterator.is_stuck(retention, Instant::now()) => {
                self.recover_from_invalid_position(None);
            }
            Ok(_) => {}
            Err(RetentionUnavailable) => self.stuck_iterator.postpone_check(Instant::now()),
        }
    }

    /// Returns whether `resume_at` is at or after a specific record, as opposed to a time or either end of the shard.
    fn resumes_at_record(&self) -> bool {
        self.resume_at.record().is_some()
    }

    /// Returns the sequence number of the checkpoint at which the reader starts. Returns `None` if the origin names no
    /// record, or once the reader has read a record.
    fn checkpoint_record(&self) -> Option<&SequenceNumber> {
        self.resume_at.record().filter(|_| !self.has_read)
    }

    fn report_read_error(&self, source: ServiceFailure, failures: u32, gave_up: bool) {
        let message = if gave_up { "a reader gave up" } else { "a read failed" };
        let severity = self.context.warnings.severity(WarningCause::for_failure_kind(message, source.kind()));
        log_failure!(severity, failures, gave_up, error = %ErrorChain(&source), "{message}");
        self.shard.report(KinesisError::Read {
            stream: Arc::clone(&self.context.stream),
            shard: self.shard.id.clone(),
            failures,
            gave_up,
            source,
        });
    }
}
