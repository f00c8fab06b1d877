//! The setting that selects a subscription's enhanced fan-out consumer, and its validation.

use std::{fmt, sync::Arc};

use crate::{
    config::{
        limits::check_stream_name,
        stream_arn::{StreamArn, is_arn},
    },
    error::KinesisError,
};

/// Configures a subscription to read with [enhanced fan-out]. Pass it to
/// [`KinesisStream::fan_out`](crate::KinesisStream::fan_out).
///
/// With enhanced fan-out, the service pushes records as they arrive, and each registered consumer has a dedicated 2 MiB
/// per second on every shard.
///
/// Give each consumer of a stream its own name. Two programs that use the same registered consumer take the shards from
/// each other, even if the other program is a KCL application.
///
/// ```
/// use kinesis_stream::{FanOut, KinesisStream};
///
/// let quakes = KinesisStream::reliable("quakes").fan_out(FanOut::registered("quake-alerts"));
/// # let _ = quakes;
/// ```
///
/// [enhanced fan-out]: https://docs.aws.amazon.com/streams/latest/dev/enhanced-consumers.html
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "it has no effect until it is given to `KinesisStream::fan_out`"]
pub struct FanOut {
    pub(crate) consumer: FanOutConsumer,
    pub(crate) or_polling: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum FanOutConsumer {
    Named(Arc<str>),
    Arn(Arc<str>),
}

impl FanOut {
    /// Uses the consumer with this name: 1 to 128 characters, each a letter, a digit, `_`, `.` or `-`.
    ///
    /// If the stream has no such consumer, `subscribe` registers it and waits until it is active, which takes a few
    /// seconds. Instances that start together register it only once. If the consumer is deregistered while a
    /// subscription runs, the subscription registers it again.
    ///
    /// The library never deregisters the consumer automatically, because other instances may be using it. It is billed
    /// only while it exists; remove it with [`deregister_fan_out`](crate::ConnectedKinesisBroker::deregister_fan_out).
    pub fn registered(name: impl Into<Arc<str>>) -> Self {
        Self { consumer: FanOutConsumer::Named(name.into()), or_polling: false }
    }

    /// Uses the already registered consumer with this ARN:
    /// `arn:aws:kinesis:<region>:<account>:stream/<stream>/consumer/<name>:<created>`.
    ///
    /// Use this if the program is not allowed to register consumers. The ARN changes if the consumer is registered
    /// again.
    pub fn arn(consumer_arn: impl Into<Arc<str>>) -> Self {
        Self { consumer: FanOutConsumer::Arn(consumer_arn.into()), or_polling: false }
    }

    /// Falls back to polling if the service refuses the consumer, either at the start or continuously for 30 s while
    /// the subscription runs.
    ///
    /// The subscription then logs a warning, and polls until it ends. This is off by default, because polling is slower
    /// and uses read capacity that the stream's other consumers share.
    pub fn or_polling(mut self) -> Self {
        self.or_polling = true;
        self
    }

    pub(crate) fn check(&self, stream: &str) -> Result<(), KinesisError> {
        match &self.consumer {
            FanOutConsumer::Named(name) => check_stream_name(name).map_err(|error| match error {
                KinesisError::Invalid { problem, .. } => KinesisError::invalid("fan_out", problem),
                other => other,
            }),
            FanOutConsumer::Arn(arn) if is_consumer_of(arn, stream) => Ok(()),
            FanOutConsumer::Arn(arn) => {
                let stream = if is_arn(stream) {
                    stream.to_owned()
                } else {
                    format!("arn:<partition>:kinesis:<region>:<account>:stream/{stream}")
                };
                let problem = format!("expected {stream}/consumer/<name>:<created>; given: {arn:?}");
                Err(KinesisError::invalid("fan_out", problem))
            }
        }
    }
}

impl fmt::Display for FanOutConsumer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self::Named(consumer) | Self::Arn(consumer)) = self;
        f.write_str(consumer)
    }
}

/// Returns whether `arn` is the ARN of a consumer of `stream`, which is a stream name or a stream ARN.
fn is_consumer_of(arn: &str, stream: &str) -> bool {
    let Some((stream_arn, consumer)) = arn.split_once("/consumer/") else { return false };
    let is_its_stream = if is_arn(stream) {
        stream_arn == stream
    } else {
        StreamArn::parse(stream_arn).is_some_and(|stream_arn| stream_arn.name == stream)
    };
    is_its_stream && consumer.contains(':')
}

#[cfg(test)]
mod tests {
    use super::*;

    // R11
    #[test]
    fn a_consumer_is_a_valid_name_or_an_arn_of_this_stream() {
        let arn = |resource: &str| FanOut::arn(format!("arn:aws:kinesis:eu-west-1:123456789012:{resource}"));
        for good in [FanOut::registered("quake-alerts"), arn("stream/s/consumer/alerts:1700000000")] {
            good.check("s").unwrap();
            good.check("arn:aws:kinesis:eu-west-1:123456789012:stream/s").unwrap();
        }
        let theirs = "arn:aws:kinesis:eu-west-1:210987654321:stream/s";
        let refused = arn("stream/s/consumer/alerts:1700000000").check(theirs).unwrap_err().to_string();
        assert!(refused.contains(&format!("{theirs}/consumer/<name>:<created>; given")), "{refused}");
        let bad = [
            (FanOut::registered(""), "1 to 128"),
            (FanOut::registered("a b"), "' '"),
            (arn("stream/s"), "stream/s/consumer/<name>"),
            (arn("stream/other/consumer/alerts:1700000000"), "given: \"arn:aws"),
            (arn("stream/s/consumer/alerts"), "consumer"),
            (FanOut::arn("alerts"), "given: \"alerts\""),
        ];
        for (fan_out, problem) in bad {
            let refused = fan_out.check("s").unwrap_err().to_string();
            assert!(refused.starts_with("invalid fan_out: ") && refused.contains(problem), "{refused}");
        }
    }
}
