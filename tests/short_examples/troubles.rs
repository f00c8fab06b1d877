//! The README's pager as a process: one bad record costs one dead letter, and an outage costs none.

use std::{collections::BTreeSet, fs, ops::Range};

use kinesis_stream::DeadLetter;
use md5::{Digest, Md5};
use rustix::process::Signal;
use serde_json::json;
use tokio::{
    process::Child,
    time::{Duration, interval},
};

use crate::{
    pager::Pager,
    process::{eventually, stop},
};

const SHARD: &str = "shardId-000000000000";

fn quake(id: i64) -> String {
    json!({"place": id.to_string()}).to_string()
}

/// A record in which the Kinesis Producer Library has aggregated these quakes.
pub(crate) fn aggregate(ids: Range<i64>) -> Vec<u8> {
    let mut message = b"\x0a\x03key".to_vec();
    for data in ids.map(quake) {
        let length = u8::try_from(data.len()).unwrap();
        message.extend([0x1a, length + 4, 0x08, 0x00, 0x1a, length]);
        message.extend(data.bytes());
    }
    [b"\xf3\x89\x9a\xc2", message.as_slice(), Md5::digest(&message).as_slice()].concat()
}

async fn put(pager: &Pager, ids: Range<i64>) {
    pager.kinesis.put_all("quakes", ids.map(|id| (id.to_string(), quake(id)))).await;
}

async fn letters(pager: &Pager) -> Vec<DeadLetter> {
    let records = pager.kinesis.records("quakes-dead", SHARD).await;
    records.into_iter().map(|record| DeadLetter::parse(&record.key, record.data).unwrap()).collect()
}

/// Waits until the program has handled these places and written so many dead letters, stops it, and returns the
/// letters.
async fn finish(pager: &Pager, mut example: Child, places: BTreeSet<i64>, expected: usize) -> Vec<DeadLetter> {
    assert!(example.try_wait().unwrap().is_none(), "the program has ended");
    eventually("the letters are written", async || letters(pager).await.len() >= expected).await;
    assert_eq!(letters(pager).await.len(), expected);
    eventually("all is handled", async || BTreeSet::from_iter(pager.places()) == places).await;
    assert!(stop(example, Signal::TERM).await.success());
    let letters = letters(pager).await;
    assert_eq!(letters.len(), expected);
    letters
}

// B3
#[tokio::test]
#[ignore = "needs `cargo build --workspace --examples`"]
async fn a_downstream_that_is_away_or_hangs_for_two_minutes_costs_no_dead_letter() {
    let outage = async |trouble: &str| {
        let pager = Pager::new("troubled_pager").await;
        let (example, trouble) = (pager.start().await, pager.folder.0.join(trouble));
        fs::write(&trouble, "").unwrap();
        let mut seconds = interval(Duration::from_secs(1));
        for second in 0..120 {
            seconds.tick().await;
            put(&pager, 20 * second..20 * second + 20).await;
        }
        fs::remove_file(trouble).unwrap();
        finish(&pager, example, (0..2_400).collect(), 0).await;
    };
    tokio::join!(outage("downstream-fails"), outage("downstream-hangs"));
}

// A15
#[tokio::test]
#[ignore = "needs `cargo build --workspace --examples`"]
async fn a_record_that_makes_the_handler_panic_costs_one_dead_letter() {
    let pager = Pager::new("troubled_pager").await;
    let example = pager.start().await;
    let payload = |id| if id == 50 { json!({"place": "Atlantis"}).to_string() } else { quake(id) };
    pager.kinesis.put_all("quakes", (0..200).map(|id| (id.to_string(), payload(id)))).await;
    let letters = finish(&pager, example, (0..200).filter(|id| *id != 50).collect(), 1).await;
    assert_eq!((letters[0].record().partition_key(), letters[0].reason()), (Some("50"), "panicked: no such place"));
    let line = pager.folder.line(&pager.log(), "ERROR").await;
    assert!(line.contains(letters[0].record().sequence_number().as_str()), "{line}");
}

// R12
#[tokio::test]
#[ignore = "needs `cargo build --workspace --examples`"]
async fn the_user_records_of_aggregates_are_handled() {
    let pager = Pager::new("pager").await;
    let example = pager.start().await;
    for first in [0, 10, 20] {
        pager.kinesis.put("quakes", "key", aggregate(first..first + 10)).await;
    }
    finish(&pager, example, (0..30).collect(), 0).await;
}

// A7
#[tokio::test]
#[ignore = "needs `cargo build --workspace --examples`"]
async fn a_malformed_record_at_the_size_limit_gets_a_letter_and_the_program_goes_on() {
    let pager = Pager::new("pager").await;
    let example = pager.start().await;
    let (_, number) = pager.kinesis.put("quakes", "large", vec![b'x'; 1_048_500]).await;
    put(&pager, 0..10).await;
    let letters = finish(&pager, example, (0..10).collect(), 1).await;
    assert_eq!(letters[0].record().sequence_number().as_str(), number);
    assert!(letters[0].reason().contains("JSON"), "{}", letters[0].reason());
}

// B3, B9
#[tokio::test]
#[ignore = "needs `cargo build --workspace --examples`"]
async fn a_run_of_records_that_the_handler_rejects_is_no_outage() {
    let pager = Pager::new("pager").await;
    let example = pager.start().await;
    pager.kinesis.put_all("quakes", (0..100).map(|id| (id.to_string(), r#"{"place": ""}"#))).await;
    eventually("all are set aside, with no good record after them", async || letters(&pager).await.len() == 100).await;
    put(&pager, 0..10).await;
    let letters = finish(&pager, example, (0..10).collect(), 100).await;
    assert!(letters.iter().all(|letter| letter.reason() == "the quake has no place"));
}
