//! The simulation: instances of the library on a model of a stream, under tokio's paused clock, without sockets. Every
//! run is repeatable from its seed.
//!
//! [`model`] has the models and the harness, and [`random`] the seeded runs. The other folders each test one area of
//! promises. The simulation replaces private traits, so `src/lib.rs` includes it as a module of the unit tests.

mod adapters;
mod bystanders;
#[cfg(feature = "cloudwatch-metrics")]
mod cloudwatch;
mod connections;
mod jobs;
mod leases;
mod lifecycle;
mod model;
mod pipelines;
mod positions;
mod publishing;
mod random;
mod reading;
mod reliable;
mod service_rules;
mod settling;
mod sinks;
mod verdicts;
