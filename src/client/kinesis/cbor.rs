//! CBOR encoding for the calls that carry records.
//!
//! Kinesis supports two formats, JSON and CBOR. The AWS SDK for Rust supports only JSON, which costs a third more
//! bytes, base64 coding on both sides, and three allocations per record. So this library encodes and decodes the bodies
//! of these calls itself in CBOR, which the AWS SDK for Java uses by default. The SDK still handles everything else:
//! credentials, signing, endpoints, HTTP, timeouts, retries and typed errors.
//!
//! - `format`: negotiates a connection's format, and decides when to fall back to JSON.
//! - `exchange`: the interceptor that replaces the request body and decodes the response.
//! - `get_records`: decodes the GetRecords response.
//! - `fast_path`: a faster parser for records in the exact encoding that the service uses.
//! - `put_batch`: encodes the PutRecords request.
//! - `put_records`: encodes the PutRecord request, and decodes the PutRecord and PutRecords responses.
//! - `items`: CBOR reading and writing helpers shared by the other modules.
//!
//! **What the service sends.** AWS publishes no specification of this format. Member names and structure match the JSON
//! form. Data is a byte string. A timestamp is an integer of Unix *milliseconds* under tag 1, although RFC 8949 defines
//! tag 1 as seconds. Lengths may be definite or indefinite
//! ([`SdkCborGenerator`](https://github.com/aws/aws-sdk-java-v2/blob/master/core/protocols/aws-cbor-protocol/src/main/java/software/amazon/awssdk/protocols/cbor/internal/SdkCborGenerator.java)).

mod exchange;
mod fast_path;
mod format;
mod get_records;
mod items;
mod put_batch;
mod put_records;

pub(crate) use self::put_batch::{BatchWriter, PutBatch};
pub(super) use self::{
    exchange::{CborOperation, Exchange},
    format::{CborRefusal, FormatNegotiator, classify_refusal},
    get_records::GetRecords,
    put_records::{PutRecord, PutRecords},
};

#[cfg(fuzzing)]
pub(crate) use self::{get_records::fuzz as fuzz_get_records, put_records::fuzz as fuzz_put_records};

/// The content type of CBOR requests and responses.
const CONTENT_TYPE: &str = "application/x-amz-cbor-1.1";

#[cfg(test)]
mod tests;
