//! Reads the response of GetRecords. Its records are slices of the response.

use aws_sdk_kinesis::operation::get_records::{GetRecordsError, GetRecordsOutput};
use aws_smithy_runtime_api::client::interceptors::context::{Error as OperationError, Output};
use aws_smithy_types::{base64, error::ErrorMetadata};
use bytes::Bytes;
use minicbor::{Decoder, data::Type, decode::Error};

use super::{
    exchange::Operation,
    items::{Time, integer, is_null, list, map, text, unchecked},
    ordinary,
};
use crate::{
    kinesis::{
        Fetched, ListedShard,
        malformed::lossy,
        records::{RecordSpans, RecordsBuilder, Span},
    },
    types::id::ShardId,
    wire::hash_keys::ShardHashRange,
};

/// The operation.
#[derive(Debug)]
pub(in crate::kinesis) struct GetRecords;

/// A response, and what is odd about it.
#[derive(Debug)]
pub(in crate::kinesis) struct Answer {
    pub(in crate::kinesis) fetched: Fetched,
    /// The server wrote times in seconds.
    pub(in crate::kinesis) has_seconds: bool,
    /// A field of a record does not parse: see [`malformed`](crate::kinesis::malformed).
    pub(in crate::kinesis) has_malformed: bool,
}

impl Operation for GetRecords {
    type Answer = Answer;

    fn read(body: &Bytes) -> Result<Answer, Error> {
        PageReader::new(body).read()
    }

    fn output() -> Output {
        let output = GetRecordsOutput::builder().set_records(Some(Vec::new())).build();
        Output::erase(output.expect("the records are set"))
    }

    fn error(meta: ErrorMetadata) -> OperationError {
        OperationError::erase(GetRecordsError::generic(meta))
    }
}

/// A response while it is read.
struct PageReader<'b> {
    body: &'b Bytes,
    records: RecordsBuilder,
    has_seconds: bool,
    has_malformed: bool,
}

impl<'b> PageReader<'b> {
    fn new(body: &'b Bytes) -> Self {
        Self { body, records: RecordsBuilder::new(body.clone()), has_seconds: false, has_malformed: false }
    }

    fn read(mut self) -> Result<Answer, Error> {
        let (mut next, mut behind, mut children) = (None, None, Vec::new());
        map(&mut Decoder::new(self.body), |d, name| {
            if is_null(d) {
                return Ok(());
            }
            match name {
                b"Records" => list(d, |d| self.record(d))?,
                b"NextShardIterator" => next = Some(text(d)?.into_owned()),
                b"MillisBehindLatest" => behind = Some(integer(d)?.max(0)),
                b"ChildShards" => list(d, |d| {
                    children.push(child(d)?);
                    Ok(())
                })?,
                _ => d.skip()?,
            }
            Ok(())
        })?;
        let fetched = Fetched { records: self.records.finish(), next, behind, children };
        Ok(Answer { fetched, has_seconds: self.has_seconds, has_malformed: self.has_malformed })
    }

    fn record(&mut self, d: &mut Decoder<'b>) -> Result<(), Error> {
        let Some((record, end)) = ordinary::record(d.input(), d.position()) else { return self.any_record(d) };
        self.records.push(record);
        d.set_position(end);
        Ok(())
    }

    fn any_record(&mut self, d: &mut Decoder<'b>) -> Result<(), Error> {
        let (mut data, mut partition_key, mut sequence_number, mut arrived_at) = (Span::default(), None, None, None);
        map(d, |d, name| {
            let start = d.position();
            match name {
                b"SequenceNumber" => sequence_number = self.text(d)?,
                b"PartitionKey" => partition_key = self.text(d).or_else(|_| self.malformed_key(d, start))?,
                b"Data" => data = self.data(d).or_else(|_| self.malformed_data(d, start))?,
                b"ApproximateArrivalTimestamp" if !is_null(d) => match Time::read(d) {
                    Ok(time) => {
                        self.has_seconds |= matches!(time, Time::Seconds(_));
                        arrived_at = Some(time.millis());
                    }
                    Err(_) => drop(self.malformed(d, start)?),
                },
                b"ApproximateArrivalTimestamp" => {}
                _ => d.skip()?,
            }
            Ok(())
        })?;
        // Without its number, a record cannot be in a checkpoint.
        let missing = || Error::message("a record has no sequence number").at(d.position());
        let sequence_number = sequence_number.ok_or_else(missing)?;
        self.records.push(RecordSpans { data, partition_key, sequence_number, arrived_at });
        Ok(())
    }

