//! Serializers for the statistics and the health status, for the `serde` feature.

#![expect(clippy::ref_option, reason = "serde passes each field by reference")]

use std::{fmt::Display, time::Duration};

use serde::{Serialize, Serializer, ser::SerializeStruct};

use crate::{
    error::{KinesisError, chain::ErrorChain},
    monitoring::status::{
        health::Health,
        stats::{ShardState, SubscriptionState},
    },
};

pub(super) fn seconds<S: Serializer>(time: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_f64(time.as_secs_f64())
}

pub(super) fn optional_seconds<S: Serializer>(time: &Option<Duration>, serializer: S) -> Result<S::Ok, S::Error> {
    time.as_ref().map(Duration::as_secs_f64).serialize(serializer)
}

/// Serializes an optional timestamp as seconds since the Unix epoch.
pub(super) fn optional_unix_seconds<S: Serializer>(
    time: &Option<std::time::SystemTime>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    optional_seconds(&time.and_then(|time| time.duration_since(std::time::UNIX_EPOCH).ok()), serializer)
}

pub(super) fn error<S: Serializer>(error: &KinesisError, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&ErrorChain(error))
}

/// Serializes an optional value and its age as an object with the fields `value` (text) and `age` (seconds).
pub(super) fn aged<T: Display, S: Serializer>(value: &Option<(T, Duration)>, serializer: S) -> Result<S::Ok, S::Error> {
    value.as_ref().map(|(value, age)| Aged { value: value.to_string(), age: age.as_secs_f64() }).serialize(serializer)
}

/// Serializes an optional error and its age as an object with the fields `value` (the error and its causes) and `age`
/// (seconds).
pub(super) fn aged_error<S: Serializer>(
    error: &Option<(KinesisError, Duration)>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    aged(&error.as_ref().map(|(error, age)| (ErrorChain(error), *age)), serializer)
}

#[derive(Serialize)]
struct Aged {
    value: String,
    age: f64,
}

impl Serialize for SubscriptionState {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

impl Serialize for ShardState {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

/// Serializes as an object with two fields: `health` is the result of [`as_str`](Self::as_str), and `detail` is the
/// `Display` text.
impl Serialize for Health {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut health = serializer.serialize_struct("Health", 2)?;
        health.serialize_field("health", self.as_str())?;
        health.serialize_field("detail", &self.to_string())?;
        health.end()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::monitoring::status::stats::SubscriptionStats;
    use crate::monitoring::status::stats::samples::{shard, stats};

    // L8
    #[test]
    fn a_snapshot_is_an_object_with_seconds_and_texts() {
        let error = KinesisError::StreamGone {
            stream: "s".into(),
            source: crate::error::service::ServiceFailure::new(
                crate::Action::ListShards,
                crate::FailureKind::NotFound,
                "no such stream",
            ),
        };
        let mut shard = shard("a");
        shard.behind = Some(Duration::from_millis(1_500));
        shard.oldest = Some(("7".into(), Duration::from_secs(2)));
        shard.last_error = Some((error, Duration::from_secs(3)));
        let json = serde_json::to_value(SubscriptionStats { shards: vec![shard], ..stats() }).unwrap();
        assert_eq!(json["state"], "running");
        let shard = &json["shards"][0];
        assert_eq!((&shard["shard"], &shard["behind"]), (&json!("a"), &json!(1.5)));
        assert_eq!(shard["oldest"], json!({"value": "7", "age": 2.0}));
        let text = "stream s is gone: kinesis:ListShards failed: no such stream";
        assert_eq!(shard["last_error"], json!({"value": text, "age": 3.0}));
        assert_eq!(serde_json::to_value(Health::Ok).unwrap()["health"], "ok");
    }
}
