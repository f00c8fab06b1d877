//! The calls that this library makes on Kinesis, behind a private trait.
//!
//! - `service`: the trait [`Service`] and the values that its calls take.
//! - `answers`: the values that its calls return.
//! - `records`: the records of one response, in one buffer.
//! - `put_result`: what a response says about the published records.
//! - `put_outages`: the log of requests to publish that keep failing. `full_shards`: of shards that keep throttling.
//! - `sdk`: [`SdkService`], which makes the calls with the AWS SDK. Besides `aws`, `cbor` and `json`, no other code
//!   knows the SDK's types for Kinesis.
//! - `cbor`: the bodies of the calls that carry records, in CBOR instead of the SDK's JSON.
//! - `json`: pages of records in JSON, read before the SDK sees them.
//! - `body`: collects the body of a response. `spare_buffers`: into a buffer that was used before.
//! - `fan_out`: the calls of enhanced fan-out, as a trait of their own. `sdk/fan_out` makes them.
//! - `frames`: the frames of an event stream, each with its length first.
//! - `listing_pages`: when a listing of the shards is complete.
//! - `malformed`: records with a field that does not parse.
//! - `describes`: how the subscriptions of a connection share the account's quota of DescribeStreamSummary.
//! - `date_header`: the service's clock, from the `Date` header of a response.
//!
//! Code above this folder sees values of this crate only. An SDK error becomes a
//! [`ServiceFailure`](crate::error::service::ServiceFailure) in [`classify`](crate::aws::classify). Read `service`
//! first, then `sdk`.
//!
//! **Why a private trait.** The library makes a dozen kinds of call on Kinesis, and all of them go through this trait.
//! Tests put a scripted service here and run all time-driven logic under a paused clock. Tests of the wire format run
//! against an emulator behind a layer of injected faults.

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
    service::{ListingCursor, PutEntry, Service, StreamSize},
};
#[cfg(fuzzing)]
pub(crate) use self::{
    cbor::{fuzz_get_records, fuzz_put_records},
    sdk::differential::compare as compare_json_parsers,
};
