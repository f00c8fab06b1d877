//! Implements GetRecords, PutRecord and PutRecords, in CBOR unless the user or the server requires JSON.
//!
//! A CBOR call is a normal SDK call with an [`Exchange`] interceptor. The SDK's input carries no records, and the SDK's
//! output is an empty placeholder. If the server does not support CBOR, the call is retried in JSON.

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

use super::{SdkService, StreamParams, convert_child_shard, saturating_i32, unix_millis};
use crate::{
    client::{
        aws::classify::to_service_failure,
        kinesis::{
            FetchedPage, PageRecords, PutBatch, PutEntry, PutReceipt, PutResults, RawRecord,
            cbor::{self, CborOperation, CborRefusal, Exchange},
            json::ResponseReader,
            malformed,
            put_result::PutResult,
        },
    },
    error::service::{Action, FailureKind, ServiceFailure},
    types::id::SequenceNumber,
    util::mutex::lock,
};

/// The outcome of a call that was sent in CBOR.
enum ExchangeOutcome<C, J> {
    Cbor(C),
    /// The server accepted the request, but responded in JSON.
    Json(J),
    /// The server does not seem to support CBOR, so the call must be retried in JSON.
    CborRefused(CborRefusal),
}

impl SdkService {
    /// Reads one page with GetRecords. Fails if the response has no fields at all, so that it is not mistaken for the
    /// end of the shard.
    pub(super) async fn get_records(
        &self,
        stream: &str,
        iterator: &str,
        limit: u32,
    ) -> Result<FetchedPage, ServiceFailure> {
        let fetched = self.fetch(stream, iterator, limit).await?;
        // A real end of shard still reports `MillisBehindLatest`. A response without any field must not count as the
        // end, because a closed shard may still hold unread records.
        let FetchedPage { records, next_iterator, millis_behind, children } = &fetched;
        if records.is_empty() && next_iterator.is_none() && millis_behind.is_none() && children.is_empty() {
            return Err(self.incomplete_response(Action::GetRecords, "next iterator"));
        }
        Ok(fetched)
    }

    /// Sends GetRecords in the negotiated format, and retries it in JSON if the server refuses CBOR.
    async fn fetch(&self, stream: &str, iterator: &str, limit: u32) -> Result<FetchedPage, ServiceFailure> {
        self.wait_for_credentials(Action::GetRecords).await?;
        // GetRecords has no stream name parameter. For a stream in another account, the ARN routes the call to that
        // account.
        let arn = StreamParams::new(stream).arn;
        let call = self
            .no_retry_client
            .get_records()
            .set_stream_arn(arn)
            .shard_iterator(iterator)
            .limit(saturating_i32(limit));
        let mut refusal = None;
        if self.format.is_cbor() {
            let exchange = Exchange::new(cbor::GetRecords).with_buffers(&self.buffers);
            let call = call.clone().customize().config_override(interceptor_override(exchange.clone()));
            let result = call.send().await;
            if let Some(fetched) = self.recover_malformed(&result, Some(CborRefusal::Definite)) {
                return Ok(fetched);
            }
            match self.classify_exchange(Action::GetRecords, result, &exchange)? {
                ExchangeOutcome::Cbor(response) => {
                    if response.has_times_in_seconds {
                        self.format.warn_timestamps_in_seconds();
                    }
                    if response.has_malformed {
                        self.malformed_log.warn(&response.page.records);
                    }
                    return Ok(response.page);
                }
                ExchangeOutcome::Json(output) => return convert_page(output),
                ExchangeOutcome::CborRefused(kind) => refusal = Some(kind),
            }
        }
        let reader = ResponseReader::new(&self.buffers);
        let result = call.customize().config_override(interceptor_override(reader.clone())).send().await;
        if let Some(fetched) = self.recover_malformed(&result, refusal) {
            return Ok(fetched);
        }
        let output = result.map_err(|error| self.classify_error(Action::GetRecords, error))?;
        self.format.on_json_response(refusal);
        reader.take_page().map_or_else(|| convert_page(output), Ok)
    }

