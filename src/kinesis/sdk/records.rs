//! GetRecords, PutRecord and PutRecords: in CBOR, or in JSON if the user or the server wants it.
//!
//! A call in CBOR is the call of the SDK with an [`Exchange`]: the SDK's own input names only the stream or the
//! iterator, and its own output is empty. A server that does not understand CBOR gets the call again in JSON.

use std::{
    borrow::Cow,
    error::Error,
    sync::{Arc, Mutex},
};

use aws_sdk_kinesis::{
    config::{Builder, Intercept, SharedInterceptor, http::HttpResponse},
    error::{BuildError, ProvideErrorMetadata, SdkError},
    operation::{
        get_records::{GetRecordsError, GetRecordsOutput},
        put_record::PutRecordOutput,
        put_records::{PutRecordsError, PutRecordsOutput},
    },
    primitives::Blob,
    types,
};

use super::{Named, SdkService, child, millis, saturated};
use crate::{
    aws::classify::to_service_failure,
    error::service::{Action, FailureKind, ServiceFailure},
    kinesis::{
        Fetched, Put, PutBatch, PutEntry, PutResults, RawRecord, Records,
        cbor::{self, Exchange, Operation, Refusal},
        json::ResponseReader,
        malformed,
        put_result::PutResult,
    },
    types::id::SequenceNumber,
    util::mutex::lock,
};

/// What came of a call in CBOR.
enum Exchanged<C, J> {
    Cbor(C),
    /// The server read the request and answered in JSON.
    Json(J),
    /// The server seems not to understand CBOR.
    Refused(Refusal),
}

impl SdkService {
    pub(super) async fn get_records(
        &self,
        stream: &str,
        iterator: &str,
        limit: u32,
    ) -> Result<Fetched, ServiceFailure> {
        let fetched = self.fetch(stream, iterator, limit).await?;
        // The end of a shard has a lag. A response without any field is no end: a closed shard may still hold records.
        let Fetched { records, next, behind, children } = &fetched;
        if records.is_empty() && next.is_none() && behind.is_none() && children.is_empty() {
            return Err(self.incomplete(Action::GetRecords, "next iterator"));
        }
        Ok(fetched)
    }

    async fn fetch(&self, stream: &str, iterator: &str, limit: u32) -> Result<Fetched, ServiceFailure> {
        self.ready(Action::GetRecords).await?;
        // This call takes no name. For the stream of another account, the ARN is what leads it to that account.
        let arn = Named::new(stream).arn;
        let call = self.once.get_records().set_stream_arn(arn).shard_iterator(iterator).limit(saturated(limit));
        let mut refusal = None;
        if self.format.is_cbor() {
            let exchange = Exchange::new(cbor::GetRecords).with_buffers(&self.buffers);
            let call = call.clone().customize().config_override(with(exchange.clone()));
            let sent = call.send().await;
            if let Some(fetched) = self.mended(&sent, Some(Refusal::Plain)) {
                return Ok(fetched);
            }
            match self.exchanged(Action::GetRecords, sent, &exchange)? {
                Exchanged::Cbor(answer) => {
                    if answer.has_seconds {
                        self.format.answered_in_seconds();
                    }
                    if answer.has_malformed {
                        self.malformed.note(&answer.fetched.records);
                    }
                    return Ok(answer.fetched);
                }
                Exchanged::Json(output) => return fetched(output),
                Exchanged::Refused(how) => refusal = Some(how),
            }
        }
        let reader = ResponseReader::new(&self.buffers);
        let sent = call.customize().config_override(with(reader.clone())).send().await;
        if let Some(fetched) = self.mended(&sent, refusal) {
            return Ok(fetched);
        }
        let output = sent.map_err(|error| self.failed(Action::GetRecords, error))?;
        self.format.answered_in_json(refusal);
        reader.page().map_or_else(|| fetched(output), Ok)
    }

    /// The response in JSON that the SDK refused, if nothing but fields of its records is wrong with it.
    fn mended(
        &self,
        sent: &Result<GetRecordsOutput, SdkError<GetRecordsError, HttpResponse>>,
        refusal: Option<Refusal>,
    ) -> Option<Fetched> {
        let response = sent.as_ref().err()?.raw_response().filter(|response| response.status().is_success())?;
        let fetched = malformed::fetched(response.body().bytes()?)?;
        self.format.answered_in_json(refusal);
        self.malformed.note(&fetched.records);
        Some(fetched)
    }

    pub(super) async fn put_record(
        &self,
        stream: &str,
        mut entry: PutEntry,
        previous: Option<&SequenceNumber>,
    ) -> Result<Put, ServiceFailure> {
        self.ready(Action::PutRecord).await?;
        let Named { name, arn } = Named::new(stream);
        let call = self.once.put_record().set_stream_name(name).set_stream_arn(arn);
        let call = call.set_sequence_number_for_ordering(previous.map(ToString::to_string));
        let mut refusal = None;
        if self.format.is_cbor() {
            let record = Arc::new(Mutex::new(entry));
            let exchange = Exchange::new(cbor::PutRecord(Arc::clone(&record)));
            let call = call.clone().customize().config_override(with(exchange.clone()));
            match self.exchanged(Action::PutRecord, call.send().await, &exchange)? {
                Exchanged::Cbor(put) => return Ok(put),
                Exchanged::Json(output) => return self.put_in_json(output),
                Exchanged::Refused(how) => (refusal, entry) = (Some(how), lock(&record).clone()),
            }
        }
        let PutEntry { partition_key, explicit_hash_key, data } = entry;
        let call = call.partition_key(partition_key).data(Blob::from_maybe_shared(data));
        let call = call.set_explicit_hash_key(explicit_hash_key.map(|hash| hash.to_string()));
        let output = call.send().await.map_err(|error| self.failed(Action::PutRecord, error))?;
        self.format.answered_in_json(refusal);
        self.put_in_json(output)
    }

