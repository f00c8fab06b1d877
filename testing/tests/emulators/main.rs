//! The emulators, their faults and the harness.

mod clients;
#[cfg(feature = "dynamodb")]
mod dynamodb;
mod emulator;
mod faults;
mod harness;
