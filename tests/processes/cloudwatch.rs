//! The lines of a worker follow AWS's specification of the embedded metric format.

use std::{collections::BTreeSet, process::Command};

use serde_json::Value;

use crate::worker;

/// Checks one log event. Returns the names of its metrics.
fn metrics(line: &str) -> Vec<String> {
    let members = |object: &Value| object.as_object().unwrap().keys().cloned().collect::<BTreeSet<_>>();
    let event: Value = serde_json::from_str(line).unwrap();
    assert!(members(&event["_aws"]).iter().eq(["CloudWatchMetrics", "Timestamp"]), "{line}");
    let age = jiff::Timestamp::now().as_millisecond() - event["_aws"]["Timestamp"].as_i64().unwrap();
    assert!(age.abs() < 3_600_000, "{line}");
    let [directive] = &event["_aws"]["CloudWatchMetrics"].as_array().unwrap()[..] else { panic!("{line}") };
    assert!(members(directive).iter().eq(["Dimensions", "Metrics", "Namespace"]), "{line}");
    assert_eq!(directive["Namespace"], "Quakes");
    let [dimensions] = &directive["Dimensions"].as_array().unwrap()[..] else { panic!("{line}") };
    for name in dimensions.as_array().unwrap() {
        assert!((1..=1_024).contains(&event[name.as_str().unwrap()].as_str().unwrap().len()), "{line}");
    }
    let mut names = Vec::new();
    for metric in directive["Metrics"].as_array().unwrap() {
        assert!(members(metric).iter().eq(["Name", "Unit"]), "{line}");
        assert!(metric["Unit"] == "Count" || metric["Unit"] == "Seconds", "{line}");
        let name = metric["Name"].as_str().unwrap();
        assert!(event[name].is_number(), "{line}");
        names.push(name.to_owned());
    }
    names
}

// L11
#[test]
fn a_worker_prints_valid_lines_between_its_others_with_every_metric_of_the_dashboard() {
    // The worker publishes 20 records a second to its own emulator, so it outlasts its first line.
    let arguments = ["--journal", "--cloudwatch", "Quakes", "--limit", "160"];
    let output = Command::new(worker::program()).args(arguments).env_remove("AWS_ENDPOINT_URL").output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let stdout = String::from_utf8(output.stdout).unwrap();
    let lines: Vec<_> = stdout.lines().filter(|line| line.contains("_aws")).collect();
    let written: BTreeSet<_> = lines.iter().flat_map(|line| metrics(line)).collect();
    let graphs = include_str!("../../ops/cloudwatch.yml").split("[\"${Namespace}\", \"").skip(1);
    assert_eq!(written, graphs.map(|graph| graph.split('"').next().unwrap().to_owned()).collect());
    let acked = lines.iter().filter_map(|line| serde_json::from_str::<Value>(line).unwrap()["Acked"].as_u64());
    assert!(acked.sum::<u64>() >= 160, "{lines:?}");
}
