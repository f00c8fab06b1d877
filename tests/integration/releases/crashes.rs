//! The leases of 0.2.0 count how often the consumer has ended at a record.

use std::{
    convert::Infallible,
    fs,
    future::ready,
    sync::{Arc, mpsc},
};

use kinesis_stream::{DeadLetter, EmbeddedLeaseStore, KinesisStream, Lease, LeaseStore};
use serde_json::Value;

use super::{
    STREAM, items,
    marks::{Served, delivered},
    table, unpacked,
};
use crate::wire::working_sink;

pub(crate) const RELEASE: &str = "0.2.0";

const SERVED: Served = Served { name: STREAM, minute: 300 };

/// Runs each consumer on these leases.
pub(crate) async fn check(store: impl LeaseStore) {
    let store: Arc<dyn LeaseStore> = Arc::new(store);
    for (consumer, stored, first) in [("counted", (3, 0, 0), 7), ("suspect", (8, 1, 3), 8)] {
        let state = async || store.leases(consumer, STREAM).await.expect(consumer).iter().find_map(Lease::crash_loop);
        assert_eq!(state().await.map(|state| (state.leases, state.suspects, state.attempts)), Some(stored));
        let (sender, letters) = mpsc::channel();
        let stream = KinesisStream::reliable(STREAM).stop_at_tip().max_attempts(3).sink_check(working_sink);
        let stream = stream.dead_letter_with(move |letter: DeadLetter| {
            _ = sender.send(letter.record().payload().clone());
            ready(Ok::<_, Infallible>(()))
        });
        let answer = |op, request: &Value| Ok(SERVED.answer(op, request));
        let records = Box::pin(delivered::<u32>(SERVED.now(), answer, Arc::clone(&store), consumer, stream)).await;
        assert_eq!(records, (first..=20).collect::<Vec<_>>(), "{consumer}");
        assert!(letters.try_iter().eq((7..first).map(|number| number.to_string())), "{consumer}");
        assert_eq!(state().await, None, "{consumer}");
    }
}

// A18
#[tokio::test]
async fn a_lease_file_keeps_its_count_of_crashes() {
    let copy = unpacked(RELEASE, "leases.redb.gz");
    check(EmbeddedLeaseStore::open(&copy).unwrap()).await;
    fs::remove_file(copy).unwrap();
}

// A18
#[tokio::test]
async fn a_lease_table_keeps_its_count_of_crashes() {
    let (_server, store) = table(items(RELEASE)).await;
    check(store).await;
}
