//! The timeout of one attempt of a call, unless the user has set one (E1).
//!
//! The library abandons a call after a renewal interval, 3 s by default, and a second attempt is worth more than a long
//! first one. But an attempt includes the handshakes of a new connection, and a timeout closes that connection. So a
//! distant table needs more time, or no call could open a connection to it.

use std::sync::Mutex;

use aws_config::{SdkConfig, timeout::TimeoutConfig};
use aws_sdk_dynamodb::config::Builder;
use aws_smithy_runtime_api::{
    box_error::BoxError,
    client::{
        interceptors::{
            Intercept,
            context::{
                BeforeTransmitInterceptorContextMut, BeforeTransmitInterceptorContextRef,
                FinalizerInterceptorContextRef,
            },
        },
        runtime_components::RuntimeComponents,
    },
};
use aws_smithy_types::config_bag::{ConfigBag, Storable, StoreReplace};
use tokio::time::{Duration, Instant};

use crate::{aws::config::timeouts, util::mutex::lock};

const SHORTEST: Duration = Duration::from_secs(1);
const LONGEST: Duration = Duration::from_secs(2);

/// One for TCP, two for TLS 1.2, one for the call, and two as a margin.
const ROUND_TRIPS: u32 = 6;

/// The configuration of a client whose attempts have a timeout.
pub(super) fn limited(config: &SdkConfig) -> Builder {
    let builder = Builder::from(config).timeout_config(timeouts(config, SHORTEST));
    // The SDK does not show whether a timeout is disabled or unset, but a default fills only an unset one.
    let is_set_by_user = timeouts(config, SHORTEST) == timeouts(config, LONGEST);
    if is_set_by_user { builder } else { builder.interceptor(AttemptTimeout::default()) }
}

/// What the attempts so far have shown of the round trip.
#[derive(Clone, Copy, Debug, Default)]
struct Distance {
    fastest_response: Option<Duration>,
    has_timed_out: bool,
}

impl Distance {
    fn timeout(self) -> Duration {
        match self.fastest_response {
            Some(round_trip) => round_trip.saturating_mul(ROUND_TRIPS).clamp(SHORTEST, LONGEST),
            None if self.has_timed_out => LONGEST,
            None => SHORTEST,
        }
    }
}

#[derive(Debug)]
struct AttemptBegan(Instant);

impl Storable for AttemptBegan {
    type Storer = StoreReplace<Self>;
}

/// An interceptor that measures each attempt, and sets the timeout of the next one.
#[derive(Debug, Default)]
struct AttemptTimeout(Mutex<Distance>);

impl AttemptTimeout {
    fn apply(&self, config: &mut ConfigBag) {
        let others = config.load::<TimeoutConfig>().map(TimeoutConfig::to_builder).unwrap_or_default();
        let timeout = lock(&self.0).timeout();
        config.interceptor_state().store_put(others.operation_attempt_timeout(timeout).build());
    }
}

impl Intercept for AttemptTimeout {
    fn name(&self) -> &'static str {
        "AttemptTimeout"
    }

    fn modify_before_retry_loop(
        &self,
        _: &mut BeforeTransmitInterceptorContextMut<'_>,
        _: &RuntimeComponents,
        config: &mut ConfigBag,
    ) -> Result<(), BoxError> {
        self.apply(config);
        Ok(())
    }

    fn read_before_attempt(
        &self,
        _: &BeforeTransmitInterceptorContextRef<'_>,
        _: &RuntimeComponents,
        config: &mut ConfigBag,
    ) -> Result<(), BoxError> {
        config.interceptor_state().store_put(AttemptBegan(Instant::now()));
        Ok(())
    }

    fn read_after_attempt(
        &self,
        context: &FinalizerInterceptorContextRef<'_>,
        _: &RuntimeComponents,
        config: &mut ConfigBag,
    ) -> Result<(), BoxError> {
        if matches!(context.output_or_error(), Some(Err(error)) if error.is_timeout_error()) {
            lock(&self.0).has_timed_out = true;
        } else if context.response().is_some()
            && let Some(AttemptBegan(began)) = config.load::<AttemptBegan>()
        {
            let mut distance = lock(&self.0);
            distance.fastest_response = Some(began.elapsed().min(distance.fastest_response.unwrap_or(Duration::MAX)));
        }
        self.apply(config);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // E1
    #[test]
    fn only_a_table_that_may_be_distant_gets_more_than_a_second() {
        let table = [
            (None, false, 1_000),
            (None, true, 2_000),
            (Some(5), true, 1_000),
            (Some(166), false, 1_000),
            (Some(250), false, 1_500),
            (Some(1_400), true, 2_000),
        ];
        for (fastest, has_timed_out, expected) in table {
            let distance = Distance { fastest_response: fastest.map(Duration::from_millis), has_timed_out };
            assert_eq!(distance.timeout().as_millis(), expected, "{distance:?}");
        }
    }
}
