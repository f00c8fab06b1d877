//! What only the start of a bounded read does: it refuses a start that has expired (R6), and sets the deadline (B6).

use std::{sync::Arc, time::Duration};

use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use crate::{
    config::timing::RETENTION_GRACE,
    engine::state::{context::SubscriptionContext, lifecycle::CloseCause, shard::Shards, snapshot::snapshot},
    error::KinesisError,
    lease::{Lease, marks},
    monitoring::status::health::HealthLimits,
    position::{KinesisPosition, service_now::ServiceNow},
};

/// The period for which a stream has records, as of the start of a subscription.
#[derive(Clone, Copy, Debug)]
pub(super) struct RetentionWindow {
    pub(super) now: ServiceNow,
    pub(super) created: Option<i64>,
    pub(super) retention: Duration,
}

impl RetentionWindow {
    /// Returns how much of the period from `position` on has expired, if any.
    pub(super) fn expired(self, position: &KinesisPosition) -> Option<Duration> {
        self.now.expired_duration(position.clone(), self.created.unwrap_or(0), self.retention)
    }

    /// Returns the error with which a bounded read refuses `position`, the value of the setting `name`, if it is
    /// clearly older than the retention.
    pub(super) fn refusal(self, name: &'static str, position: &KinesisPosition) -> Option<KinesisError> {
        let minutes = self.expired(position).filter(|expired| *expired > RETENTION_GRACE)?.as_secs() / 60;
        let problem = format!(
            "the first {} h {} min of the range have expired, because the stream keeps its records for {} h. Give a \
             later time, or `horizon()` to read what is left; given: {position}",
            minutes / 60,
            minutes % 60,
            self.retention.as_secs() / 3_600
        );
        Some(KinesisError::invalid(name, problem))
    }

    /// Returns whether `row` says where its shard continues, so that the initial position does not apply to it. A row
    /// that only holds an expired start time does not.
    pub(super) fn has_progress(self, row: &Lease) -> bool {
        let Some(checkpoint) = row.checkpoint.as_ref().filter(|_| row.is_of_stream(self.created)) else { return false };
        let is_expired = |time| time > 0 && self.expired(&KinesisPosition::timestamp(time)).is_some();
        let marks = marks(row);
        !checkpoint.time().is_some_and(is_expired) || marks.stopped_at.or(marks.quiet_until).is_some()
    }
}

pub(super) fn start_deadline(context: &Arc<SubscriptionContext>, shards: &Arc<Shards>) {
    let Some(deadline) = context.settings.deadline else { return };
    // The context owns the task, so the task must not keep the context alive.
    let (weak_context, shards, timer) = (Arc::downgrade(context), Arc::downgrade(shards), sleep(deadline));
    let task = tokio::spawn(async move {
        timer.await;
        let Some(context) = weak_context.upgrade() else { return };
        // A job that is over with work left may still have a call that hangs, which only a close request cancels.
        if context.lifecycle.is_over() && context.job_outcome().is_ok() {
            return;
        }
        let stats =
            shards.upgrade().filter(|_| context.lifecycle.is_running()).map(|shards| snapshot(&context, &shards));
        // A failure that is too recent to count as a stall still explains a short deadline.
        let strict = HealthLimits::default().failing(Duration::ZERO).sink(Duration::ZERO);
        let trouble =
            stats.and_then(|stats| [stats.health(), stats.health_within(&strict)].into_iter().find(|it| !it.is_ok()));
        _ = context.job.missed_deadline.set(trouble.map(|health| health.to_string().into()));
        context.close_because(&CloseCause::Signal);
    });
    _ = context.job.deadline_task.set(AbortOnDropHandle::new(task));
}
