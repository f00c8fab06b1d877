//! Decodes the GetRecords response. The decoded records are slices of the response body.

use aws_sdk_kinesis::operation::get_records::{GetRecordsError, GetRecordsOutput};
use aws_smithy_runtime_api::client::interceptors::context::{Error as OperationError, Output};
use aws_smithy_types::{base64, error::ErrorMetadata};
use bytes::Bytes;
use minicbor::{Decoder, data::Type, decode::Error};

use super::{
    exchange::CborOperation,
    fast_path,
    items::{CborTimestamp, read_integer, read_list, read_map, read_text, read_unchecked_string, skip_null},
};
use crate::{
    client::{
        kinesis::{
            FetchedPage, ListedShard,
            malformed::decode_utf8_lossy,
            records::{RecordSpans, RecordsBuilder, Span},
        },
        wire::hash_keys::ShardHashRange,
    },
    types::id::ShardId,
};

/// The GetRecords operation in CBOR.
#[derive(Debug)]
pub(in crate::client::kinesis) struct GetRecords;

/// A decoded page, with flags for anomalies that the caller logs.
#[derive(Debug)]
pub(in crate::client::kinesis) struct GetRecordsResponse {
    pub(in crate::client::kinesis) page: FetchedPage,
    /// Whether the server sent timestamps in seconds instead of milliseconds.
    pub(in crate::client::kinesis) has_times_in_seconds: bool,
    /// Whether a record has a field that does not parse. See [`malformed`](crate::client::kinesis::malformed).
    pub(in crate::client::kinesis) has_malformed: bool,
}

impl CborOperation for GetRecords {
    type Response = GetRecordsResponse;

    fn decode_response(body: &Bytes) -> Result<GetRecordsResponse, Error> {
        PageReader::new(body).read()
    }

    fn empty_output() -> Output {
        let output = GetRecordsOutput::builder().set_records(Some(Vec::new())).build();
        Output::erase(output.expect("the records are set"))
    }

    fn error(meta: ErrorMetadata) -> OperationError {
        OperationError::erase(GetRecordsError::generic(meta))
    }
}

/// The state of decoding one GetRecords response.
struct PageReader<'b> {
    body: &'b Bytes,
    records: RecordsBuilder,
    has_times_in_seconds: bool,
    has_malformed: bool,
}

impl<'b> PageReader<'b> {
    fn new(body: &'b Bytes) -> Self {
        Self { body, records: RecordsBuilder::new(body.clone()), has_times_in_seconds: false, has_malformed: false }
    }

    /// Decodes the whole CBOR body of a GetRecords response. Null and unknown members are skipped.
    fn read(mut self) -> Result<GetRecordsResponse, Error> {
        let (mut next_iterator, mut millis_behind, mut children) = (None, None, Vec::new());
        read_map(&mut Decoder::new(self.body), |d, name| {
            if skip_null(d) {
                return Ok(());
            }
            match name {
                b"Records" => read_list(d, |d| self.read_record(d))?,
                b"NextShardIterator" => next_iterator = Some(read_text(d)?.into_owned()),
                b"MillisBehindLatest" => millis_behind = Some(read_integer(d)?.max(0)),
                b"ChildShards" => read_list(d, |d| {
                    children.push(read_child_shard(d)?);
                    Ok(())
                })?,
                _ => d.skip()?,
            }
            Ok(())
        })?;
        let page = FetchedPage { records: self.records.finish(), next_iterator, millis_behind, children };
        Ok(GetRecordsResponse {
            page,
            has_times_in_seconds: self.has_times_in_seconds,
            has_malformed: self.has_malformed,
        })
    }

    /// Reads the next record, with the fast path if its encoding allows, and with the general decoder otherwise.
    fn read_record(&mut self, d: &mut Decoder<'b>) -> Result<(), Error> {
        let Some((record, end)) = fast_path::parse_record(d.input(), d.position()) else {
            return self.read_record_slow(d);
        };
        self.records.push(record);
        d.set_position(end);
        Ok(())
    }

    /// Reads the next record in any valid CBOR encoding. A malformed key, timestamp or data field is recovered, so that
    /// it cannot stall the shard (R1). A missing sequence number is an error.
    fn read_record_slow(&mut self, d: &mut Decoder<'b>) -> Result<(), Error> {
        let (mut data, mut partition_key, mut sequence_number, mut arrived_at) = (Span::default(), None, None, None);
        read_map(d, |d, name| {
            let start = d.position();
            match name {
                b"SequenceNumber" => sequence_number = self.read_text_span(d)?,
                b"PartitionKey" => {
                    partition_key = self.read_text_span(d).or_else(|_| self.read_malformed_key(d, start))?;
                }
                b"Data" => data = self.read_data_span(d).or_else(|_| self.read_malformed_data(d, start))?,
                b"ApproximateArrivalTimestamp" if !skip_null(d) => match CborTimestamp::read(d) {
                    Ok(time) => {
                        self.has_times_in_seconds |= matches!(time, CborTimestamp::Seconds(_));
                        arrived_at = Some(time.millis());
                    }
                    Err(_) => drop(self.reread_malformed(d, start)?),
                },
                b"ApproximateArrivalTimestamp" => {}
                _ => d.skip()?,
            }
            Ok(())
        })?;
        // A checkpoint cannot refer to a record without a sequence number.
        let missing = || Error::message("a record has no sequence number").at(d.position());
        let sequence_number = sequence_number.ok_or_else(missing)?;
        self.records.push(RecordSpans { data, partition_key, sequence_number, arrived_at });
        Ok(())
    }

