//! Parses and validates stream ARNs.
//!
//! A stream is identified by its name or, if it may belong to another account, by its ARN. This crate stores either
//! form in the same string, which is unambiguous because a name cannot contain a colon.

use crate::{config::limits::check_stream_name, error::KinesisError};

const ARN_FORMAT: &str = "arn:<partition>:kinesis:<region>:<account>:stream/<name>";

/// The parts of a stream's [ARN].
///
/// [ARN]: https://docs.aws.amazon.com/streams/latest/dev/controlling-access.html#kinesis-using-iam-arn-format
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StreamArn<'a> {
    partition: &'a str,
    pub(crate) region: &'a str,
    /// The 12-digit account id.
    pub(crate) account: &'a str,
    pub(crate) name: &'a str,
}

impl<'a> StreamArn<'a> {
    /// Parses a stream ARN. Returns `None` if `text` has any other form.
    pub(crate) fn parse(text: &'a str) -> Option<Self> {
        // This runs for every published record, so it must not allocate.
        let (partition, rest) = text.strip_prefix("arn:")?.split_once(':')?;
        let (region, rest) = rest.strip_prefix("kinesis:")?.split_once(':')?;
        let (account, resource) = rest.split_once(':')?;
        let name = resource.strip_prefix("stream/").filter(|name| check_stream_name(name).is_ok())?;
        let is_account = account.len() == 12 && account.bytes().all(|byte| byte.is_ascii_digit());
        (!partition.is_empty() && !region.is_empty() && is_account).then_some(Self { partition, region, account, name })
    }

    /// Returns the AWS partition that the ARN's region belongs to, or `None` if the region is unknown. Validation
    /// compares it with the partition that the ARN names.
    fn expected_partition(&self) -> Option<&'static str> {
        let known = [
            ("cn-", "aws-cn"),
            ("us-gov-", "aws-us-gov"),
            ("us-iso-", "aws-iso"),
            ("us-isob-", "aws-iso-b"),
            ("us-isof-", "aws-iso-f"),
            ("eu-isoe-", "aws-iso-e"),
            ("eusc-", "aws-eusc"),
        ];
        let special = known.iter().find(|(prefix, _)| self.region.starts_with(prefix));
        let common = ["af-", "ap-", "ca-", "eu-", "il-", "me-", "mx-", "sa-", "us-"];
        let is_common = common.iter().any(|prefix| self.region.starts_with(prefix));
        special.map(|(_, partition)| *partition).or_else(|| is_common.then_some("aws"))
    }
}

/// Returns whether `stream` is an ARN rather than a name.
pub(crate) fn is_arn(stream: &str) -> bool {
    stream.starts_with("arn:")
}

/// Checks that `stream` is a valid stream name, or a valid stream ARN whose partition matches its region.
pub(crate) fn check_stream(stream: &str) -> Result<(), KinesisError> {
    if !is_arn(stream) {
        return check_stream_name(stream);
    }
    let invalid = |problem: String| Err(KinesisError::invalid("stream ARN", problem));
    match StreamArn::parse(stream) {
        None => invalid(format!("expected {ARN_FORMAT}; given: {stream:?}")),
        Some(arn) => match arn.expected_partition() {
            Some(partition) if partition != arn.partition => {
                invalid(format!("expected the partition {partition} for the region {}; given: {stream:?}", arn.region))
            }
            _ => Ok(()),
        },
    }
}

/// Checks that `stream`, if it is an ARN, is in the client's `region`.
///
/// Otherwise the SDK would send the calls to the stream's account in the *client's* region, where a different stream
/// may have the same name.
pub(crate) fn check_region(stream: &str, region: &str) -> Result<(), KinesisError> {
    match StreamArn::parse(stream) {
        Some(arn) if arn.region != region => {
            let problem = format!("expected a stream in {region}, the region of this broker; given: {stream:?}");
            Err(KinesisError::invalid("stream ARN", problem))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ORDERS: &str = "arn:aws:kinesis:eu-west-1:123456789012:stream/orders";

    // S2
    #[test]
    fn a_stream_is_a_name_or_an_arn_in_the_partition_of_its_region() {
        let good = [
            "orders",
            ORDERS,
            "arn:aws-cn:kinesis:cn-north-1:123456789012:stream/orders",
            "arn:aws-us-gov:kinesis:us-gov-west-1:123456789012:stream/a.b_c-d",
            // A partition that is younger than this version.
            "arn:aws-moon:kinesis:moon-north-1:123456789012:stream/orders",
        ];
        for stream in good {
            check_stream(stream).unwrap();
        }
        let bad = [
            ("a:b", "invalid stream name: "),
            ("arn:aws:kinesis:eu-west-1:123456789012:stream/", "stream/<name>; given"),
            ("arn:aws:kinesis:eu-west-1:123456789012:stream/a b", "stream/<name>; given"),
            ("arn:aws:kinesis:eu-west-1:12345:stream/orders", "stream/<name>; given"),
            ("arn:aws:kinesis::123456789012:stream/orders", "stream/<name>; given"),
            ("arn:aws:dynamodb:eu-west-1:123456789012:stream/orders", "stream/<name>; given"),
            ("arn:aws:kinesis:eu-west-1:123456789012:stream/orders/consumer/a:1", "stream/<name>; given"),
            ("arn:aws:kinesis:cn-north-1:123456789012:stream/orders", "partition aws-cn for the region cn-north-1"),
            ("arn:aws-cn:kinesis:eu-west-1:123456789012:stream/orders", "partition aws for the region eu-west-1"),
        ];
        for (stream, problem) in bad {
            let refused = check_stream(stream).unwrap_err().to_string();
            assert!(refused.contains(problem) && refused.contains("given: "), "{refused}");
        }
    }

    // S2
    #[test]
    fn the_arn_of_a_stream_in_another_region_is_refused() {
        check_region("orders", "us-east-1").unwrap();
        check_region(ORDERS, "eu-west-1").unwrap();
        let refused = check_region(ORDERS, "us-east-1").unwrap_err().to_string();
        assert!(refused.contains("a stream in us-east-1") && refused.contains(ORDERS), "{refused}");
    }
}
