//! What a subscription reports when it has closed.

use std::{fmt, sync::Arc};

use crate::types::{
    extended_sequence_number::ExtendedSequenceNumber,
    id::{SequenceNumber, ShardId},
};

/// What a closed subscription left unsettled or unsaved.
///
/// The text of the report is one line for a log: `stream quakes, consumer archive: closed`, and what was left behind,
/// if anything.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct CloseReport {
    /// The stream.
    #[cfg_attr(feature = "serde", serde(serialize_with = "crate::util::serialized::arc_str"))]
    pub stream: Arc<str>,
    /// The consumer that read the stream.
    #[cfg_attr(feature = "serde", serde(serialize_with = "crate::util::serialized::arc_str"))]
    pub consumer: Arc<str>,
    /// The shards with deliveries that were still in hand when their leases were released: a handler is stuck, or takes
    /// longer than the [`drain_timeout`](crate::KinesisStream::drain_timeout). These records are redelivered. Empty
    /// after a clean close.
    pub open: Vec<OpenShard>,
    /// The shards with records that were nacked, and that waited for their redelivery or their dead letter. The next
    /// start delivers them. They are no sign of a problem, except in a bounded read.
    pub given_back: Vec<OpenShard>,
    /// The shards whose last checkpoint or release the lease store did not accept. Their leases expire, and the records
    /// settled since the last stored checkpoint are redelivered. Empty after a clean close.
    pub unsaved: Vec<ShardId>,
    /// Up to where each shard was read that this subscription opened, in the order of their ids.
    pub read: Vec<ReadShard>,
    /// In a [bounded read](crate::KinesisStream::stop_at), the shards with work left: records that are unsettled, or
    /// were not read up to the stop. Empty after a clean close.
    pub unfinished: Vec<ShardId>,
    /// Whether the stream ended by itself, at the stop of a bounded read.
    pub reached_stop: bool,
}

impl CloseReport {
    pub(crate) fn new(stream: &Arc<str>, consumer: &Arc<str>) -> Self {
        Self { stream: Arc::clone(stream), consumer: Arc::clone(consumer), ..Self::default() }
    }

    /// Whether no delivery was left in hand, every checkpoint is stored, and a bounded read has no work left.
    #[must_use]
    pub fn is_clean(&self) -> bool {
        self.open.is_empty() && self.unsaved.is_empty() && self.unfinished.is_empty()
    }

    /// Whether a [bounded read](crate::KinesisStream::stop_at) is done: it reached its stop, and the close is
    /// [clean](Self::is_clean). This says nothing of the shards of other instances, and ignores records that expired
    /// unread: [`ErrorCounts::loss`](crate::ErrorCounts::loss) counts those losses.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.reached_stop && self.is_clean()
    }
}

impl fmt::Display for CloseReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "stream {}, consumer {}: closed", self.stream, self.consumer)?;
        for (shards, what) in [(&self.open, "unsettled"), (&self.given_back, "given back")] {
            for OpenShard { shard, deliveries, oldest } in shards {
                write!(f, "; {deliveries} {what} in shard {shard}, the oldest is {oldest}")?;
            }
        }
        self.unfinished.iter().try_for_each(|shard| write!(f, "; shard {shard} is unfinished"))?;
        self.unsaved.iter().try_for_each(|shard| write!(f, "; the checkpoint of shard {shard} may not be stored"))
    }
}

/// Up to where a subscription read a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct ReadShard {
    /// The shard.
    pub shard: ShardId,
    /// The last record that is settled together with all before it. None if this subscription settled none.
    pub last: Option<ExtendedSequenceNumber>,
    /// Whether the shard was read to its end, which is stored. Only a closed shard has an end.
    pub ended: bool,
}

/// A shard with deliveries that stayed unsettled.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct OpenShard {
    /// The shard.
    pub shard: ShardId,
    /// The number of unsettled deliveries.
    pub deliveries: usize,
    /// The sequence number of the oldest unsettled delivery.
    pub oldest: SequenceNumber,
}

#[cfg(test)]
mod tests {
    use super::*;

    // L9
    #[test]
    fn a_report_is_one_line_that_names_what_was_left_behind() {
        let mut report = CloseReport::new(&"quakes".into(), &"archive".into());
        assert_eq!(report.to_string(), "stream quakes, consumer archive: closed");
        let open = |deliveries, oldest: &str| OpenShard { shard: "a".into(), deliveries, oldest: oldest.into() };
        report.given_back.push(open(2, "5"));
        assert!(report.is_clean());
        report.open.push(open(1, "4"));
        assert!(!report.is_clean());
        report.unsaved.push("b".into());
        assert_eq!(
            report.to_string(),
            "stream quakes, consumer archive: closed; 1 unsettled in shard a, the oldest is 4; 2 given back in shard \
             a, the oldest is 5; the checkpoint of shard b may not be stored"
        );
    }
}
