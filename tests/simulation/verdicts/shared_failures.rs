//! Good records and parts that fail together with a bad one.

use std::sync::{Arc, Mutex};

use futures::{TryStreamExt, future::join};
use kinesis_stream_seeds::scaled;
use tokio::time::sleep;

use super::{
    BatchLoop, ChunkLoop, Loop, Process, ProcessChunks, ProcessInOrder, Scenes, Table, index, letters, put_with_keys,
};
use crate::{
    Batch, BatchFailures, Delivery, DeliveryStreamExt, HandlerError, KinesisError, TryChunkStreamExt,
    simulation::{
        model::harness::{Harness, millis, next, seconds},
        pipelines::pairs::pairs,
    },
    util::mutex::lock,
};

// A7, B3
#[tokio::test(start_paused = true)]
async fn a_loop_that_nacks_each_failed_batch_gives_up_only_the_bad_rows() {
    // The records, the milliseconds between them, and the attempts.
    let scenes: [(usize, u64, u32); 6] =
        [(300, 0, 5), (300, 10, 5), (300, 0, 1), (300, 10, 2), (8, 0, 5), (scaled(900, 3_000), 2, 5)];
    let later: usize = scaled(6, 20);
    let mut outcomes = Scenes::default();
    for (ending, scene) in pairs(&[BatchLoop, ChunkLoop], &scenes) {
        let (harness, (records, pause, attempts)) = (Harness::new(&["a"]), scene);
        let table = Table::new().refusing(move |record| index(record) % 60 == 7 && index(record) < records);
        let produce = async {
            for _ in 0..records {
                put_with_keys(&harness, 1, 1);
                sleep(millis(pause)).await;
            }
            for _ in 0..later {
                sleep(seconds(10)).await;
                put_with_keys(&harness, 1, 1);
            }
        };
        let served = ending.serve_all(&harness, table.stream().max_attempts(attempts), &table, (300, records + later));
        join(served, produce).await.0.unwrap();
        let bad = records.div_ceil(60);
        outcomes.expect((ending, scene), &(table.len(), letters(&harness)), &(records + later - bad, bad));
    }
    outcomes.assert_all_right();
}

// A7
#[tokio::test(start_paused = true)]
async fn a_last_attempt_waits_for_a_chunk_that_fails_at_a_timeout() {
    let harness = Harness::new(&["a"]);
    let table = Table::new().refusing(|record| (10..16).contains(&index(record))).failing_after(seconds(30));
    put_with_keys(&harness, 16, 50);
    let later: usize = scaled(16, 40);
    let produce = async {
        for _ in 0..later {
            sleep(seconds(50)).await;
            put_with_keys(&harness, 1, 1);
        }
    };
    join(ChunkLoop.serve_all(&harness, table.stream(), &table, (2_400, 16 + later)), produce).await.0.unwrap();
    assert_eq!((table.len(), letters(&harness)), (10 + later, 6));
}

// A7
#[tokio::test(start_paused = true)]
async fn new_records_get_turns_between_slow_last_attempts() {
    let harness = Harness::new(&["a"]);
    let table = Table::new().refusing(|record| (20..26).contains(&index(record))).failing_after(seconds(20));
    let produce = async {
        let mut longest_queue = 0;
        for put in 1..=400 {
            put_with_keys(&harness, 1, 1);
            sleep(seconds(1)).await;
            longest_queue = longest_queue.max(put - table.len());
        }
        longest_queue
    };
    let (result, longest_queue) = join(Loop.serve(&harness, table.stream(), &table, 410), produce).await;
    result.unwrap();
    assert_eq!(letters(&harness), 6);
    assert!(longest_queue < 60, "{longest_queue}");
}

// A7, A8
#[tokio::test(start_paused = true)]
async fn a_handler_that_fails_whole_batches_gives_up_only_the_bad_row() {
    for ending in [Process, ProcessInOrder, ProcessChunks] {
        let (harness, table) = (Harness::new(&["a"]), Table::new().refusing(|record| record == "a6"));
        harness.kinesis.put("a", 8);
        let records = harness.instance("me").subscribe(table.stream().stop_at_tip()).await;
        let write = async |batch: Arc<Batch>| {
            Ok::<_, &str>(table.write(&*batch).await.map_or_else(BatchFailures::all, BatchFailures::from))
        };
        match ending {
            Process => records.batches(4).unwrap().process(1, write).await,
            ProcessInOrder => records.batches(4).unwrap().process(1, write).in_order().await,
            _ => records.try_chunks_timeout(4, millis(50)).process_chunks(write).await,
        }
        .unwrap();
        assert_eq!((table.len(), letters(&harness)), (7, 1), "{ending:?}");
    }
}

