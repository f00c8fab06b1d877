//! Instances under all kinds of faults, one run for each seed.
//!
//! In a [`storm`] all instances share one clock. In a [`fleet`] each has a separate clock, and the lease table is behind
//! a network. Each instance has a [`worker`], with settings of [`consumers`]. A [`churn`] changes the stream, a
//! [`nemesis`] injects faults, and an [`oracle`] sees everything and checks the invariants.
//!
//! In [`pipelines`] the seed also draws the pipeline, and only what its sink holds is judged.
//!
//! Their sinks have [`outages`], their handlers may take a [`shortcut`], and their oracles bound the [`attempts`].

mod attempts;
pub(super) mod churn;
pub(super) mod consumers;
pub(super) mod deadline;
mod fleet;
pub(super) mod moves;
pub(super) mod nemesis;
pub(super) mod oracle;
mod outages;
mod pipelines;
mod shortcut;
pub(super) mod storm;
pub(super) mod worker;