    /// Recovers the page from a successful JSON response that the SDK failed to parse, if only record fields are
    /// malformed (R1). Returns `None` for any other result.
    ///
    /// On recovery, logs a warning and reports the JSON response to the format negotiator, with `refusal` as the
    /// outcome of trying CBOR.
    fn recover_malformed(
        &self,
        result: &Result<GetRecordsOutput, SdkError<GetRecordsError, HttpResponse>>,
        refusal: Option<CborRefusal>,
    ) -> Option<FetchedPage> {
        let response = result.as_ref().err()?.raw_response().filter(|response| response.status().is_success())?;
        let fetched = malformed::recover_page(response.body().bytes()?)?;
        self.format.on_json_response(refusal);
        self.malformed_log.warn(&fetched.records);
        Some(fetched)
    }

    /// Sends PutRecord in the negotiated format, and retries it in JSON if the server refuses CBOR. `previous` is sent
    /// as `SequenceNumberForOrdering`.
    pub(super) async fn put_record(
        &self,
        stream: &str,
        mut entry: PutEntry,
        previous: Option<&SequenceNumber>,
    ) -> Result<PutReceipt, ServiceFailure> {
        self.wait_for_credentials(Action::PutRecord).await?;
        let StreamParams { name, arn } = StreamParams::new(stream);
        let call = self.no_retry_client.put_record().set_stream_name(name).set_stream_arn(arn);
        let call = call.set_sequence_number_for_ordering(previous.map(ToString::to_string));
        let mut refusal = None;
        if self.format.is_cbor() {
            let record = Arc::new(Mutex::new(entry));
            let exchange = Exchange::new(cbor::PutRecord(Arc::clone(&record)));
            let call = call.clone().customize().config_override(interceptor_override(exchange.clone()));
            match self.classify_exchange(Action::PutRecord, call.send().await, &exchange)? {
                ExchangeOutcome::Cbor(put) => return Ok(put),
                ExchangeOutcome::Json(output) => return self.convert_put_output(output),
                ExchangeOutcome::CborRefused(kind) => (refusal, entry) = (Some(kind), lock(&record).clone()),
            }
        }
        let PutEntry { partition_key, explicit_hash_key, data } = entry;
        let call = call.partition_key(partition_key).data(Blob::from_maybe_shared(data));
        let call = call.set_explicit_hash_key(explicit_hash_key.map(|hash| hash.to_string()));
        let output = call.send().await.map_err(|error| self.classify_error(Action::PutRecord, error))?;
        self.format.on_json_response(refusal);
        self.convert_put_output(output)
    }

    /// Converts a JSON PutRecord response to a receipt. Fails if the sequence number is empty, which is how the SDK
    /// reports a missing field.
    fn convert_put_output(&self, output: PutRecordOutput) -> Result<PutReceipt, ServiceFailure> {
        if output.sequence_number.is_empty() {
            return Err(self.incomplete_response(Action::PutRecord, "sequence number"));
        }
        Ok(PutReceipt { shard: output.shard_id.into(), sequence_number: output.sequence_number.into() })
    }

    /// Sends PutRecords, and checks that the response has exactly one result per entry.
    pub(super) async fn put_records(&self, stream: &str, batch: PutBatch) -> Result<PutResults, ServiceFailure> {
        self.wait_for_credentials(Action::PutRecords).await?;
        let (entries, results) = (batch.len(), self.put_entries(stream, batch).await?);
        if results.len() != entries {
            return Err(self.incomplete_response(Action::PutRecords, "result for each record"));
        }
        Ok(results.with_target(&self.target))
    }

    /// Sends PutRecords in the negotiated format, and retries it in JSON if the server refuses CBOR. After a CBOR
    /// response, the results carry the request's buffer for reuse.
    async fn put_entries(&self, stream: &str, batch: PutBatch) -> Result<PutResults, ServiceFailure> {
        let StreamParams { name, arn } = StreamParams::new(stream);
        let call = self.no_retry_client.put_records().set_stream_name(name).set_stream_arn(arn);
        let mut refusal = None;
        if self.format.is_cbor() {
            let exchange = Exchange::new(cbor::PutRecords(batch.clone()));
            let call = call.clone().customize().config_override(interceptor_override(exchange.clone()));
            match self.classify_exchange(Action::PutRecords, call.send().await, &exchange)? {
                ExchangeOutcome::Cbor(mut results) => {
                    drop(exchange);
                    results.spare_buffer = batch.into_spare_buffer();
                    return Ok(results);
                }
                ExchangeOutcome::Json(output) => return Ok(convert_put_results(output)),
                ExchangeOutcome::CborRefused(kind) => refusal = Some(kind),
            }
        }
        let entries = batch.entries().into_iter().map(request_entry).collect::<Result<Vec<_>, _>>();
        // Drop the batch here, so that its buffer is freed as soon as the SDK has serialized the entries to JSON.
        drop(batch);
        let entries = entries.map_err(|error| to_service_failure(Action::PutRecords, invalid_request(error)))?;
        let call = call.set_records(Some(entries));
        let output = call.send().await.map_err(|error| self.classify_error(Action::PutRecords, error))?;
        self.format.on_json_response(refusal);
        Ok(convert_put_results(output))
    }

