//! The positions of a start and of a seek, by the service's clock (R6, A6).

use tokio::{
    sync::oneshot,
    time::{Duration, Instant, sleep, timeout},
};

use crate::{
    coordination::planner::Starts,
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
const CLOCK_LIMIT: Duration = Duration::from_secs(2);

/// A position to move to, and the channel for the result.
#[derive(Debug)]
pub(crate) struct Seek {
    pub(crate) position: KinesisPosition,
    pub(crate) done: oneshot::Sender<Result<(), KinesisError>>,
}

/// The stream as it was when the subscription began.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Beginning {
    /// When the stream was created.
    created: Option<i64>,
    present: ServiceNow,
    /// When `present` was noted.
    noted_at: Instant,
}

impl Beginning {
    /// A stream that was created at this time, in Unix milliseconds.
    pub(crate) fn new(present: ServiceNow, created: Option<i64>) -> Self {
        Self { created, present, noted_at: Instant::now() }
    }

    /// The present by the service's clock, as far as it is known without a call.
    pub(crate) fn present(&self) -> ServiceNow {
        self.present.advanced_by(self.noted_at.elapsed())
    }

    pub(super) fn starts(&self, StartSettings { forced, initial, is_initial_ago }: StartSettings) -> Starts {
        let tip = tip_timestamp(self.present.at_least);
        let initial = ResolvedStart::new(initial.unwrap_or(Position::Latest), is_initial_ago, tip);
        Starts { created: self.created, initial, forced: forced.map(|forced| ResolvedStart::new(forced, false, tip)) }
    }

    /// The position of a seek. A time that is slightly ahead becomes the service's present, and is waited for.
    ///
    /// Only a position that depends on the present is worth a call: a host that was suspended knows no more than a time
    /// that the service has passed.
    pub(super) async fn resolve(
        self,
        context: &SubscriptionContext,
        asked: KinesisPosition,
    ) -> Result<ResolvedStart, KinesisError> {
        let needs_present = match &asked.0 {
            RequestedPosition::Ago(_) | RequestedPosition::Fixed(Position::Latest) => true,
            RequestedPosition::Fixed(position) => !self.present().time_until(position).is_zero(),
        };
        let described =
            async || timeout(CLOCK_LIMIT, context.service.describe(&context.stream)).await.ok()?.ok()?.service_time;
        let told = if needs_present { described().await } else { None };
        context.service_clock.on_response(told);
        let present = told.map_or_else(|| self.present(), |told| ServiceNow::new(Some(told.0), clock::unix_millis()));
        let position = present.clamp_future("position", present.resolve(asked))?;
        let wait = present.time_until(&position);
        if !wait.is_zero() {
            sleep(wait).await;
        }
        // No time that was counted on: a clock that runs fast would move the tip past records.
        let passed = ServiceNow::new(context.service_clock.last_reported(), clock::unix_millis()).at_least;
        Ok(ResolvedStart::new(position, false, tip_timestamp(passed)))
    }
}
