//! The names of records and of their parts, and what flows through a pipeline.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use futures::stream::BoxStream;
use kinesis_stream_seeds::Rng;

use crate::{Delivery, KinesisError, types::extended_sequence_number::ExtendedSequenceNumber};

/// The names of the streams. Their shards have the same names.
pub(super) const STREAMS: [&str; 2] = ["s", "t"];

/// The records of a recreated stream are numbered from a multiple of this.
pub(super) const RECORDS_OF_A_STREAM: u64 = 1_000_000;

/// The most steps of a pipeline.
pub(super) const MOST_STEPS: usize = 4;

/// A user record. Those of a shard compare as they were put.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RecordId {
    pub(super) stream: usize,
    pub(super) shard: u64,
    pub(super) index: u64,
}

impl RecordId {
    /// The model names a record after its shard and the number of user records before it, with an apostrophe
    /// for each earlier stream.
    pub(super) fn new(stream: usize, number: &ExtendedSequenceNumber) -> Self {
        let (shard, before) = number.sequence_number().as_str().split_once('-').unwrap();
        let first = before.matches('\'').count() as u64 * RECORDS_OF_A_STREAM;
        let index = first + before.trim_start_matches('\'').parse::<u64>().unwrap() + number.sub_sequence_number();
        Self { stream, shard: shard.parse().unwrap(), index }
    }
}

impl fmt::Debug for RecordId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}.{}", STREAMS[self.stream], self.shard, self.index)
    }
}

/// A record or a part of it. The parts of a record compare as they were split.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Item {
    pub(super) record: RecordId,
    /// For each step that splits, the number of the part, from 1.
    path: [u8; MOST_STEPS],
}

impl Item {
    pub(super) fn whole(record: RecordId) -> Self {
        Self { record, path: [0; MOST_STEPS] }
    }

    /// A number below `end` that depends only on the item and on `salt`.
    pub(super) fn hash(self, salt: usize, end: u64) -> u64 {
        let RecordId { stream, shard, index } = self.record;
        let fields = [stream as u64, shard, index, u32::from_be_bytes(self.path).into(), salt as u64];
        fields.into_iter().fold(0, |hash, field| Rng(hash ^ field).below(u64::MAX)) % end
    }

    /// The parts that the step with this index makes of it: none to `most`.
    pub(super) fn parts(self, step: usize, most: u64) -> impl Iterator<Item = Self> {
        (1..=self.hash(step, most + 1)).map(move |number| {
            let mut path = self.path;
            path[step] = u8::try_from(number).unwrap();
            Self { path, ..self }
        })
    }

    /// Whether it passes the filter with this index.
    pub(super) fn is_kept(self, step: usize) -> bool {
        self.hash(step, 3) > 0
    }

    /// Its line in a file.
    pub(super) fn to_line(self) -> String {
        let RecordId { stream, shard, index } = self.record;
        format!("{stream} {shard} {index} {}\n", u32::from_be_bytes(self.path))
    }

    pub(super) fn from_line(line: &str) -> Self {
        let [stream, shard, index, path] = line.split(' ').collect::<Vec<_>>()[..] else { panic!("no item: {line}") };
        let record =
            RecordId { stream: stream.parse().unwrap(), shard: shard.parse().unwrap(), index: index.parse().unwrap() };
        Self { record, path: path.parse::<u32>().unwrap().to_be_bytes() }
    }
}

impl fmt::Debug for Item {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.record)?;
        self.path.iter().filter(|number| **number > 0).try_for_each(|number| write!(f, "/{number}"))
    }
}

/// The payload of a delivery.
#[derive(Clone, Debug)]
pub(super) struct Payload {
    pub(super) item: Item,
    /// Lives while the pipeline holds any part of this attempt.
    pub(super) held: Arc<()>,
    pub(super) unacked: Unacked,
}

/// How many parts of one delivery the program has yet to acknowledge, leave out, or put into an `AckSet`.
#[derive(Clone, Debug)]
pub(super) struct Unacked(Arc<AtomicUsize>);

impl Unacked {
    pub(super) fn one() -> Self {
        Self(Arc::new(AtomicUsize::new(1)))
    }

    /// Replaces one part with this many.
    pub(super) fn split(&self, parts: usize) {
        self.0.fetch_add(parts, Ordering::Relaxed);
        self.ack();
    }

    pub(super) fn ack(&self) {
        _ = self.0.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |parts| parts.checked_sub(1));
    }

    pub(super) fn is_none(&self) -> bool {
        self.0.load(Ordering::Relaxed) == 0
    }
}

/// Notes that the program is about to acknowledge these deliveries.
pub(super) fn note_acks<'a>(deliveries: impl IntoIterator<Item = &'a Delivery<Payload>>) {
    deliveries.into_iter().for_each(|delivery| delivery.payload().unacked.ack());
}

/// What flows from step to step.
pub(super) type Flow = BoxStream<'static, Result<Delivery<Payload>, KinesisError>>;

/// The items of these deliveries.
pub(super) fn items<'a>(deliveries: impl IntoIterator<Item = &'a Delivery<Payload>>) -> Vec<Item> {
    deliveries.into_iter().map(|delivery| delivery.payload().item).collect()
}

/// The shard of each item.
pub(super) fn shards(items: &[Item]) -> Vec<u64> {
    items.iter().map(|item| item.record.shard).collect()
}

/// Tells apart the shards of a subscription, and each new beginning of their reading.
pub(super) fn generation<T>(delivery: &Delivery<T>) -> (usize, u64) {
    let key = delivery.handle().key();
    (key.shard, key.record_id.generation())
}