    /// Classifies the result of a call sent in CBOR, and reports a successful response's format to the negotiator.
    /// Errors other than a refusal of CBOR are returned as failures. A JSON response to a CBOR request counts as a
    /// definite refusal of CBOR, but its output is used. Only `ExchangeOutcome::CborRefused` makes the caller send the
    /// call again in JSON.
    fn classify_exchange<O: CborOperation, J, E>(
        &self,
        action: Action,
        result: Result<J, SdkError<E, HttpResponse>>,
        exchange: &Exchange<O>,
    ) -> Result<ExchangeOutcome<O::Response, J>, ServiceFailure>
    where
        E: ProvideErrorMetadata + Error + Send + Sync + 'static,
    {
        match (result, exchange.take_response()) {
            (Ok(_), Some(response)) => {
                self.format.on_cbor_response();
                Ok(ExchangeOutcome::Cbor(response))
            }
            (Ok(output), None) => {
                self.format.on_json_response(Some(CborRefusal::Definite));
                Ok(ExchangeOutcome::Json(output))
            }
            (Err(error), _) => {
                let refusal = cbor::classify_refusal(&error).filter(|_| self.format.may_be_refused());
                refusal.map(ExchangeOutcome::CborRefused).ok_or_else(|| self.classify_error(action, error))
            }
        }
    }
}

/// Returns a configuration override that adds a permanent interceptor to one call. With the SDK's `interceptor` method,
/// each of the 19 hooks would search the configuration to see whether the interceptor is disabled.
fn interceptor_override(interceptor: impl Intercept + 'static) -> Builder {
    let mut overrides = Builder::new();
    overrides.push_interceptor(SharedInterceptor::permanent(interceptor));
    overrides
}

/// Converts a GetRecords response that the SDK parsed from JSON.
pub(super) fn convert_page(output: GetRecordsOutput) -> Result<FetchedPage, ServiceFailure> {
    Ok(FetchedPage {
        records: convert_records(Action::GetRecords, output.records)?,
        next_iterator: output.next_shard_iterator,
        millis_behind: output.millis_behind_latest.map(|behind| behind.max(0)),
        children: output.child_shards.unwrap_or_default().into_iter().map(convert_child_shard).collect(),
    })
}

/// Copies the records that the SDK parsed from a JSON response or event into one buffer.
pub(super) fn convert_records(action: Action, records: Vec<types::Record>) -> Result<PageRecords, ServiceFailure> {
    let records: Vec<_> = records.into_iter().map(convert_record).collect();
    PageRecords::copy_from(&records)
        .map_err(|error| ServiceFailure::new(action, FailureKind::Unreadable, error.to_string()).caused_by(error))
}

fn convert_record(record: types::Record) -> RawRecord {
    RawRecord {
        data: record.data.into_bytes(),
        partition_key: record.partition_key,
        sequence_number: record.sequence_number,
        arrived_at: record.approximate_arrival_timestamp.as_ref().and_then(unix_millis),
    }
}

/// Converts an entry to the SDK's type, for a PutRecords call in JSON.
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

/// Converts a PutRecords response that the SDK parsed from JSON.
fn convert_put_results(output: PutRecordsOutput) -> PutResults {
    let result = |entry: types::PutRecordsResultEntry| PutResult {
        shard: entry.shard_id.map(Cow::Owned),
        sequence_number: entry.sequence_number.map(Cow::Owned),
        code: entry.error_code.map(Cow::Owned),
        message: entry.error_message.map(Cow::Owned),
    };
    output.records.into_iter().map(|entry| result(entry).to_entry_result()).collect()
}

#[cfg(test)]
mod tests;
