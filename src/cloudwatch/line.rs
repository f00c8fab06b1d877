//! One log event in the [embedded metric format][format].
//!
//! [format]: https://docs.aws.amazon.com/AmazonCloudWatch/latest/monitoring/CloudWatch_Embedded_Metric_Format_Specification.html

use std::time::Duration;

use serde_json::json;

use crate::util::cut::cut_at;

/// A dimension has at most 1,024 characters, and a pipe keeps a write whole only up to 4 KiB.
const LONGEST_TEXT: usize = 1_000;

/// The members of a line, each with its name. A time without a value is left out.
pub(super) struct Line<'a> {
    pub(super) dimensions: &'a [(&'a str, &'a str)],
    pub(super) counts: &'a [(&'a str, u64)],
    pub(super) times: &'a [(&'a str, Option<Duration>)],
    pub(super) texts: &'a [(&'a str, &'a str)],
}

impl Line<'_> {
    /// The JSON object and its line feed.
    pub(super) fn encode(&self, namespace: &str, unix_millis: i64) -> String {
        let mut event = json!({});
        let mut metrics = Vec::new();
        let counts = self.counts.iter().map(|&(name, count)| (name, "Count", json!(count)));
        let times = self.times.iter().filter_map(|&(name, time)| Some((name, "Seconds", json!(time?.as_secs_f64()))));
        for (name, unit, value) in counts.chain(times) {
            metrics.push(json!({ "Name": name, "Unit": unit }));
            event[name] = value;
        }
        for &(name, text) in self.dimensions.iter().chain(self.texts) {
            event[name] = cut_at(text, LONGEST_TEXT).into();
        }
        let dimensions: Vec<_> = self.dimensions.iter().map(|(name, _)| name).collect();
        let directive = json!({ "Namespace": namespace, "Dimensions": [dimensions], "Metrics": metrics });
        event["_aws"] = json!({ "Timestamp": unix_millis, "CloudWatchMetrics": [directive] });
        format!("{event}\n")
    }
}

/// Whether CloudWatch accepts this namespace for custom metrics.
pub(super) fn is_namespace(name: &str) -> bool {
    let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || " .-_/#:".contains(letter);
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
        let line = Line {
            dimensions: &[("consumer", name)],
            counts: &[("Acked", 3)],
            times: &[("Lag", None), ("WorkLag", Some(Duration::from_millis(1_500)))],
            texts: &[("health", &"ä".repeat(1_000_000))],
        };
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
