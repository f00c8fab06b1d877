//! Reads the time of a response according to the service's clock.
//!
//! **Why the service's clock.** A shard that was opened at LATEST and has yielded no record yet is reopened at the time
//! when it was first opened. The local clock may run ahead, so that time is taken from the response's `Date` header,
//! minus one second. Reopening can repeat records from that second, but loses none.

use std::sync::{Arc, Mutex};

use aws_sdk_kinesis::{
    config::{ConfigBag, Intercept, RuntimeComponents, interceptors::BeforeDeserializationInterceptorContextRef},
    error::BoxError,
    primitives::{DateTime, DateTimeFormat},
};

use crate::{client::kinesis::ServiceTime, util::mutex::lock};

/// An interceptor that reads the `Date` header of one call's response. Clones share the recorded time.
///
/// The header has a resolution of one second, so the time can be up to a second earlier than the response.
/// `AT_TIMESTAMP` refers to the service's clock, and no response body contains that clock's current time.
#[derive(Clone, Debug, Default)]
pub(super) struct ResponseTime(Arc<Mutex<Option<ServiceTime>>>);

impl ResponseTime {
    /// Returns the response's time, or `None` if no response has arrived or it has no valid `Date` header.
    pub(super) fn get(&self) -> Option<ServiceTime> {
        *lock(&self.0)
    }
}

impl Intercept for ResponseTime {
    fn name(&self) -> &'static str {
        "ResponseTime"
    }

    /// Stores the time from the response's `Date` header, so that the caller can use the service's clock instead of the
    /// local clock.
    fn read_before_deserialization(
        &self,
        context: &BeforeDeserializationInterceptorContextRef<'_>,
        _: &RuntimeComponents,
        _: &mut ConfigBag,
    ) -> Result<(), BoxError> {
        let time = context.response().headers().get("date").and_then(parse);
        *lock(&self.0) = time;
        Ok(())
    }
}

fn parse(date: &str) -> Option<ServiceTime> {
    let date = DateTime::from_str(date, DateTimeFormat::HttpDate).ok()?;
    date.to_millis().ok().map(ServiceTime)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_date_is_parsed_in_the_format_of_http() {
        assert_eq!(parse("Sun, 06 Nov 1994 08:49:37 GMT"), Some(ServiceTime(784_111_777_000)));
        for odd in ["", "yesterday", "1994-11-06T08:49:37Z"] {
            assert_eq!(parse(odd), None, "{odd}");
        }
    }
}