// A9, A12, B3
#[tokio::test(start_paused = true)]
async fn bad_parts_at_the_end_of_a_job_are_given_up_behind_a_resequencer() {
    for ending in [Process, ProcessChunks] {
        let (harness, table) = (Harness::new(&["a"]), Table::new().refusing(|record| record == "a2"));
        harness.kinesis.put("a", 3);
        let records = harness.instance("me").subscribe(table.stream().stop_at_tip()).await;
        let parts = records.resequence().split_each(|_| Ok::<_, &str>(0..2));
        let write = async |batch: Arc<Batch<i32>>| table.write(&*batch).await;
        match ending {
            Process => parts.batches(4).unwrap().process(1, write).await,
            _ => parts.try_chunks_timeout(5, seconds(8)).process_chunks(write).await,
        }
        .unwrap();
        assert_eq!((table.len(), letters(&harness)), (2, 1), "{ending:?}");
    }
}

// A9
#[tokio::test(start_paused = true)]
async fn the_other_parts_of_a_record_that_is_given_up_are_still_handled() {
    for scene @ (in_key_order, rejects) in [(false, true), (true, true), (false, false), (true, false)] {
        let (harness, handled) = (Harness::new(&["a"]), Mutex::new(Vec::new()));
        harness.kinesis.put_keys("a", "kk");
        let records = harness.instance("me").subscribe(Table::new().stream().stop_at_tip()).await;
        let write = async |part: &Delivery<usize>| -> anyhow::Result<()> {
            sleep(millis(10)).await;
            match 100 * index(part.sequence_number().as_str()) + *part.payload() {
                100 if rejects => return Err(HandlerError::reject("bad").into()),
                100 => anyhow::bail!("bad"),
                row => lock(&handled).push(row),
            }
            Ok(())
        };
        let handle = records.split_each(|_| Ok::<_, &str>(0..100_usize)).handle(32, write);
        if in_key_order { handle.in_key_order().await } else { handle.await }.unwrap();
        let mut handled = handled.into_inner().unwrap();
        assert!(!in_key_order || handled.is_sorted(), "{handled:?}");
        handled.sort_unstable();
        assert!(handled.len() <= 200, "{scene:?}");
        handled.dedup();
        assert_eq!((handled.len(), letters(&harness)), (199, 1), "{scene:?}");
    }
}

// A13
#[tokio::test(start_paused = true)]
async fn records_that_are_mostly_written_are_no_run_of_rejections() {
    for (parts, bad, stops) in [(50, 1, false), (50, 49, true), (2, 1, true)] {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 300);
        let stream = Table::new().stream().stop_after_rejections(100).stop_at_tip();
        let records = harness.instance("me").subscribe(stream).await;
        let write = async |part: &Delivery<usize>| {
            if *part.payload() >= parts - bad { Err(HandlerError::reject("bad")) } else { Ok(()) }
        };
        let result = records.split_each(|_| Ok::<_, &str>(0..parts)).handle(8, write).await;
        assert_eq!(matches!(result, Err(KinesisError::Invalid { .. })), stops, "{result:?}, {bad} of {parts}");
        assert!(stops || letters(&harness) == 300);
    }
}

// A7, A9
#[tokio::test(start_paused = true)]
async fn the_last_attempt_of_a_split_record_travels_alone_too() {
    for parts in [1, 2, 10] {
        let (harness, table) = (Harness::new(&["a"]), Table::new().refusing(|record| index(record) % 10 == 3));
        harness.kinesis.put("a", 40);
        let records = harness.instance("me").subscribe(table.stream().stop_at_tip()).await;
        let chunks = records.split_each(move |_| Ok::<_, &str>(0..parts)).try_chunks_timeout(500, millis(50));
        let write = async |batch: Batch<i32>| {
            match table.write(&batch).await {
                Ok(()) => batch.ack(),
                Err(reason) => batch.nack_because(reason),
            }
            Ok(())
        };
        chunks.map_ok(Batch::from_iter).try_for_each(write).await.unwrap();
        assert_eq!((table.len(), letters(&harness)), (36, 4), "{parts} parts");
    }
}

// A7
#[tokio::test(start_paused = true)]
async fn a_single_attempt_is_not_used_up_by_a_cancellation_but_by_a_second_drop() {
    for (drops, expected) in [(1, 0), (2, 1)] {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 1);
        let mut records = harness.instance("me").subscribe(Table::new().stream().max_attempts(1)).await;
        for _ in 0..drops {
            drop(next(&mut records).await);
        }
        sleep(seconds(5)).await;
        records.close().await;
        assert_eq!(letters(&harness), expected, "{drops} drops");
    }
}
