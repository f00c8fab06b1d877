//! Records in a lease row which account and region its stream is in (H7).
//!
//! A row is keyed by the stream's name, and the creation time alone cannot tell a recreated stream from one of the same
//! name on an emulator or in another region.

use std::{fmt, sync::Arc};

use crate::{
    config::stream_arn::StreamArn,
    lease::{
        Lease, QuietMark,
        quiet_mark::{SEPARATOR, TEXT_BYTES_LIMIT},
    },
};

/// Version 0.1.10 ignores all marks beside an unknown one. So this one has the form of a `quiet/1` whose epoch matches
/// no lease, with the account in the place of the time.
const PREFIX: &str = "quiet/1 origin/1 ";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StreamOrigin {
    account: Arc<str>,
    region: Arc<str>,
}

impl StreamOrigin {
    /// Returns the origin of the stream with this `arn`, or `None` if that is malformed. The `region` of the client
    /// goes first, because an emulator may put the same region into all ARNs.
    pub(crate) fn new(arn: &str, region: Option<&str>) -> Option<Self> {
        let arn = StreamArn::parse(arn)?;
        Some(Self { account: arn.account.into(), region: region.unwrap_or(arn.region).into() })
    }

    pub(crate) fn of_row(row: &Lease) -> Option<Self> {
        let first = row.quiet.as_ref()?.as_str().split(SEPARATOR).next()?;
        let (account, region) = first.strip_prefix(PREFIX)?.split_once(' ')?;
        Some(Self { account: account.into(), region: region.into() })
    }

    /// Puts the origin before the `other` marks, unless the text would become too long.
    pub(crate) fn add_to(&self, other: QuietMark) -> QuietMark {
        let marked = other.with_first(&format!("{PREFIX}{} {}", self.account, self.region));
        if marked.as_str().len() < TEXT_BYTES_LIMIT { marked } else { other }
    }
}

impl fmt::Display for StreamOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "account {} in {}", self.account.escape_debug(), self.region.escape_debug())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        lease::{LeaseKey, Seen, marks, newest_ack, quiet_mark::NO_MARKS},
        position::Checkpoint,
    };

    // H7
    #[test]
    fn the_origin_comes_first_and_changes_the_meaning_of_no_other_mark() {
        let origin = StreamOrigin::new("arn:aws:kinesis:us-east-1:012345678901:stream/s", Some("eu-west-1")).unwrap();
        let row = |mark: QuietMark| Lease {
            checkpoint: Checkpoint::parse("after 49"),
            quiet: Some(mark),
            ..Lease::new(LeaseKey::new("c", "s", "a"), Seen::new(3, 1))
        };
        assert_eq!(origin.add_to(NO_MARKS.into()).as_str(), "quiet/1 origin/1 012345678901 eu-west-1");
        for other in [
            NO_MARKS,
            "quiet/1 0 4 after 49; quiet/1 3 5 after 49; sink/1 3.41",
            "front/1 3.41 after 49; began/1 5",
            "acked/1 48 after 49",
            "quiet/1 3 5 after 49; acked/1 48",
        ] {
            let (plain, marked) = (row(other.into()), row(origin.add_to(other.into())));
            assert_eq!((StreamOrigin::of_row(&plain), StreamOrigin::of_row(&marked)), (None, Some(origin.clone())));
            assert_eq!((marks(&marked), newest_ack(&marked)), (marks(&plain), newest_ack(&plain)), "{other}");
        }
        let long = QuietMark::from("x".repeat(220).as_str());
        assert_eq!(origin.add_to(long.clone()), long);
    }
}
