//! The calls that carry records, in CBOR.
//!
//! Kinesis speaks two formats, JSON and CBOR. The AWS SDK for Rust speaks JSON only, which costs a third more bytes,
//! base64 on both sides and three allocations for each record. So this library writes and reads the bodies of these
//! calls itself, as the AWS SDK for Java does by default. All else stays with the SDK: credentials, signing, endpoints,
//! HTTP, timeouts, retries and typed errors.
//!
//! - `format`: which format the connection speaks, and when it changes to JSON.
//! - `exchange`: the interceptor that replaces the body of a request and reads the response.
//! - `get_records`: reads the response of GetRecords.
//! - `ordinary`: reads a record in the form that the service writes, faster.
//! - `put_batch`: the request of PutRecords. `put_records`: that of PutRecord, and both responses.
//! - `items`: the parts of CBOR that all of them read and write.
//!
//! **What the service sends.** AWS publishes no description of this format. The members have the names and the
//! structure of the JSON form. Data is a byte string. A time is an integer of Unix *milliseconds* under tag 1, against
//! RFC 8949, by which tag 1 means seconds. Lengths are definite or not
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

/// The content type of both directions.
const CONTENT_TYPE: &str = "application/x-amz-cbor-1.1";

#[cfg(test)]
mod tests;
