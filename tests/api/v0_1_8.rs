//! The public signatures that release 0.1.8 added. **Never edit this file.**

use kinesis_stream::{Handle, KinesisStream};

const _: fn(KinesisStream) -> KinesisStream = KinesisStream::remember_acks;

fn handle<S, T, F, Fut>() {
    let _: fn(Handle<S, T, F, Fut>, usize) -> Handle<S, T, F, Fut> = Handle::max_waiting;
}