    /// Reads the value at `start` again, which is not what its field should hold. Returns its bytes if it is a string.
    fn malformed(&mut self, d: &mut Decoder<'b>, start: usize) -> Result<Option<Vec<u8>>, Error> {
        self.has_malformed = true;
        d.set_position(start);
        unchecked(d)
    }

    fn malformed_key(&mut self, d: &mut Decoder<'b>, start: usize) -> Result<Option<Span>, Error> {
        self.malformed(d, start)?.map(|key| self.copy(start, lossy(&key).as_bytes())).transpose()
    }

    fn malformed_data(&mut self, d: &mut Decoder<'b>, start: usize) -> Result<Span, Error> {
        match self.malformed(d, start)? {
            Some(data) => self.copy(start, &data),
            None => slice(d, d.position() - start),
        }
    }

    fn text(&mut self, d: &mut Decoder<'b>) -> Result<Option<Span>, Error> {
        match d.datatype()? {
            Type::String => {
                let len = d.str()?.len();
                slice(d, len).map(Some)
            }
            _ if is_null(d) => Ok(None),
            _ => self.copy(d.position(), text(d)?.as_bytes()).map(Some),
        }
    }

    /// Data is a byte string. Some emulators send base64.
    fn data(&mut self, d: &mut Decoder<'b>) -> Result<Span, Error> {
        match d.datatype()? {
            Type::Bytes => {
                let len = d.bytes()?.len();
                slice(d, len)
            }
            Type::BytesIndef => {
                let position = d.position();
                let parts = d.bytes_iter()?.collect::<Result<Vec<_>, _>>()?;
                self.copy(position, &parts.concat())
            }
            _ if is_null(d) => Ok(Span::default()),
            _ => {
                let position = d.position();
                let data = base64::decode(text(d)?).map_err(|error| Error::custom(error).at(position))?;
                self.copy(position, &data)
            }
        }
    }

    fn copy(&mut self, position: usize, bytes: &[u8]) -> Result<Span, Error> {
        self.records.copy(bytes).map_err(|error| Error::custom(error).at(position))
    }
}

/// The bytes of the response that were just read.
fn slice(d: &Decoder<'_>, len: usize) -> Result<Span, Error> {
    RecordsBuilder::before(d.position(), len).map_err(|error| Error::custom(error).at(d.position()))
}

/// A shard that its parent's last page names is new, so it is open.
fn child(d: &mut Decoder<'_>) -> Result<ListedShard, Error> {
    let (mut id, mut parents, mut keys) = (None, Vec::new(), None);
    map(d, |d, name| {
        match name {
            b"ShardId" => id = Some(ShardId::from(&*text(d)?)),
            b"ParentShards" if !is_null(d) => list(d, |d| {
                parents.push(ShardId::from(&*text(d)?));
                Ok(())
            })?,
            b"HashKeyRange" if !is_null(d) => keys = hash_keys(d)?,
            b"ParentShards" | b"HashKeyRange" => {}
            _ => d.skip()?,
        }
        Ok(())
    })?;
    let id = id.ok_or_else(|| Error::message("a child shard has no id").at(d.position()))?;
    Ok(ListedShard { id, parents, closed: false, hash_keys: keys })
}

fn hash_keys(d: &mut Decoder<'_>) -> Result<Option<ShardHashRange>, Error> {
    let (mut first, mut last) = (None, None);
    map(d, |d, name| {
        match name {
            b"StartingHashKey" if !is_null(d) => first = Some(text(d)?),
            b"EndingHashKey" if !is_null(d) => last = Some(text(d)?),
            b"StartingHashKey" | b"EndingHashKey" => {}
            _ => d.skip()?,
        }
        Ok(())
    })?;
    Ok(first.zip(last).and_then(|(first, last)| ShardHashRange::parse(&first, &last)))
}

/// Reads a body of any content, and each record of it.
#[cfg(fuzzing)]
pub(crate) fn fuzz(body: &[u8]) {
    use crate::kinesis::RecordView;

    let Ok(Answer { fetched, .. }) = GetRecords::read(&Bytes::copy_from_slice(body)) else { return };
    let records = fetched.records;
    assert!(records.len() <= body.len(), "a record has some bytes");
    let numbers = (0..records.len()).filter_map(|index| records.sequence_number(index));
    assert_eq!(numbers.count(), records.len());
    let size = |record: RecordView| {
        record.data.len() + record.partition_key.map_or(0, |key| str::from_utf8(&key).expect("a key is text").len())
    };
    let bytes: usize = (0..records.len()).filter_map(|index| records.get(index)).map(size).sum();
    assert_eq!(bytes, records.bytes());
}

#[cfg(test)]
mod tests;
