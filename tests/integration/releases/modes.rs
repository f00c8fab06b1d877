//! The leases of 0.1.10 keep the time of a first start without a sink, and list acks that were counted in whole records
//! or in user records.

use std::{convert::identity, fs, sync::Arc, time::Duration};

use kinesis_stream::{EmbeddedLeaseStore, KinesisPosition, KinesisStream, LeaseStore};
use serde_json::Value;

use super::{
    STREAM,
    fixed_stream::{self, CREATED, Shards},
    items,
    marks::{Served, delivered},
    table, unpacked,
};

pub(crate) const RELEASE: &str = "24792f08";

const MINUTE: u64 = 120;

/// What a consumer does with aggregates.
type Mode = fn(KinesisStream) -> KinesisStream;

/// Acks that were counted in whole records are valid in each of these.
pub(crate) const MODES: [Mode; 2] = [identity, KinesisStream::refuse_aggregates];

/// Runs each consumer on these leases, and `records` in this mode.
pub(crate) async fn check(store: impl LeaseStore, mode: Mode) {
    let store: Arc<dyn LeaseStore> = Arc::new(store);
    let job = |name| KinesisStream::reliable(name).stop_at_tip();
    let unacked = [[0, 2], [0, 5], [0, 7], [0, 8], [1, 1]];
    let consumers = [
        ("began", job(STREAM).initial_position(KinesisPosition::latest()), [[0, 7], [0, 8], [1, 2], [1, 3], [1, 4]]),
        ("records", mode(job(STREAM)).remember_acks(), unacked),
        ("user-records", job(STREAM).remember_acks(), unacked),
    ];
    let now = Duration::from_secs(CREATED) + Duration::from_mins(MINUTE);
    for (consumer, stream, expected) in consumers {
        let answer = |op, request: &Value| Ok(fixed_stream::answer(Shards::Uneven, op, request));
        let mut records = Box::pin(delivered::<[u64; 2]>(now, answer, Arc::clone(&store), consumer, stream)).await;
        records.sort_unstable();
        assert_eq!(records, expected, "{consumer}");
    }
    let answer = |op, request: &Value| Ok(Served { name: "packed", minute: MINUTE }.answer(op, request));
    let parts = Box::pin(delivered::<u32>(now, answer, store, "parts", job("packed").remember_acks()));
    assert_eq!(parts.await, [12, 30, 34, 63]);
}

// A17, R5
#[tokio::test]
async fn a_lease_file_keeps_its_first_start_and_its_acks_in_either_unit() {
    for mode in MODES {
        let copy = unpacked(RELEASE, "leases.redb.gz");
        check(EmbeddedLeaseStore::open(&copy).unwrap(), mode).await;
        fs::remove_file(copy).unwrap();
    }
}

// A17, R5
#[tokio::test]
async fn a_lease_table_keeps_its_first_start_and_its_acks_in_either_unit() {
    for mode in MODES {
        let (_server, store) = table(items(RELEASE)).await;
        check(store, mode).await;
    }
}
