//! The alerts and the dashboard in `ops/` ask only for metrics and labels that a running worker has.

use std::collections::{BTreeMap, BTreeSet};

use tokio::time::{Duration, Instant, sleep};

use crate::{PATIENCE, fleet::Fleet, page};

const ALERTS: &str = include_str!("../../ops/alerts.yml");
const DASHBOARD: &str = include_str!("../../ops/dashboard.json");

/// The labels that Prometheus adds.
const ADDED: [&str; 2] = ["instance", "job"];

/// The labels of publishing. The worker does not publish.
const OF_PUBLISHING: [&str; 1] = ["kind"];

/// A metric with its labels, as it is served or as a query names it. A value is None where a query takes any.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Series {
    name: String,
    labels: BTreeMap<String, Option<String>>,
}

impl Series {
    /// Every metric of this library in a text.
    fn all(text: &str) -> BTreeSet<Self> {
        let text = text.replace("\\\"", "\"");
        text.match_indices("kinesis_consumer_").map(|(at, _)| Self::at_start(&text[at..])).collect()
    }

    fn at_start(text: &str) -> Self {
        let end = text.find(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_').unwrap_or(text.len());
        let (name, rest) = text.split_at(end);
        let labels = rest.strip_prefix('{').and_then(|rest| rest.split('}').next()).unwrap_or_default();
        let labels = labels.split(',').filter_map(|label| label.trim().split_once('=')).map(|(label, value)| {
            let value = value.strip_prefix('"').map(|value| value.trim_end_matches('"').to_owned());
            (label.to_owned(), value)
        });
        Self { name: name.to_owned(), labels: labels.collect() }
    }

    /// Whether this query finds the other one.
    fn finds(&self, served: &Self) -> bool {
        let has = |(label, value): (&String, &Option<String>)| {
            served.labels.get(label).is_some_and(|found| value.is_none() || found == value)
        };
        self.name == served.name && self.labels.iter().all(has)
    }
}

/// The labels by which queries group.
fn groups(text: &str) -> BTreeSet<&str> {
    text.split("by (").skip(1).flat_map(|rest| rest.split(')').next().unwrap().split(", ")).collect()
}

// L8
#[tokio::test(flavor = "multi_thread")]
async fn alerts_and_dashboard_use_only_metrics_and_labels_that_a_worker_has() {
    let mut fleet = Fleet::new("metrics", 2).await;
    let worker = fleet.joined().await;
    let url = format!("{}metrics", fleet.recorder.event("ready", &worker).await.text("page"));
    fleet.source.put_steadily(10, 10, Duration::ZERO).await;
    let mut queries = &Series::all(ALERTS) | &Series::all(DASHBOARD);
    // The worker has buckets. The test `integration::exporters` checks the queries for an exporter without any.
    queries.retain(|query| !query.labels.contains_key("quantile"));
    assert!(queries.len() > 20, "{queries:?}");
    let end = Instant::now() + PATIENCE;
    loop {
        let (_, text) = page::get(&url).await.unwrap();
        let served = Series::all(&text);
        let missing: Vec<_> = queries.iter().filter(|query| !served.iter().any(|one| query.finds(one))).collect();
        let labels: BTreeSet<&str> = served.iter().flat_map(|one| one.labels.keys().map(String::as_str)).collect();
        let unknown: Vec<_> = groups(ALERTS)
            .into_iter()
            .chain(groups(DASHBOARD))
            .filter(|label| !labels.contains(label) && !ADDED.contains(label) && !OF_PUBLISHING.contains(label))
            .collect();
        if missing.is_empty() && unknown.is_empty() {
            return;
        }
        assert!(Instant::now() < end, "{missing:?}, {unknown:?} are not in: {text}");
        sleep(Duration::from_millis(100)).await;
    }
}

// P3
#[test]
fn alerts_on_publishing_use_only_documented_metrics() {
    let documented = include_str!("../../docs/monitoring.md");
    let is_name = |letter: char| letter.is_ascii_alphanumeric() || letter == '_';
    let names: BTreeSet<&str> =
        ALERTS.split(|letter| !is_name(letter)).filter(|word| word.starts_with("kinesis_producer_")).collect();
    assert!(names.len() >= 4, "{names:?}");
    let unknown: Vec<_> = names.into_iter().filter(|name| !documented.contains(&format!("| `{name}` |"))).collect();
    assert_eq!(unknown, Vec::<&str>::new());
}
