//! The Kinesis API calls that this library makes, behind a private trait.
//!
//! - `service`: the [`Service`] trait and its request types.
//! - `responses`: the response types.
//! - `records`: the records of one response, stored in one buffer.
//! - `put_result`: the per-record results of publishing.
//! - `put_outages`: logs publish requests that keep failing.
//! - `full_shards`: logs shards that keep throttling published records.
//! - `sdk`: [`SdkService`], which makes the calls with the AWS SDK. Apart from `aws`, `cbor` and `json`, no other code
//!   uses the SDK's Kinesis types.
//! - `cbor`: encodes and decodes the calls that carry records in CBOR instead of the SDK's JSON.
//! - `json`: parses JSON pages of records, bypassing the SDK's parser.
//! - `body`: collects a response body into one buffer.
//! - `spare_buffers`: reuses response buffers.
//! - `fan_out`: a separate trait for the enhanced fan-out calls, implemented in `sdk/fan_out`.
//! - `frames`: reads the length-prefixed frames of an event stream.
//! - `listing_pages`: collects the pages of a shard listing, and detects when the listing is complete.
//! - `malformed`: recovers records with a field that does not parse.
//! - `describe_limiter`: shares the account's DescribeStreamSummary quota among the subscriptions of a connection.
//! - `date_header`: reads the service's clock from the `Date` header of a response.
//!
//! Higher layers see only this crate's types. [`classify`](crate::client::aws::classify) converts an SDK error into a
//! [`ServiceFailure`](crate::error::service::ServiceFailure). Read `service` first, then `sdk`.
//!
//! **Why a private trait.** The library uses about a dozen Kinesis operations, and all of them go through this trait.
//! Tests substitute a scripted service and run all time-driven logic on a paused clock. Wire format tests run against
//! an emulator behind a fault injection layer.

pub(crate) mod body;
mod cbor;
mod date_header;
pub(crate) mod describe_limiter;
mod fan_out;
mod frames;
pub(crate) mod full_shards;
mod json;
pub(crate) mod listing_pages;
mod malformed;
pub(crate) mod put_outages;
mod put_result;
mod records;
mod responses;
mod sdk;
mod service;
mod spare_buffers;

#[cfg(any(test, feature = "testing"))]
pub(crate) use self::fan_out::FanOutService;
pub(crate) use self::{
    cbor::{BatchWriter, PutBatch},
    fan_out::{
        ConsumerRef, ConsumerStatus, FanOutEvent, FanOutItem, FanOutStream, RegisteredConsumer, SubscribeResponse,
    },
    put_result::{PutReceiptRef, PutResults},
    records::{PageRecords, RawRecord, RecordView},
    responses::{
        FetchedPage, ListedPage, ListedShard, PutReceipt, ServiceFuture, ServiceTime, ShardIteratorResponse,
        StreamStatus, StreamSummary,
    },
    sdk::SdkService,
    service::{ListingCursor, PutEntry, Service, StreamSize, StreamUpdate},
};
#[cfg(fuzzing)]
pub(crate) use self::{
    cbor::{fuzz_get_records, fuzz_put_records},
    sdk::differential::compare as compare_json_parsers,
};
