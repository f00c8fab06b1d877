//! The report that a subscription produces when it has closed.

use std::{fmt, sync::Arc};

use crate::types::{
    extended_sequence_number::ExtendedSequenceNumber,
    id::{SequenceNumber, ShardId},
};

/// A report of the records and checkpoints that a closed subscription left unsettled or unsaved.
///
/// The `Display` output is a single log line, such as `stream quakes, consumer archive: closed`, followed by any work
/// that was left behind.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct CloseReport {
    /// The name of the stream.
    #[cfg_attr(feature = "serde", serde(serialize_with = "crate::util::serialized::arc_str"))]
    pub stream: Arc<str>,
    /// The consumer that read the stream.
    #[cfg_attr(feature = "serde", serde(serialize_with = "crate::util::serialized::arc_str"))]
    pub consumer: Arc<str>,
    /// The shards that still had deliveries in flight when their leases were released. This means that a handler is
    /// stuck, or takes longer than the [`drain_timeout`](crate::KinesisStream::drain_timeout). These records are
    /// redelivered. Empty after a clean close.
    pub open: Vec<OpenShard>,
    /// The shards with nacked records that were still waiting to be redelivered or written as dead letters. These
    /// records are delivered after the next start. They do not indicate a problem, except in a bounded read.
    pub given_back: Vec<OpenShard>,
    /// The shards whose last checkpoint or release the lease store did not accept. Their leases expire, and the records
    /// settled since the last stored checkpoint are redelivered. Empty after a clean close.
    pub unsaved: Vec<ShardId>,
    /// How far each shard that this subscription opened was read, ordered by shard id.
    pub read: Vec<ReadShard>,
    /// In a [bounded read](crate::KinesisStream::stop_at), the shards with work left: they have unsettled records, or
    /// were not read up to the stop position. Empty after a clean close.
    pub unfinished: Vec<ShardId>,
    /// Whether the stream ended because a bounded read reached its stop position.
    pub reached_stop: bool,
}

impl CloseReport {
    pub(crate) fn new(stream: &Arc<str>, consumer: &Arc<str>) -> Self {
        Self { stream: Arc::clone(stream), consumer: Arc::clone(consumer), ..Self::default() }
    }

    /// Returns whether the close was clean: no delivery was still in flight, every checkpoint is stored, and a bounded
    /// read has no work left.
    #[must_use]
    pub fn is_clean(&self) -> bool {
        self.open.is_empty() && self.unsaved.is_empty() && self.unfinished.is_empty()
    }

    /// Returns whether a [bounded read](crate::KinesisStream::stop_at) is done: it reached its stop position, and the
    /// close was [clean](Self::is_clean).
    ///
    /// This does not cover the shards of other instances. It also ignores records that expired before they were read:
    /// [`ErrorCounts::loss`](crate::ErrorCounts::loss) counts the errors that report such losses.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.reached_stop && self.is_clean()
    }
}

impl fmt::Display for CloseReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "stream {}, consumer {}: closed", self.stream, self.consumer)?;
        for (shards, description) in [(&self.open, "unsettled"), (&self.given_back, "given back")] {
            for OpenShard { shard, deliveries, oldest } in shards {
                write!(f, "; {deliveries} {description} in shard {shard}, the oldest is {oldest}")?;
            }
        }
        self.unfinished.iter().try_for_each(|shard| write!(f, "; shard {shard} is unfinished"))?;
        self.unsaved.iter().try_for_each(|shard| write!(f, "; the checkpoint of shard {shard} may not be stored"))
    }
}

/// How far a subscription read a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct ReadShard {
    /// The id of the shard.
    pub shard: ShardId,
    /// The last record that is settled along with all earlier records. `None` if this subscription settled no such
    /// record.
    pub last: Option<ExtendedSequenceNumber>,
    /// Whether the shard was read to its end, and the end is stored. Only a closed shard has an end.
    pub ended: bool,
}

/// A shard with deliveries that remained unsettled.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct OpenShard {
    /// The id of the shard.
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
