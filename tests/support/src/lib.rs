//! What only the tests, examples and benches of kinesis-stream need:
//!
//! - [`canned`]: a Kinesis that answers from templates, for benchmarks;
//! - [`CapacityMeter`]: the capacity units that a DynamoDB reports;
//! - [`chain()`]: an error with its causes, as one line;
//! - [`earthquakes`]: real data to put into a stream;
//! - `programs`: options, processes, storms and checks for the examples and `tests/processes`;
//! - [`Rng`] and [`seeds()`]: randomized tests that can be replayed;
//! - [`tls`]: TLS and HTTP/2 in front of an emulator.
//!
//! It also has everything of [`kinesis_stream_testing`]: the emulators and their faults.

pub mod canned;
mod capacity;
mod chain;
pub mod earthquakes;
#[cfg(feature = "programs")]
pub mod programs;
#[cfg(feature = "servers")]
pub mod tls;

pub use kinesis_stream_seeds::{ReplayHint, Rng, scaled, seeds};
pub use kinesis_stream_testing::*;

pub use self::{
    capacity::{CapacityMeter, Units},
    chain::chain,
};
