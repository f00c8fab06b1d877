//! The public signatures that release 0.1.8 added to kinesis-stream, with all features.
//!
//! **Never edit this file.** If `.ci/run frozen` cannot compile it, programs for that release fail too.

#![allow(warnings, unused, deprecated, clippy::all, clippy::pedantic, clippy::nursery, clippy::restriction)]

use kinesis_stream::{Handle, KinesisStream};

fn main() {}

const _: fn(KinesisStream) -> KinesisStream = KinesisStream::remember_acks;

fn handle<S, T, F, Fut>() {
    let _: fn(Handle<S, T, F, Fut>, usize) -> Handle<S, T, F, Fut> = Handle::max_waiting;
}
