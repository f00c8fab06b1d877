//! The leases of 0.1.6 say where a sink without a position began.

use std::{collections::BTreeMap, convert::Infallible, fs, future::ready};

use futures::future::join_all;
use kinesis_stream::{EmbeddedLeaseStore, LeaseStore, SinkPosition};

use super::{
    fixed_stream::{self, Shards},
    items, json,
    sinks::{RecordId, delivered},
    table, unpacked,
};

const RELEASE: &str = "99adb71";

/// The positions of a sink, by shard.
type Positions = BTreeMap<String, SinkPosition>;

/// The sink of a consumer, if it has one, and the record at which it resumes.
fn consumers() -> [(Option<Positions>, u64); 3] {
    [(None, 7), (Some(Positions::new()), 3), (Some(json(RELEASE, "sink-positions.json")), 4)]
}

fn records_from(first: u64) -> Vec<RecordId> {
    (first..=8).map(|record| (0, record)).chain((first..=4).map(|record| (1, record))).collect()
}

async fn resumed(store: impl LeaseStore, sink: Option<Positions>) -> Vec<RecordId> {
    let (_server, broker) = fixed_stream::start(Shards::Uneven, store).await;
    let mut stream = fixed_stream::job();
    if let Some(positions) = sink {
        stream = stream.resume_from(move |shard, _| ready(Ok::<_, Infallible>(positions.get(shard.as_str()).cloned())));
    }
    delivered(broker, stream).await
}

// Z1
#[tokio::test]
async fn a_lease_file_says_where_a_sink_without_a_position_began_also_after_a_kill() {
    for file in ["leases.redb.gz", "leases-killed.redb.gz"] {
        let check = async |(sink, first)| {
            let copy = unpacked(RELEASE, file);
            assert_eq!(resumed(EmbeddedLeaseStore::open(&copy).unwrap(), sink).await, records_from(first), "{file}");
            fs::remove_file(copy).unwrap();
        };
        join_all(consumers().map(check)).await;
    }
}

// Z1
#[tokio::test]
async fn a_lease_table_says_where_a_sink_without_a_position_began() {
    for (sink, first) in consumers() {
        let (_server, store) = table(items(RELEASE)).await;
        assert_eq!(resumed(store, sink).await, records_from(first));
    }
}
