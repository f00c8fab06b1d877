//! Sinks resume where 0.1.5 left them, in a recreated stream. `postgres/format.rs` has the same for PostgreSQL.

use std::{convert::Infallible, future::ready};

use kinesis_stream::{SinkPosition, prelude::*};
use tokio::time::timeout;

use super::{
    PATIENCE,
    fixed_stream::{self, Shards},
    items, json,
    sinks::{RecordId, archived, delivered},
    split::committed,
    stored_as_text, table,
};
use crate::log::Log;

pub(crate) const RELEASE: &str = "9549157";

/// The records that the sinks of the fixtures lack. The README of the fixtures says why.
pub(crate) const MISSING: [RecordId; 6] = [(0, 5), (0, 6), (1, 7), (1, 8), (2, 7), (2, 8)];

/// The records that are written to a database with the states in this file.
async fn written(file: &str) -> Vec<RecordId> {
    let mut rows = committed(json(RELEASE, file), Shards::Recreated).await;
    assert!(rows.is_sorted_by_key(|(shard, _)| *shard > 0), "a child has overtaken its parent: {rows:?}");
    rows.sort_unstable();
    rows
}

// H7, Z1
#[tokio::test]
async fn the_states_of_a_database_say_which_positions_are_of_a_deleted_stream() {
    assert_eq!(written("sink-states.json").await, MISSING);
}

// H7, Z1
#[tokio::test]
async fn an_archive_says_which_positions_are_of_a_deleted_stream() {
    assert_eq!(archived(stored_as_text(RELEASE, "archive.json"), Shards::Recreated).await, MISSING);
}

// Z6
#[tokio::test]
async fn a_state_that_its_function_has_committed_resumes_with_a_warning() {
    let log = Log::capture();
    assert_eq!(written("sink-state-open.json").await, MISSING);
    let warnings = log.with(&["WARN", "the function of an earlier process has committed its transaction"]);
    assert_eq!(warnings.len(), 1, "{:?}", log.with(&["WARN"]));
}

fn adopted_by_an_empty_sink() -> KinesisStream {
    let stream = fixed_stream::job().adopt_checkpoints();
    stream.resume_from(|_, _| ready(Ok::<_, Infallible>(None::<SinkPosition>)))
}

// Z1
#[tokio::test]
async fn an_empty_sink_does_not_adopt_a_checkpoint_whose_mark_has_the_largest_epoch() {
    let (_table, store) = table(items(RELEASE)).await;
    let (_server, broker) = fixed_stream::start(Shards::Recreated, store).await;
    let mut records = broker.subscribe(adopted_by_an_empty_sink()).await.unwrap();
    let first = timeout(PATIENCE, records.next()).await.unwrap();
    let Some(Err(KinesisError::Invalid { what: "sink", problem, .. })) = &first else { panic!("{first:?}") };
    assert!(problem.contains("a sink has written up to its checkpoint"), "{problem}");
}

// Z1
#[tokio::test]
async fn an_empty_sink_adopts_the_checkpoint_once_its_mark_is_removed() {
    let mut rows = items(RELEASE);
    rows[0].remove("quietMark").unwrap();
    let (_table, store) = table(rows).await;
    let (_server, broker) = fixed_stream::start(Shards::Recreated, store).await;
    let expected: Vec<RecordId> = [(0, 4)].into_iter().chain(MISSING).collect();
    assert_eq!(delivered(broker, adopted_by_an_empty_sink()).await, expected);
}
