//! One record into many (A9).

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    io::Write,
    sync::Mutex,
};

use flate2::{Compression, write::GzEncoder};
use futures::TryStreamExt;
use kinesis_stream_seeds::{ReplayHint, Rng, seeds};
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::modes;
use crate::{
    Batch, Commit, Delivery, DeliveryStreamExt, TryChunkStreamExt, payload,
    simulation::{
        model::harness::{Harness, horizon, millis, name, next, seconds, take, within, works},
        sinks::database::dead,
    },
    util::mutex::lock,
};

// A9
#[tokio::test(start_paused = true)]
async fn reject_outranks_nack_which_outranks_ack_in_any_order() {
    // The verdicts; the attempt of the redelivery; dead letters.
    let table = [
        ("", None, 0),
        ("aaa", None, 0),
        ("ana", Some(2), 0),
        ("da", Some(2), 0),
        ("nra", None, 1),
        ("rn", None, 1),
        ("ua", Some(1), 0),
        ("nu", Some(2), 0),
        ("un", Some(2), 0),
    ];
    for (verdicts, again, letters) in table {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 1);
        let mut subscription = harness.instance("me").subscribe(horizon().dead_letter("dead").sink_check(works)).await;
        for part in next(&mut subscription).await.split(|_| verdicts.chars()) {
            assert!(within(&mut subscription, seconds(5)).await.is_empty());
            assert_eq!(harness.checkpoint("a").await, "at a0", "{verdicts}");
            match part.payload() {
                'a' => part.ack(),
                'n' => part.nack(),
                'r' => part.reject("malformed"),
                'u' => part.unavailable("down"),
                _ => drop(part),
            }
        }
        let redelivered = within(&mut subscription, seconds(15)).await;
        assert_eq!((redelivered.first().map(Delivery::attempt), dead(&harness).len()), (again, letters), "{verdicts}");
        assert_eq!(harness.checkpoint("a").await, if again.is_some() { "at a0" } else { "after a0" }, "{verdicts}");
    }
}

// A9, A1
#[tokio::test(start_paused = true)]
async fn parts_split_again_and_the_last_commit_is_stored() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 1);
    let mut subscription = harness.instance("me").subscribe(horizon()).await;
    let parts: Vec<_> =
        next(&mut subscription).await.split(|_| [2, 0, 1]).into_iter().flat_map(|part| part.split(|n| 0..n)).collect();
    let mut commits = Vec::new();
    for part in parts {
        commits.push(tokio::spawn(part.commit()).await.unwrap().unwrap());
    }
    assert_eq!(commits, [Commit::Deferred, Commit::Deferred, Commit::Stored]);
    assert_eq!(harness.checkpoint("a").await, "after a0");
}

// A9
#[tokio::test(start_paused = true)]
async fn a_filter_acknowledges_what_it_leaves_out() {
    for stream in modes() {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 2_000);
        let subscription = harness.instance("me").subscribe(stream.stop_at_tip()).await;
        let (stats, closer) = (subscription.stats_handle(), subscription.closer());
        let kept =
            subscription.filter_acking(|row| name(row).ends_with('0')).map_ok(Delivery::ack).try_collect::<Vec<()>>();
        assert_eq!(tokio::spawn(kept).await.unwrap().unwrap().len(), 200);
        assert!(closer.close().await.is_complete());
        assert_eq!(
            (stats.snapshot().shards[0].redeliveries, harness.checkpoint("a").await.as_str()),
            (0, "after a1999")
        );
    }
}

/// A record of CloudWatch Logs with these events.
fn log_record(ids: impl Iterator<Item = usize>) -> Vec<u8> {
    let events: Vec<_> = ids.map(|id| json!({"id": id.to_string(), "timestamp": 0, "message": "GET /"})).collect();
    let message =
        json!({"messageType": "DATA_MESSAGE", "owner": "", "logGroup": "", "logStream": "", "logEvents": events});
    let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
    gzip.write_all(message.to_string().as_bytes()).unwrap();
    gzip.finish().unwrap()
}

// A9, B6
#[tokio::test(start_paused = true)]
async fn a_failed_chunk_of_log_events_loses_none_and_an_empty_record_pins_nothing() {
    const EVENTS: usize = 14_863;
    // Full chunks cut records apart. The 30th is the last one.
    for (stream, fails) in modes().into_iter().zip([7, 30]) {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put_data("a", log_record(0..0));
        for first in (0..EVENTS).step_by(73) {
            harness.kinesis.put_data("a", log_record(first..EVENTS.min(first + 73)));
        }
        let subscription = harness.instance("me").subscribe(stream.stop_at_tip()).await;
        let (closer, mut written, mut writes) = (subscription.closer(), Vec::new(), 0);
        let mut chunks = subscription.split_each(payload::cloudwatch_logs).try_chunks_timeout(500, seconds(60));
        while let Some(chunk) = chunks.try_next().await.unwrap() {
            writes += 1;
            if writes == fails {
                Batch::from_iter(chunk).nack();
            } else {
                written.extend(chunk.iter().map(|event| event.payload().id.clone()));
                Batch::from_iter(chunk).ack();
            }
        }
        // Only the records at the two ends of the failed chunk have events that are written twice.
        assert!(writes > fails && written.len() < EVENTS + 2 * 73, "{writes} writes, {} events", written.len());
        assert_eq!(BTreeSet::from_iter(written).len(), EVENTS);
        assert!(closer.close().await.is_complete());
        assert_eq!(harness.checkpoint("a").await, "after a204");
    }
}

