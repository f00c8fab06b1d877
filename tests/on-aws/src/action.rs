//! What the tests may do: the actions of the IAM policy, and only on names with the prefix.

use serde_json::Value;

/// The name of every stream and table begins with it.
pub(crate) const PREFIX: &str = "kinesis-stream-test-";

/// The actions that the tests may call. The policy in `tests/on-aws/README.md` allows them.
pub(crate) const ALLOWED: [&str; 22] = [
    "dynamodb:CreateTable",
    "dynamodb:DeleteItem",
    "dynamodb:DeleteTable",
    "dynamodb:DescribeTable",
    "dynamodb:EnableKinesisStreamingDestination",
    "dynamodb:GetItem",
    "dynamodb:PutItem",
    "dynamodb:Scan",
    "dynamodb:UpdateItem",
    "kinesis:CreateStream",
    "kinesis:DeleteStream",
    "kinesis:DescribeStreamConsumer",
    "kinesis:DescribeStreamSummary",
    "kinesis:GetRecords",
    "kinesis:GetShardIterator",
    "kinesis:ListShards",
    "kinesis:MergeShards",
    "kinesis:PutRecord",
    "kinesis:PutRecords",
    "kinesis:RegisterStreamConsumer",
    "kinesis:SplitShard",
    "kinesis:SubscribeToShard",
];

/// The service of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Service {
    Kinesis,
    DynamoDb,
}

impl Service {
    /// Its name in signatures and in policies.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Kinesis => "kinesis",
            Self::DynamoDb => "dynamodb",
        }
    }

    /// The request header `x-amz-target` of an operation.
    pub(crate) fn target(self, operation: &str) -> String {
        match self {
            Self::Kinesis => format!("Kinesis_20131202.{operation}"),
            Self::DynamoDb => format!("DynamoDB_20120810.{operation}"),
        }
    }
}

/// The service and the action of a request header `x-amz-target`, for example `kinesis:GetRecords`. The second part is
/// for policies.
pub(crate) fn of_target(target: &str) -> Option<(Service, String)> {
    let (api, operation) = target.split_once('.')?;
    let service = match api.split_once('_')?.0 {
        "Kinesis" => Service::Kinesis,
        "DynamoDB" => Service::DynamoDb,
        _ => return None,
    };
    Some((service, format!("{}:{operation}", service.name())))
}

/// Why the gateway refuses this call. None if it forwards it.
pub(crate) fn refusal(action: &str, request: &Value) -> Option<String> {
    if !ALLOWED.contains(&action) {
        return Some(format!("the policy of these tests does not have {action}"));
    }
    let named = ["StreamName", "StreamARN", "StreamArn", "ConsumerARN", "TableName"];
    let named = named.into_iter().filter_map(|field| request[field].as_str());
    let foreign = named.map(resource).find(|name| !name.starts_with(PREFIX))?;
    Some(format!("the tests may touch only what begins with {PREFIX}, not {foreign}"))
}

/// The name of a stream or table, given by name, by ARN or by the ARN of a consumer.
pub(crate) fn resource(name: &str) -> &str {
    let arn = name.split_once(":stream/").or_else(|| name.split_once(":table/"));
    arn.map_or(name, |(_, rest)| rest.split('/').next().unwrap_or_default())
}

/// How many shards a call creates. AWS bills each.
pub(crate) fn new_shards(action: &str, request: &Value) -> usize {
    match action {
        // Without a number it is an on-demand stream, which begins with four.
        "kinesis:CreateStream" => request["ShardCount"].as_u64().map_or(4, |count| usize::try_from(count).unwrap_or(0)),
        "kinesis:SplitShard" => 2,
        "kinesis:MergeShards" => 1,
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use serde_json::json;

    use super::{ALLOWED, PREFIX, Service, new_shards, of_target, refusal};

    #[test]
    fn a_target_names_the_service_and_the_action() {
        assert_eq!(of_target("Kinesis_20131202.PutRecord"), Some((Service::Kinesis, "kinesis:PutRecord".into())));
        assert_eq!(of_target("DynamoDB_20120810.Scan"), Some((Service::DynamoDb, "dynamodb:Scan".into())));
        assert_eq!(of_target("S3.PutObject"), None);
        assert_eq!(Service::DynamoDb.target("Scan"), "DynamoDB_20120810.Scan");
    }

    #[test]
    fn only_allowed_actions_on_names_with_the_prefix_are_forwarded() {
        let ours = format!("{PREFIX}orders");
        let arn = format!("arn:aws:kinesis:eu-west-1:123456789012:stream/{ours}");
        let allowed = [
            ("kinesis:DeleteStream", json!({ "StreamName": ours })),
            ("kinesis:ListShards", json!({ "StreamName": null, "NextToken": "token" })),
            ("kinesis:GetRecords", json!({ "ShardIterator": "AAAA", "StreamARN": arn })),
            ("kinesis:SubscribeToShard", json!({ "ConsumerARN": format!("{arn}/consumer/one:1700000000") })),
            ("dynamodb:DeleteTable", json!({ "TableName": ours })),
        ];
        for (action, request) in allowed {
            assert_eq!(refusal(action, &request), None, "{action} {request}");
        }
        let refused = [
            ("kinesis:DeleteStream", json!({ "StreamName": "orders" })),
            ("kinesis:DeleteStream", json!({ "StreamName": ours, "StreamARN": arn.replace(PREFIX, "") })),
            ("dynamodb:DeleteTable", json!({ "TableName": "arn:aws:dynamodb:eu-west-1:123456789012:table/orders" })),
            (
                "dynamodb:EnableKinesisStreamingDestination",
                json!({ "TableName": ours, "StreamArn": arn.replace(PREFIX, "") }),
            ),
            ("kinesis:UpdateShardCount", json!({ "StreamName": ours })),
        ];
        for (action, request) in refused {
            assert!(refusal(action, &request).is_some(), "{action} {request}");
        }
    }

    #[test]
    fn the_policy_in_the_documentation_allows_the_same_actions() {
        let page = include_str!("../README.md");
        let policy = page.split("```json\n").nth(1).and_then(|rest| rest.split("```").next()).expect("it has a policy");
        let policy: serde_json::Value = serde_json::from_str(policy).expect("it is JSON");
        let statements = policy["Statement"].as_array().expect("it has statements");
        let mut actions = BTreeSet::new();
        for statement in statements {
            for resource in statement["Resource"].as_array().expect("a list").iter().filter_map(|arn| arn.as_str()) {
                let has_no_resource = statement["Action"] == json!(["kinesis:ListStreams"]);
                assert!(has_no_resource || resource.contains(&format!("/{PREFIX}*")), "{resource}");
            }
            actions.extend(statement["Action"].as_array().expect("a list").iter().filter_map(|action| action.as_str()));
        }
        // `EnableKinesisStreamingDestination` checks that its caller has these.
        let indirect = ["kinesis:DescribeStream", "kinesis:ListStreams"];
        assert_eq!(actions, ALLOWED.into_iter().chain(indirect).collect());
    }

    #[test]
    fn new_shards_are_counted() {
        assert_eq!(new_shards("kinesis:CreateStream", &json!({ "ShardCount": 3 })), 3);
        assert_eq!(new_shards("kinesis:CreateStream", &json!({})), 4);
        assert_eq!(new_shards("kinesis:SplitShard", &json!({})), 2);
        assert_eq!(new_shards("kinesis:PutRecord", &json!({})), 0);
    }
}
