//! The positions of a start and of a seek, by the service's clock (R6, A6).

use tokio::{
    sync::oneshot,
    time::{Duration, Instant, sleep, timeout},
};

use crate::{
    coordination::planner::PlannerStart,
    error::KinesisError,
    position::{
        KinesisPosition, Position, RequestedPosition, StartSettings,
        service_now::ServiceNow,
        start::{ResolvedStart, tip_timestamp},
    },
    state::context::SubscriptionContext,
    util::clock,
};

/// How long a seek waits for the service's time.
const SERVICE_TIME_TIMEOUT: Duration = Duration::from_secs(2);

/// A position to move to, and the channel for the result.
#[derive(Debug)]
pub(crate) struct SeekRequest {
    pub(crate) position: KinesisPosition,
    pub(crate) done: oneshot::Sender<Result<(), KinesisError>>,
}

/// The stream as it was when the subscription began.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StreamStartInfo {
    /// When the stream was created.
    created: Option<i64>,
    present: ServiceNow,
    /// When `present` was noted.
    captured_at: Instant,
}

impl StreamStartInfo {
    /// A stream that was created at this time, in Unix milliseconds.
    pub(crate) fn new(present: ServiceNow, created: Option<i64>) -> Self {
        Self { created, present, captured_at: Instant::now() }
    }

    /// The present by the service's clock, as far as it is known without a call.
    pub(crate) fn present(&self) -> ServiceNow {
        self.present.advanced_by(self.captured_at.elapsed())
    }

    pub(super) fn planner_start(
        &self,
        StartSettings { forced, initial, is_initial_ago }: StartSettings,
    ) -> PlannerStart {
        let tip = tip_timestamp(self.present.at_least);
        let initial = ResolvedStart::new(initial.unwrap_or(Position::Latest), is_initial_ago, tip);
        PlannerStart {
            created: self.created,
            initial,
            forced: forced.map(|forced| ResolvedStart::new(forced, false, tip)),
        }
    }

    /// The position of a seek. A time that is slightly ahead becomes the service's present, and is waited for.
    ///
    /// Only a position that depends on the present is worth a call: a host that was suspended knows no more than a time
    /// that the service has passed.
    pub(super) async fn resolve_seek(
        self,
        context: &SubscriptionContext,
        requested: KinesisPosition,
    ) -> Result<ResolvedStart, KinesisError> {
        let needs_present = match &requested.0 {
            RequestedPosition::Ago(_) | RequestedPosition::Fixed(Position::Latest) => true,
            RequestedPosition::Fixed(position) => !self.present().time_until(position).is_zero(),
        };
        let fetch_service_time = async || {
            timeout(SERVICE_TIME_TIMEOUT, context.service.describe(&context.stream)).await.ok()?.ok()?.service_time
        };
        let service_time = if needs_present { fetch_service_time().await } else { None };
        context.service_clock.on_response(service_time);
        let present = service_time
            .map_or_else(|| self.present(), |service_time| ServiceNow::new(Some(service_time.0), clock::unix_millis()));
        let position = present.clamp_future("position", present.resolve(requested))?;
        let wait = present.time_until(&position);
        if !wait.is_zero() {
            sleep(wait).await;
        }
        // No time that was counted on: a clock that runs fast would move the tip past records.
        let confirmed_time = ServiceNow::new(context.service_clock.last_reported(), clock::unix_millis()).at_least;
        Ok(ResolvedStart::new(position, false, tip_timestamp(confirmed_time)))
    }
}