// Z4
#[tokio::test(start_paused = true)]
async fn a_position_covers_only_whole_records_whose_predecessors_are_written() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 4);
    let mut subscription = harness.instance("me").subscribe(horizon()).await;
    let mut first: Batch<_> =
        take(&mut subscription, 4).await.into_iter().flat_map(|row| row.split(|_| 0..2)).collect();
    let covered = |batch: &Batch<i32>| {
        batch.sink_positions().pop().map(|to| to.extended_sequence_number().sequence_number().to_string())
    };
    let (last, failed, second) = (first.split_off(7), first.split_off(6), first.split_off(3));
    assert_eq!((covered(&first).as_deref(), covered(&second)), (Some("a0"), None));
    first.ack();
    assert_eq!(covered(&second).as_deref(), Some("a2"));
    second.ack();
    failed.nack();
    assert_eq!(covered(&last).as_deref(), Some("a2"));
}

// A9, A8
#[tokio::test(start_paused = true)]
async fn in_order_retries_the_failed_part_alone() {
    let (harness, written) = (Harness::new(&["a"]), Mutex::new(Vec::new()));
    harness.kinesis.put("a", 2);
    let subscription = harness.instance("me").subscribe(horizon().stop_at_tip()).await;
    let batches = subscription.split_each(|_| Ok::<_, Infallible>(0..3)).batches(2).unwrap();
    let work = batches.process(1, async |batch| {
        if batch.iter().any(|part| *part.payload() == 1 && part.attempt() == 1) {
            return Err("busy");
        }
        lock(&written).extend(batch.iter().map(|part| format!("{}.{}", name(part), part.payload())));
        Ok(())
    });
    work.in_order().await.unwrap();
    assert_eq!(*lock(&written), ["a0.0", "a0.1", "a0.2", "a1.0", "a1.1", "a1.2"]);
}

// A9, A7
#[tokio::test(start_paused = true)]
async fn parts_with_keys_of_their_own_keep_their_order_through_random_failures() {
    for seed in seeds(100) {
        let (_names, harness, rng) = (ReplayHint(seed), Harness::new(&["a", "b"]), Mutex::new(Rng(seed)));
        let draw = |end| lock(&rng).index(end);
        // A part is its key and its place in the shard.
        let mut expected = BTreeMap::<_, Vec<u8>>::new();
        for shard in ["a", "b"] {
            for record in 0..12_u8 {
                let parts: Vec<[u8; 2]> =
                    (0..5).take(draw(5)).map(|part| [b"xyz"[draw(3)], record * 5 + part]).collect();
                for [key, place] in &parts {
                    expected.entry((shard.to_owned(), *key)).or_default().push(*place);
                }
                harness.kinesis.put_data(shard, parts.concat());
            }
        }
        let subscription =
            harness.instance("me").subscribe(horizon().retry_backoff(millis(20)..=millis(50)).stop_at_tip()).await;
        let (closer, written, busy) =
            (subscription.closer(), Mutex::new(BTreeMap::<_, Vec<u8>>::new()), Mutex::new(BTreeSet::new()));
        let parts = subscription.split_each(|bytes| Ok::<_, Infallible>(bytes.as_chunks::<2>().0.to_vec()));
        // An earlier step may delay the parts of a redelivery.
        let delays = draw(2) == 0;
        let parts = parts.and_then(async |part| {
            if delays && part.is_redelivery() {
                sleep(millis(50)).await;
            }
            Ok(part)
        });
        let work = parts.buffer_by(
            1 + draw(3),
            |part| part.payload()[0],
            async |part| {
                let [key, place] = *part.payload();
                assert!(lock(&busy).insert(key));
                sleep(millis(draw(30) as u64)).await;
                lock(&busy).remove(&key);
                if draw(5) == 0 {
                    part.nack();
                } else {
                    let mut written = lock(&written);
                    let places = written.entry((part.shard().to_string(), key)).or_default();
                    places.extend((!places.contains(&place)).then_some(place));
                    part.ack();
                }
                Ok(())
            },
        );
        timeout(seconds(600), work.max_waiting(1 + draw(40)).try_collect::<()>()).await.expect("no deadlock").unwrap();
        assert_eq!(*lock(&written), expected);
        assert!(closer.close().await.is_complete());
    }
}
