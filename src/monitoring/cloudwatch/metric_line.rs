//! Builds one log event in CloudWatch's [embedded metric format][format].
//!
//! [format]: https://docs.aws.amazon.com/AmazonCloudWatch/latest/monitoring/CloudWatch_Embedded_Metric_Format_Specification.html

use std::time::Duration;

use serde_json::{Map, Value, json};

use crate::util::truncate::truncate_to;

/// The length at which text members are truncated. A dimension value has at most 1,024 characters, and a write to a
/// pipe is atomic only up to 4 KiB.
const MAX_TEXT_BYTES: usize = 1_000;

/// A builder for one metric line, which is a JSON object.
#[derive(Default)]
pub(super) struct MetricLine {
    members: Map<String, Value>,
    /// The names of the members that are dimensions.
    dimensions: Vec<&'static str>,
    /// The name and the unit of each member that is a metric.
    metrics: Vec<Value>,
}

impl MetricLine {
    /// Adds a text member, and declares it as a dimension of the line's metrics.
    pub(super) fn dimension(mut self, name: &'static str, value: &str) -> Self {
        self.dimensions.push(name);
        self.text(name, value)
    }

    pub(super) fn count(self, name: &str, count: u64) -> Self {
        self.metric(name, "Count", count.into())
    }

    /// Adds a metric in seconds. Omits the metric if `time` is `None`.
    pub(super) fn seconds(self, name: &str, time: Option<Duration>) -> Self {
        match time {
            Some(time) => self.metric(name, "Seconds", time.as_secs_f64().into()),
            None => self,
        }
    }

    /// Adds a text member, truncated to `MAX_TEXT_BYTES`. Log queries can read the member, but it does not create a
    /// metric.
    pub(super) fn text(mut self, name: &str, text: &str) -> Self {
        self.members.insert(name.to_owned(), truncate_to(text, MAX_TEXT_BYTES).into());
        self
    }

    /// Adds `value` as a member, and declares it as a metric with the CloudWatch unit `unit`.
    fn metric(mut self, name: &str, unit: &str, value: Value) -> Self {
        self.metrics.push(json!({ "Name": name, "Unit": unit }));
        self.members.insert(name.to_owned(), value);
        self
    }

    /// Returns the line as a JSON object with the `_aws` metadata, followed by a line feed.
    pub(super) fn encode(self, namespace: &str, unix_millis: i64) -> String {
        let directive = json!({ "Namespace": namespace, "Dimensions": [self.dimensions], "Metrics": self.metrics });
        let mut event = Value::Object(self.members);
        event["_aws"] = json!({ "Timestamp": unix_millis, "CloudWatchMetrics": [directive] });
        format!("{event}\n")
    }
}

/// Returns whether CloudWatch accepts `value` as a dimension value.
pub(super) fn is_dimension_value(value: &str) -> bool {
    let is_printable = |ch: char| ch.is_ascii_graphic() || ch == ' ';
    value.chars().all(is_printable) && !value.trim().is_empty()
}

/// Returns whether CloudWatch accepts `name` as a namespace for custom metrics.
pub(super) fn is_namespace(name: &str) -> bool {
    let is_allowed = |ch: char| ch.is_ascii_alphanumeric() || " .-_/#:".contains(ch);
    let is_reserved = name.starts_with(':') || name.starts_with("AWS/");
    name.len() <= 255 && !name.trim().is_empty() && !is_reserved && name.chars().all(is_allowed)
}

#[cfg(test)]
mod tests {
    use super::*;

    // L11
    #[test]
    fn a_namespace_follows_the_rules_of_cloudwatch() {
        for name in ["Quakes", "AWS", "Shop/AWS/a b.c-d_e#f:g", &"a".repeat(255)] {
            assert!(is_namespace(name), "{name}");
        }
        for name in ["", "  ", ":a", "AWS/Kinesis", "Bär", "a\n", "a\"", &"a".repeat(256)] {
            assert!(!is_namespace(name), "{name}");
        }
    }

    // L11
    #[test]
    fn texts_stay_strings_on_one_line_and_unknown_values_are_left_out() {
        let name = "a\",\"Losses\":1}\n\\\u{1b}";
        let line = MetricLine::default()
            .dimension("consumer", name)
            .count("Acked", 3)
            .seconds("Lag", None)
            .seconds("WorkLag", Some(Duration::from_millis(1_500)))
            .text("health", &"ä".repeat(1_000_000));
        let text = line.encode("Quakes", 7);
        assert_eq!(text.find(char::is_control), Some(text.len() - 1));
        let metrics = json!([{ "Name": "Acked", "Unit": "Count" }, { "Name": "WorkLag", "Unit": "Seconds" }]);
        let directive = json!({ "Namespace": "Quakes", "Dimensions": [["consumer"]], "Metrics": metrics });
        let expected = json!({
            "_aws": { "Timestamp": 7, "CloudWatchMetrics": [directive] },
            "consumer": name,
            "Acked": 3,
            "WorkLag": 1.5,
            "health": "ä".repeat(500) + "... (2000000 bytes)",
        });
        assert_eq!(serde_json::from_str::<serde_json::Value>(&text).unwrap(), expected);
    }
}
