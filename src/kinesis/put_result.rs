//! What a response says about the published records, in JSON and in CBOR.

use std::{borrow::Cow, ops::Range, sync::Arc};

use bytes::Bytes;

use crate::{
    aws::classify::{kind_from_code_and_message, missing_field_failure},
    error::service::{Action, CallTarget, FailureKind, ServiceFailure},
    kinesis::Put,
    types::id::{SequenceNumber, ShardId},
};

/// The members of one result, as they are in the response.
#[derive(Debug, Default)]
pub(super) struct PutResult<'a> {
    pub(super) shard: Option<Cow<'a, str>>,
    pub(super) sequence_number: Option<Cow<'a, str>>,
    /// A failed entry of PutRecords has its error code in a response with status 200.
    pub(super) code: Option<Cow<'a, str>>,
    pub(super) message: Option<Cow<'a, str>>,
}

/// Where a record is stored. Both are valid text.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stored<'a> {
    pub(crate) shard: &'a [u8],
    sequence_number: &'a [u8],
}

/// The results of PutRecords: one for each entry, in their order.
#[derive(Debug, Default)]
pub(crate) struct PutResults {
    response: Bytes,
    rows: Vec<Row>,
    /// The buffer of the request, for the next one. It may be empty.
    pub(crate) spare: Vec<u8>,
}

#[derive(Debug)]
enum Row {
    /// Where the shard and the sequence number are in the response.
    InResponse([Range<usize>; 2]),
    Other(Box<Result<Put, ServiceFailure>>),
}

impl PutResult<'_> {
    /// Where the record is stored. None if the response does not say.
    pub(super) fn stored(&self) -> Option<Put> {
        let (shard, number) = (self.shard.as_deref()?, self.sequence_number.as_deref()?);
        Some(Put { shard: ShardId::from(shard), sequence_number: SequenceNumber::from(number) })
    }

    /// The result of an entry of PutRecords.
    pub(super) fn of_entry(&self) -> Result<Put, ServiceFailure> {
        let Some(code) = self.code.as_deref() else {
            return self.stored().ok_or_else(|| missing_field_failure(Action::PutRecords, "sequence number"));
        };
        let message = self.message.as_deref();
        let kind = kind_from_code_and_message(code, message).unwrap_or(FailureKind::Other);
        let detail = message.map_or_else(|| code.to_owned(), |message| format!("{code}: {message}"));
        Err(ServiceFailure::new(Action::PutRecords, kind, detail))
    }
}

impl From<Stored<'_>> for Put {
    fn from(stored: Stored<'_>) -> Self {
        let [shard, number] =
            [stored.shard, stored.sequence_number].map(|text| str::from_utf8(text).expect("it was checked"));
        Self { shard: ShardId::from(shard), sequence_number: SequenceNumber::from(number) }
    }
}

impl Put {
    pub(crate) fn as_stored(&self) -> Stored<'_> {
        Stored { shard: self.shard.as_str().as_bytes(), sequence_number: self.sequence_number.as_str().as_bytes() }
    }
}

impl PutResults {
    /// No results yet, of those in this response.
    pub(super) fn of(response: Bytes) -> Self {
        Self { rows: Vec::with_capacity(response.len() / 100), response, spare: Vec::new() }
    }

    /// Adds a stored entry by the places of its shard and its sequence number in the response.
    pub(super) fn push_stored(&mut self, places: [Range<usize>; 2]) {
        self.rows.push(Row::InResponse(places));
    }

    pub(super) fn push(&mut self, result: Result<Put, ServiceFailure>) {
        self.rows.push(Row::Other(Box::new(result)));
    }

    pub(crate) fn len(&self) -> usize {
        self.rows.len()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Result<Stored<'_>, &ServiceFailure>> {
        self.rows.iter().map(|row| match row {
            Row::InResponse([shard, number]) => {
                Ok(Stored { shard: &self.response[shard.clone()], sequence_number: &self.response[number.clone()] })
            }
            Row::Other(result) => (**result).as_ref().map(Put::as_stored),
        })
    }

    /// The entries that have failed, each with its index.
    pub(crate) fn failures(&self) -> impl Iterator<Item = (usize, &ServiceFailure)> {
        self.rows.iter().enumerate().filter_map(|(at, row)| match row {
            Row::InResponse(_) => None,
            Row::Other(result) => Some((at, (**result).as_ref().err()?)),
        })
    }

    /// Names the region and the endpoint in each failure.
    pub(super) fn at(mut self, target: &Arc<CallTarget>) -> Self {
        for row in &mut self.rows {
            if let Row::Other(result) = row
                && let Err(failure) = &mut **result
            {
                *failure = failure.clone().with_target(target);
            }
        }
        self
    }
}

impl FromIterator<Result<Put, ServiceFailure>> for PutResults {
    fn from_iter<I: IntoIterator<Item = Result<Put, ServiceFailure>>>(all: I) -> Self {
        Self { rows: all.into_iter().map(|result| Row::Other(Box::new(result))).collect(), ..Self::default() }
    }
}
