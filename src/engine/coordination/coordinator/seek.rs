//! Resolves the positions of a start and of a seek against the service's clock (R6, A6).

use tokio::{
    sync::oneshot,
    time::{Duration, Instant, sleep, timeout},
};

use crate::{
    engine::{coordination::planner::PlannerStart, state::context::SubscriptionContext},
    error::KinesisError,
    lease::StreamOrigin,
    position::stop::StopPoint,
    position::{
        KinesisPosition, Position, RequestedPosition, StartSettings,
        service_now::ServiceNow,
        start::{ResolvedStart, tip_timestamp},
    },
    util::clock,
};

/// How long a seek waits for the call that fetches the service's time.
const SERVICE_TIME_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(crate) struct SeekRequest {
    pub(crate) position: KinesisPosition,
    pub(crate) done: oneshot::Sender<Result<(), KinesisError>>,
}

/// The stream's creation time and the service's clock, captured when the subscription started.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StreamStartInfo {
    /// When the stream was created, in Unix milliseconds.
    created: Option<i64>,
    pub(crate) service_now: ServiceNow,
}

impl StreamStartInfo {
    /// `created` is the stream's creation time, in Unix milliseconds.
    pub(crate) fn new(service_now: ServiceNow, created: Option<i64>) -> Self {
        Self { created, service_now }
    }

    /// Estimates the service's current time without a call, by advancing the captured time to the service clock.
    fn present(&self, context: &SubscriptionContext) -> ServiceNow {
        let started_at = self.service_now.at_least;
        let now = context.service_clock.lower_bound(Instant::now()).unwrap_or(started_at);
        self.service_now.advanced_by(Duration::from_millis(now.saturating_sub(started_at).try_into().unwrap_or(0)))
    }

    /// Builds the planner's start positions. Resolves the initial position and the forced start (`start_at`, which
    /// overrides checkpoints), if any, against the service's time at the start of the subscription.
    pub(super) fn planner_start(
        &self,
        StartSettings { forced, initial, is_initial_ago }: StartSettings,
        stop: Option<StopPoint>,
        origin: Option<StreamOrigin>,
    ) -> PlannerStart {
        let tip = tip_timestamp(self.service_now.at_least);
        let initial = ResolvedStart::new(initial, is_initial_ago, tip);
        PlannerStart {
            stop: stop.map(|stop| (stop, self.service_now.at_least)),
            created: self.created,
            origin,
            initial,
            forced: forced.map(|forced| ResolvedStart::new(forced, false, tip)),
        }
    }

    /// Resolves the position of a seek. A timestamp slightly in the future is clamped to the service's current time,
    /// and the call waits until that time has certainly passed.
    ///
    /// Fetches the service's time only if the position depends on it. The local estimate is not enough in that case:
    /// after the host was suspended, the estimate is only a lower bound.
    pub(super) async fn resolve_seek(
        self,
        context: &SubscriptionContext,
        requested: KinesisPosition,
    ) -> Result<ResolvedStart, KinesisError> {
        let needs_present = match &requested.0 {
            RequestedPosition::Ago(_) | RequestedPosition::Fixed(Position::Latest) => true,
            RequestedPosition::Fixed(position) => !self.present(context).time_until(position).is_zero(),
        };
        let fetch_service_time = async || {
            timeout(SERVICE_TIME_TIMEOUT, context.service.describe(&context.stream)).await.ok()?.ok()?.service_time
        };
        let service_time = if needs_present { fetch_service_time().await } else { None };
        context.service_clock.on_response(service_time);
        let service_now = service_time.map_or_else(
            || self.present(context),
            |service_time| ServiceNow::new(Some(service_time.0), clock::unix_millis()),
        );
        let position = service_now.clamp_future("position", service_now.resolve(requested))?;
        let wait = service_now.time_until(&position);
        if !wait.is_zero() {
            sleep(wait).await;
        }
        // Use only a time that the service reported, not an extrapolation: a fast local clock would put the tip too
        // late and skip records.
        let confirmed_time = ServiceNow::new(context.service_clock.last_reported(), clock::unix_millis()).at_least;
        Ok(ResolvedStart::new(position, false, tip_timestamp(confirmed_time)))
    }
}
