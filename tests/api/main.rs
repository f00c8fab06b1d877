//! The public signatures of kinesis-stream and kinesis-stream-testing, with a module for each release that added some.
//!
//! This test only has to compile. If `.ci/run frozen` fails in a module, programs for that release fail too.

#![allow(warnings, unused, deprecated, clippy::all, clippy::pedantic, clippy::nursery, clippy::restriction)]

#[macro_use]
mod signatures;

mod v0_1_1;
mod v0_1_2;
#[cfg(all(feature = "object-store-aws", feature = "parquet"))]
mod v0_1_3;
#[cfg(feature = "object-store-aws")]
mod v0_1_4;
mod v0_1_5;
mod v0_1_7;
mod v0_1_8;
mod v0_1_9;

fn main() {}
