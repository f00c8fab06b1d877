//! A model of CloudWatch, which reads the alarms from the template and applies them to lines.

use serde_json::{Value, json};

use super::second;

/// The template, deployed for the stream and the consumer of the harness.
pub(super) struct Stack(Value);

impl Stack {
    pub(super) fn new(parameters: &[(&str, &str)]) -> Self {
        let yaml: serde_norway::Value = serde_norway::from_str(include_str!("../../../ops/cloudwatch.yml")).unwrap();
        let mut template = serde_json::to_value(yaml).unwrap();
        for (name, value) in [("StreamName", "s"), ("ConsumerName", "test")].iter().chain(parameters) {
            let parameter = template["Parameters"].get_mut(name).unwrap();
            let is_number = parameter["Type"] == "Number";
            parameter["Default"] = if is_number { value.parse().unwrap() } else { json!(value) };
        }
        Self(template)
    }

    /// The alarms that fire in the first `minutes`, if each line arrives `late` by so many seconds.
    pub(super) fn fired(&self, lines: &[Value], minutes: u64, late: u64) -> Vec<String> {
        let mut fired = Vec::new();
        for (name, resource) in self.0["Resources"].as_object().unwrap() {
            let exists = resource.get("Condition").is_none_or(|condition| self.holds(condition));
            if exists && resource["Type"] == "AWS::CloudWatch::Alarm" {
                let alarm = self.resolve(&resource["Properties"]);
                if (1..=minutes).any(|minute| fires(&alarm, lines, minute * 60, late)) {
                    fired.push(name.clone());
                }
            }
        }
        fired.sort();
        fired
    }

    fn holds(&self, condition: &Value) -> bool {
        self.resolve(&self.0["Conditions"][condition.as_str().unwrap()]).as_bool().unwrap()
    }

    fn resolve(&self, value: &Value) -> Value {
        let Value::Object(members) = value else {
            let Value::Array(items) = value else { return value.clone() };
            return items.iter().map(|item| self.resolve(item)).collect();
        };
        let (function, argument) = members.iter().next().unwrap();
        match function.as_str() {
            "!Ref" => self.0["Parameters"][argument.as_str().unwrap()]["Default"].clone(),
            "!If" => self.resolve(&argument[if self.holds(&argument[0]) { 1 } else { 2 }]),
            "!Equals" => json!(self.resolve(&argument[0]) == self.resolve(&argument[1])),
            "!Not" => json!(!self.resolve(&argument[0]).as_bool().unwrap()),
            _ => members.iter().map(|(name, member)| (name.clone(), self.resolve(member))).collect(),
        }
    }
}

/// The value that a line declares for the metric of an alarm.
fn value(alarm: &Value, line: &Value) -> Option<f64> {
    let directive = &line["_aws"]["CloudWatchMetrics"][0];
    let names = directive["Dimensions"][0].as_array().unwrap();
    let dimensions: Value =
        names.iter().map(|name| json!({ "Name": name, "Value": line[name.as_str().unwrap()] })).collect();
    let is_declared = directive["Metrics"].as_array().unwrap().iter().any(|one| one["Name"] == alarm["MetricName"]);
    let matches = is_declared && directive["Namespace"] == alarm["Namespace"] && dimensions == alarm["Dimensions"];
    matches.then(|| line[alarm["MetricName"].as_str().unwrap()].as_f64().unwrap())
}

/// Whether the values of one period breach the threshold. None without a value.
fn breaches(alarm: &Value, values: impl Iterator<Item = f64>) -> Option<bool> {
    let statistic = match alarm["Statistic"].as_str().unwrap() {
        "Maximum" => values.reduce(f64::max)?,
        "Sum" => values.reduce(|sum, value| sum + value)?,
        other => panic!("the model lacks {other}"),
    };
    let threshold = alarm["Threshold"].as_f64().unwrap();
    match alarm["ComparisonOperator"].as_str().unwrap() {
        "GreaterThanThreshold" => Some(statistic > threshold),
        "LessThanThreshold" => Some(statistic < threshold),
        other => panic!("the model lacks {other}"),
    }
}

/// Whether an alarm fires at the second `now`. CloudWatch would also fill gaps with some older periods.
fn fires(alarm: &Value, lines: &[Value], now: u64, late: u64) -> bool {
    let period = alarm["Period"].as_u64().unwrap();
    let periods = alarm["EvaluationPeriods"].as_u64().unwrap();
    let needed = alarm["DatapointsToAlarm"].as_u64().unwrap_or(periods);
    let mut count = 0;
    for index in (now / period).saturating_sub(periods)..now / period {
        let arrived = lines.iter().filter(|line| second(line) / period == index && second(line) + late <= now);
        let if_missing = match alarm["TreatMissingData"].as_str().unwrap() {
            "breaching" => true,
            "notBreaching" => false,
            // A breach fires once it is old enough, if only breaches and gaps have followed it.
            "missing" => count > 0,
            other => panic!("the model lacks {other}"),
        };
        count += u64::from(breaches(alarm, arrived.filter_map(|line| value(alarm, line))).unwrap_or(if_missing));
    }
    count >= needed
}