    /// The response of PutRecord in JSON. The SDK reads a missing field as an empty one.
    fn put_in_json(&self, output: PutRecordOutput) -> Result<Put, ServiceFailure> {
        if output.sequence_number.is_empty() {
            return Err(self.incomplete(Action::PutRecord, "sequence number"));
        }
        Ok(Put { shard: output.shard_id.into(), sequence_number: output.sequence_number.into() })
    }

    pub(super) async fn put_records(&self, stream: &str, batch: PutBatch) -> Result<PutResults, ServiceFailure> {
        self.ready(Action::PutRecords).await?;
        let (entries, results) = (batch.len(), self.put_entries(stream, batch).await?);
        if results.len() != entries {
            return Err(self.incomplete(Action::PutRecords, "result for each record"));
        }
        Ok(results.at(&self.target))
    }

    async fn put_entries(&self, stream: &str, batch: PutBatch) -> Result<PutResults, ServiceFailure> {
        let Named { name, arn } = Named::new(stream);
        let call = self.once.put_records().set_stream_name(name).set_stream_arn(arn);
        let mut refusal = None;
        if self.format.is_cbor() {
            let exchange = Exchange::new(cbor::PutRecords(batch.clone()));
            let call = call.clone().customize().config_override(with(exchange.clone()));
            match self.exchanged(Action::PutRecords, call.send().await, &exchange)? {
                Exchanged::Cbor(mut results) => {
                    drop(exchange);
                    results.spare = batch.into_spare();
                    return Ok(results);
                }
                Exchanged::Json(output) => return Ok(results(output)),
                Exchanged::Refused(how) => refusal = Some(how),
            }
        }
        let entries = batch.entries().into_iter().map(request_entry).collect::<Result<Vec<_>, _>>();
        // So the buffer is freed as soon as the SDK has written its JSON.
        drop(batch);
        let entries = entries.map_err(|error| to_service_failure(Action::PutRecords, invalid_request(error)))?;
        let call = call.set_records(Some(entries));
        let output = call.send().await.map_err(|error| self.failed(Action::PutRecords, error))?;
        self.format.answered_in_json(refusal);
        Ok(results(output))
    }

    /// Judges what came of a call in CBOR, and remembers what it says about the server.
    fn exchanged<O: Operation, J, E>(
        &self,
        action: Action,
        sent: Result<J, SdkError<E, HttpResponse>>,
        exchange: &Exchange<O>,
    ) -> Result<Exchanged<O::Answer, J>, ServiceFailure>
    where
        E: ProvideErrorMetadata + Error + Send + Sync + 'static,
    {
        match (sent, exchange.answer()) {
            (Ok(_), Some(answer)) => {
                self.format.answered_in_cbor();
                Ok(Exchanged::Cbor(answer))
            }
            (Ok(output), None) => {
                self.format.answered_in_json(Some(Refusal::Plain));
                Ok(Exchanged::Json(output))
            }
            (Err(error), _) => {
                let refusal = cbor::refusal(&error).filter(|_| self.format.may_be_refused());
                refusal.map(Exchanged::Refused).ok_or_else(|| self.failed(action, error))
            }
        }
    }
}

/// Adds an interceptor to one call. `interceptor` would search the configuration for a switch at each of 19 hooks.
fn with(interceptor: impl Intercept + 'static) -> Builder {
    let mut overrides = Builder::new();
    overrides.push_interceptor(SharedInterceptor::permanent(interceptor));
    overrides
}

/// The response in JSON.
pub(super) fn fetched(output: GetRecordsOutput) -> Result<Fetched, ServiceFailure> {
    Ok(Fetched {
        records: records(Action::GetRecords, output.records)?,
        next: output.next_shard_iterator,
        behind: output.millis_behind_latest.map(|behind| behind.max(0)),
        children: output.child_shards.unwrap_or_default().into_iter().map(child).collect(),
    })
}

/// The records of a response in JSON, or of an event.
pub(super) fn records(action: Action, records: Vec<types::Record>) -> Result<Records, ServiceFailure> {
    let records: Vec<_> = records.into_iter().map(raw).collect();
    Records::copied(&records)
        .map_err(|error| ServiceFailure::new(action, FailureKind::Unreadable, error.to_string()).caused_by(error))
}

fn raw(record: types::Record) -> RawRecord {
    RawRecord {
        data: record.data.into_bytes(),
        partition_key: record.partition_key,
        sequence_number: record.sequence_number,
        arrived_at: record.approximate_arrival_timestamp.as_ref().and_then(millis),
    }
}

fn request_entry(entry: PutEntry) -> Result<types::PutRecordsRequestEntry, BuildError> {
    types::PutRecordsRequestEntry::builder()
        .partition_key(entry.partition_key)
        .set_explicit_hash_key(entry.explicit_hash_key.map(|hash| hash.to_string()))
        .data(Blob::from_maybe_shared(entry.data))
        .build()
}

fn invalid_request(error: BuildError) -> SdkError<PutRecordsError, HttpResponse> {
    SdkError::construction_failure(error)
}

/// The response in JSON.
fn results(output: PutRecordsOutput) -> PutResults {
    let result = |entry: types::PutRecordsResultEntry| PutResult {
        shard: entry.shard_id.map(Cow::Owned),
        sequence_number: entry.sequence_number.map(Cow::Owned),
        code: entry.error_code.map(Cow::Owned),
        message: entry.error_message.map(Cow::Owned),
    };
    output.records.into_iter().map(|entry| result(entry).of_entry()).collect()
}

#[cfg(test)]
mod tests;
