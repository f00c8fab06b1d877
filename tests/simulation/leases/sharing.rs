//! Instances share the shards: they ask each other until the shares are even, and a hand-over repeats no settled record
//! (E5, A7).

use std::{collections::BTreeMap, time::Duration};

use kinesis_stream_seeds::scaled;

use crate::KinesisStream;

mod even_shares;
mod hand_over;
mod lost_owners;
mod outages;
mod rest;
mod slow_start;
mod streams;
mod throughput;
mod unable;

const EIGHT: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];

fn shares<'a>(shares: impl IntoIterator<Item = (&'a str, usize)>) -> BTreeMap<String, usize> {
    shares.into_iter().map(|(owner, share)| (owner.to_owned(), share)).collect()
}

/// Below full scale, idle shards are polled less often. Their reads take time and do not bear on the leases.
fn rarely_polled(stream: KinesisStream) -> KinesisStream {
    scaled(stream.clone().poll_interval(Duration::from_secs(10)), stream)
}
