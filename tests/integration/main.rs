//! The tests of the public API, as one program: each further program would link the SDK and the emulators again.
//!
//! `tests/traces.rs` stands apart because it installs a global subscriber, and `tests/processes` because it needs Unix.

#![expect(clippy::unwrap_used, reason = "a failed helper fails the test")]

mod archive;
mod async_send_sync;
mod batches;
mod clock;
mod combinators;
mod custom_store;
mod dead_letters;
mod dynamodb;
mod embedded;
mod end_to_end;
mod exporters;
mod fan_out;
mod faults;
mod glue;
mod identities;
mod kcl;
mod layers;
mod links;
mod log;
mod payloads;
#[cfg(unix)]
mod postgres;
mod publishing;
mod recipes;
mod recorded;
mod refusals;
mod releases;
mod remembered_acks;
mod resharding;
mod rewind;
mod storm;
mod testing;
mod wire;
