//! Test consumers of Amazon Kinesis Data Streams without AWS.
//!
//! - [`Emulator`]: a Kinesis in this process. [`Harness`]: the same helpers for any server. They create, split and
//!   merge streams, put records and read them back.
//! - [`Faults`]: calls fail, wait, hang, lose their connection or get an edited response. Every call is logged.
//! - [`ScriptedCredentials`]: credentials that load slowly, fail to load or expire.
//! - `DynamoDb`: a DynamoDB in this process, for lease tables. It needs the feature `dynamodb`.
//!
//! This test reads a stream while a shard is split and reads are throttled:
//!
//! ```
//! use kinesis_stream::prelude::*;
//! use kinesis_stream_testing::{AwsError, Emulator, Op};
//!
//! # #[tokio::main]
//! # async fn main() -> Result<(), KinesisError> {
//! let kinesis = Emulator::start();
//! kinesis.create_stream("orders", 1).await;
//! let (shard, _) = kinesis.put("orders", "alice", "one book").await;
//! kinesis.split("orders", &shard).await;
//! kinesis.put("orders", "alice", "another book").await;
//! let throttled = kinesis.faults().on(Op::GetRecords).first(1).fail(AwsError::THROTTLED);
//!
//! let broker = KinesisBroker::new().endpoint(kinesis.endpoint()).test_credentials().connect().await?;
//! let orders = KinesisStream::reliable("orders").stop_at_tip();
//! let orders = broker.subscribe(orders).await?.map_ok(|delivery| {
//!     let order = delivery.payload().clone();
//!     delivery.ack();
//!     order
//! });
//!
//! assert_eq!(orders.try_collect::<Vec<_>>().await?, ["one book", "another book"]);
//! assert_eq!(throttled.hits(), 1);
//! # Ok(())
//! # }
//! ```
//!
//! # Clocks
//!
//! An emulator is a server with a thread of its own, and its clock is the real one. Tests that use it need a runtime
//! whose clock runs: do not use `start_paused`. To test a handler under a paused clock, use the module `testing` of
//! kinesis-stream, which needs no server.
//!
//! # What the emulators are
//!
//! Kinesis is [ferrokinesis](https://docs.rs/ferrokinesis), and DynamoDB is [dynoxide](https://docs.rs/dynoxide-rs). A
//! layer corrects the responses of Kinesis in which the emulator differs from the service: times in milliseconds, the
//! children of a shard that ended, the parents of new shards, tokens of listings. The emulators check no signatures and
//! enforce no throughput limits: inject [`AwsError::THROTTLED`] to test those.
//!
//! # Known differences from Kinesis
//!
//! The emulator lacks these, or treats them differently. Test them on another server, or edit the responses with a
//! fault rule:
//!
//! - `GetRecords` responses above 10 MiB, and records above 1 MiB;
//! - a `PutRecords` request of 5 to 10 MiB, and a partition key of up to 256 characters but more bytes: both are
//!   refused;
//! - the record distribution strategy `AUTO`, which is ignored: each record needs a partition key;
//! - an on-demand stream that scales by itself, and the limits of `UpdateShardCount` on steps and calls;
//! - the other shard filters;
//! - enhanced fan-out on a stream of another account, and a `ResourceARN` of one;
//! - a last page of a shard that holds records (here the last page is always empty);
//! - a stream that is deleted and created again within one second: the emulator accepts the old stream's sequence
//!   numbers for the new one.

#![cfg_attr(docsrs, feature(doc_cfg))]

#[doc(hidden)]
pub mod cbor;
mod credentials;
#[cfg(feature = "dynamodb")]
mod dynamodb;
mod emulator;
mod events;
mod faithful;
pub mod faults;
mod harness;
mod op;
mod server;
mod shard;
mod wire;

#[cfg(feature = "dynamodb")]
pub use self::dynamodb::{DYNAMODB_VARIABLE, DynamoDb, Written};
pub use self::{
    credentials::ScriptedCredentials,
    emulator::{Builder, Emulator},
    faults::{AwsError, Call, Faults, Rule},
    harness::{ENDPOINT_VARIABLE, Harness, PREFIX_VARIABLE, Stored, unique},
    op::Op,
    server::Server,
    shard::Shard,
};

/// The programs in the README, as tests.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
