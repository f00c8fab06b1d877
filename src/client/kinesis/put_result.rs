//! The per-record results of PutRecord and PutRecords, shared by the JSON and CBOR paths.

use std::{borrow::Cow, ops::Range, sync::Arc};

use bytes::Bytes;

use crate::{
    client::{
        aws::classify::{embedded_failure, missing_field_failure},
        kinesis::PutReceipt,
    },
    error::service::{Action, CallTarget, ServiceFailure},
    types::id::{SequenceNumber, ShardId},
};

/// The raw members of one record's result, as they appear in the response.
#[derive(Debug, Default)]
pub(super) struct PutResult<'a> {
    pub(super) shard: Option<Cow<'a, str>>,
    pub(super) sequence_number: Option<Cow<'a, str>>,
    /// The error code of a failed PutRecords entry. The response as a whole still has HTTP status 200.
    pub(super) code: Option<Cow<'a, str>>,
    pub(super) message: Option<Cow<'a, str>>,
}

/// The borrowed shard ID and sequence number of a stored record. Both are valid UTF-8.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PutReceiptRef<'a> {
    pub(crate) shard: &'a [u8],
    sequence_number: &'a [u8],
}

/// The results of a PutRecords call, one per entry, in request order.
#[derive(Debug, Default)]
pub(crate) struct PutResults {
    response: Bytes,
    entries: Vec<PutResultEntry>,
    /// The request's buffer, for reuse by the next request. May be empty.
    pub(crate) spare_buffer: Vec<u8>,
}

#[derive(Debug)]
enum PutResultEntry {
    /// A stored entry, as the byte ranges of its shard ID and sequence number in the response body.
    InResponse([Range<usize>; 2]),
    /// A failed entry, or a stored entry that the CBOR fast path did not parse.
    Owned(Box<Result<PutReceipt, ServiceFailure>>),
}

impl PutResult<'_> {
    /// Returns the record's shard ID and sequence number, or `None` if either is missing.
    pub(super) fn receipt(&self) -> Option<PutReceipt> {
        let (shard, number) = (self.shard.as_deref()?, self.sequence_number.as_deref()?);
        Some(PutReceipt { shard: ShardId::from(shard), sequence_number: SequenceNumber::from(number) })
    }

    /// Converts a PutRecords entry to its receipt, or to a failure if it has an error code or is incomplete.
    pub(super) fn to_entry_result(&self) -> Result<PutReceipt, ServiceFailure> {
        let Some(code) = self.code.as_deref() else {
            return self.receipt().ok_or_else(|| missing_field_failure(Action::PutRecords, "sequence number"));
        };
        Err(embedded_failure(Action::PutRecords, code, self.message.as_deref()))
    }
}

impl From<PutReceiptRef<'_>> for PutReceipt {
    fn from(stored: PutReceiptRef<'_>) -> Self {
        let [shard, number] =
            [stored.shard, stored.sequence_number].map(|text| str::from_utf8(text).expect("it was checked"));
        Self { shard: ShardId::from(shard), sequence_number: SequenceNumber::from(number) }
    }
}

impl PutReceipt {
    pub(crate) fn as_receipt_ref(&self) -> PutReceiptRef<'_> {
        PutReceiptRef {
            shard: self.shard.as_str().as_bytes(),
            sequence_number: self.sequence_number.as_str().as_bytes(),
        }
    }
}

impl PutResults {
    /// Creates an empty result list for the body `response`, which the ranges passed to `push_stored` refer to.
    pub(super) fn for_response(response: Bytes) -> Self {
        Self { entries: Vec::with_capacity(response.len() / 100), response, spare_buffer: Vec::new() }
    }

    /// Adds a stored entry, given the byte ranges of its shard ID and sequence number in the response body.
    pub(super) fn push_stored(&mut self, ranges: [Range<usize>; 2]) {
        self.entries.push(PutResultEntry::InResponse(ranges));
    }

    pub(super) fn push(&mut self, result: Result<PutReceipt, ServiceFailure>) {
        self.entries.push(PutResultEntry::Owned(Box::new(result)));
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Yields the result of each PutRecords entry in request order: its shard ID and sequence number, or its failure.
    pub(crate) fn iter(&self) -> impl Iterator<Item = Result<PutReceiptRef<'_>, &ServiceFailure>> {
        self.entries.iter().map(|entry| match entry {
            PutResultEntry::InResponse([shard, number]) => Ok(PutReceiptRef {
                shard: &self.response[shard.clone()],
                sequence_number: &self.response[number.clone()],
            }),
            PutResultEntry::Owned(result) => (**result).as_ref().map(PutReceipt::as_receipt_ref),
        })
    }

    /// Returns the failures, each with the index of its entry.
    pub(crate) fn failures(&self) -> impl Iterator<Item = (usize, &ServiceFailure)> {
        self.entries.iter().enumerate().filter_map(|(index, entry)| match entry {
            PutResultEntry::InResponse(_) => None,
            PutResultEntry::Owned(result) => Some((index, (**result).as_ref().err()?)),
        })
    }

    /// Attaches the region and the endpoint to each failure.
    pub(super) fn with_target(mut self, target: &Arc<CallTarget>) -> Self {
        for entry in &mut self.entries {
            if let PutResultEntry::Owned(result) = entry
                && let Err(failure) = &mut **result
            {
                *failure = failure.clone().with_target(target);
            }
        }
        self
    }
}

impl FromIterator<Result<PutReceipt, ServiceFailure>> for PutResults {
    fn from_iter<I: IntoIterator<Item = Result<PutReceipt, ServiceFailure>>>(all: I) -> Self {
        Self {
            entries: all.into_iter().map(|result| PutResultEntry::Owned(Box::new(result))).collect(),
            ..Self::default()
        }
    }
}