    /// Flags the page as malformed, and rewinds to `start` to consume a field value that failed to parse. Returns the
    /// value's raw bytes if it is a text or byte string, and `None` otherwise.
    fn reread_malformed(&mut self, d: &mut Decoder<'b>, start: usize) -> Result<Option<Vec<u8>>, Error> {
        self.has_malformed = true;
        d.set_position(start);
        read_unchecked_string(d)
    }

    /// Recovers the malformed partition key at `start` by replacing invalid UTF-8. Returns `None` if the value is not a
    /// string.
    fn read_malformed_key(&mut self, d: &mut Decoder<'b>, start: usize) -> Result<Option<Span>, Error> {
        self.reread_malformed(d, start)?.map(|key| self.copy(start, decode_utf8_lossy(&key).as_bytes())).transpose()
    }

    /// Recovers the malformed data field at `start`. Returns the span of the string's raw content, or of the value's
    /// CBOR encoding if it is not a string.
    fn read_malformed_data(&mut self, d: &mut Decoder<'b>, start: usize) -> Result<Span, Error> {
        match self.reread_malformed(d, start)? {
            Some(data) => self.copy(start, &data),
            None => last_read_span(d, d.position() - start),
        }
    }

    /// Reads a text string and returns its span, or `None` for null. An indefinite-length string is copied, because it
    /// is not contiguous in the body.
    fn read_text_span(&mut self, d: &mut Decoder<'b>) -> Result<Option<Span>, Error> {
        match d.datatype()? {
            Type::String => {
                let len = d.str()?.len();
                last_read_span(d, len).map(Some)
            }
            _ if skip_null(d) => Ok(None),
            _ => self.copy(d.position(), read_text(d)?.as_bytes()).map(Some),
        }
    }

    /// Reads a record's data and returns its span. Kinesis sends a byte string, but some emulators send base64 text.
    fn read_data_span(&mut self, d: &mut Decoder<'b>) -> Result<Span, Error> {
        match d.datatype()? {
            Type::Bytes => {
                let len = d.bytes()?.len();
                last_read_span(d, len)
            }
            Type::BytesIndef => {
                let position = d.position();
                let parts = d.bytes_iter()?.collect::<Result<Vec<_>, _>>()?;
                self.copy(position, &parts.concat())
            }
            _ if skip_null(d) => Ok(Span::default()),
            _ => {
                let position = d.position();
                let data = base64::decode(read_text(d)?).map_err(|error| Error::custom(error).at(position))?;
                self.copy(position, &data)
            }
        }
    }

    /// Copies `bytes` into the page's buffer and returns their span. `position` is only used in the error.
    fn copy(&mut self, position: usize, bytes: &[u8]) -> Result<Span, Error> {
        self.records.copy(bytes).map_err(|error| Error::custom(error).at(position))
    }
}

/// Returns the span of the last `len` bytes that the decoder read.
fn last_read_span(d: &Decoder<'_>, len: usize) -> Result<Span, Error> {
    RecordsBuilder::span_ending_at(d.position(), len).map_err(|error| Error::custom(error).at(d.position()))
}

/// Reads an entry of `ChildShards`. The child is reported as open, because a shard named in its parent's last page is
/// new.
fn read_child_shard(d: &mut Decoder<'_>) -> Result<ListedShard, Error> {
    let (mut id, mut parents, mut keys) = (None, Vec::new(), None);
    read_map(d, |d, name| {
        match name {
            b"ShardId" => id = Some(ShardId::from(&*read_text(d)?)),
            b"ParentShards" if !skip_null(d) => read_list(d, |d| {
                parents.push(ShardId::from(&*read_text(d)?));
                Ok(())
            })?,
            b"HashKeyRange" if !skip_null(d) => keys = read_hash_keys(d)?,
            b"ParentShards" | b"HashKeyRange" => {}
            _ => d.skip()?,
        }
        Ok(())
    })?;
    let id = id.ok_or_else(|| Error::message("a child shard has no id").at(d.position()))?;
    Ok(ListedShard { id, parents, closed: false, hash_keys: keys })
}

/// Reads a shard's `HashKeyRange`. Returns `None` if a bound is missing or is not a number.
fn read_hash_keys(d: &mut Decoder<'_>) -> Result<Option<ShardHashRange>, Error> {
    let (mut first, mut last) = (None, None);
    read_map(d, |d, name| {
        match name {
            b"StartingHashKey" if !skip_null(d) => first = Some(read_text(d)?),
            b"EndingHashKey" if !skip_null(d) => last = Some(read_text(d)?),
            b"StartingHashKey" | b"EndingHashKey" => {}
            _ => d.skip()?,
        }
        Ok(())
    })?;
    Ok(first.zip(last).and_then(|(first, last)| ShardHashRange::parse(&first, &last)))
}

/// Fuzzing entry point: decodes arbitrary bytes as a response, and accesses every record.
#[cfg(fuzzing)]
pub(crate) fn fuzz(body: &[u8]) {
    use crate::client::kinesis::RecordView;

    let Ok(GetRecordsResponse { page, .. }) = GetRecords::decode_response(&Bytes::copy_from_slice(body)) else {
        return;
    };
    let records = page.records;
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
