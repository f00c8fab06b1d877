//! Bad records at the end of a closed shard or of a bounded read are given up, and an outage there is waited out.

use futures::{StreamExt, future::join};
use kinesis_stream_seeds::scaled;
use tokio::time::{Duration, Instant, sleep, timeout};

use super::{Sink, run};
use crate::{
    Batch, Delivery, DeliveryStreamExt, HandlerError, KinesisPosition,
    simulation::model::harness::{Harness, down_during, reliable, seconds, works},
};

const QUARTER_HOUR: Duration = Duration::from_mins(15);

/// A sink that refuses the records of shard `a` from this index on.
fn refusing_from(first: usize) -> Sink {
    Sink::refusing(move |record| record.strip_prefix('a').is_some_and(|index| index.parse::<usize>().unwrap() >= first))
}

/// A shard with 180 good and 20 bad records, which is split. Each child has 100 good records.
fn split_after_bad_records() -> (Harness, Sink) {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 200);
    harness.kinesis.split("a", ["b", "c"]);
    harness.kinesis.put("b", 100);
    harness.kinesis.put("c", 100);
    (harness, refusing_from(180))
}

// L12, B3, H1
#[tokio::test(start_paused = true)]
async fn bad_records_at_the_end_of_a_parent_do_not_block_its_children() {
    let (harness, sink) = split_after_bad_records();
    run(&harness.instance("me"), reliable().dead_letter("dead").sink_check(works), &sink, seconds(300)).await.unwrap();
    assert_eq!((sink.len(), harness.kinesis.written().len()), (380, 20));
}

// L12, B3, H1
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn that_holds_for_the_steps_of_the_library_too() {
    for step in ["handle", "a hung tenant", "map_retrying", "process"] {
        let (harness, sink) = split_after_bad_records();
        let subscription = harness.instance("me").subscribe(reliable().dead_letter("dead").sink_check(works)).await;
        let records = subscription.close_on(sleep(QUARTER_HOUR));
        let write = async |record: &Delivery| sink.write(record);
        let hang_or_write = async |record: &Delivery| {
            let result = sink.write(record);
            if result.is_err() {
                sleep(seconds(10)).await;
            }
            result
        };
        match step {
            "handle" => records.handle(8, write).await.unwrap(),
            "a hung tenant" => records.handle(10_000, hang_or_write).await.unwrap(),
            "map_retrying" => records.map_retrying(8, write).for_each(async |record| record.unwrap().ack()).await,
            _ => {
                let write_all =
                    async |batch: std::sync::Arc<Batch>| batch.iter().try_for_each(|record| sink.write(record));
                records.batches(50).unwrap().process(2, write_all).await.unwrap();
            }
        }
        assert_eq!((sink.len(), harness.kinesis.written().len()), (380, 20), "{step}");
    }
}

// L12, B3, B6, A5
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn bad_records_do_not_keep_a_job_from_ending() {
    // At the smaller bound, the shard cannot deliver its last records until earlier ones are given up.
    for stream in [reliable(), reliable().max_in_flight(12)] {
        let (harness, sink) = (Harness::new(&["a"]), refusing_from(70));
        harness.kinesis.put("a", 100);
        let records =
            harness.instance("me").subscribe(stream.dead_letter("dead").sink_check(works).stop_at_tip()).await;
        let result = timeout(QUARTER_HOUR, records.handle(8, async |record| sink.write(record))).await;
        result.expect("the job ends").unwrap();
        assert_eq!((sink.len(), harness.kinesis.written().len()), (70, 30));
    }
}

// L12, B3
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_quiet_open_shard_gives_its_last_records_up_without_a_later_one() {
    for stops_in_an_hour in [false, true] {
        let (harness, sink) = (Harness::new(&["a"]), refusing_from(10));
        harness.kinesis.put("a", 30);
        let mut stream = reliable().dead_letter("dead").sink_check(works);
        if stops_in_an_hour {
            stream = stream.stop_at(KinesisPosition::timestamp(harness.kinesis.millis() + 3_600_000));
        }
        match run(&harness.instance("me"), stream, &sink, QUARTER_HOUR).await {
            Ok(()) => assert!(!stops_in_an_hour),
            Err(error) => assert!(stops_in_an_hour && error.to_string().contains("it was stopped"), "{error}"),
        }
        assert_eq!((sink.len(), harness.kinesis.written().len()), (10, 20), "{stops_in_an_hour}");
    }
}

// L12, B2
#[tokio::test(start_paused = true)]
async fn a_declared_outage_keeps_waiting() {
    let (harness, sink) = split_after_bad_records();
    let subscription = harness.instance("me").subscribe(reliable().dead_letter("dead").sink_check(works)).await;
    let write = async |record: &Delivery| sink.write(record).map_err(HandlerError::unavailable);
    subscription.close_on(sleep(scaled(Duration::from_mins(4), QUARTER_HOUR))).handle(8, write).await.unwrap();
    assert_eq!((sink.len(), harness.kinesis.written().len()), (180, 0));
}

// L12, B3
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_long_outage_with_steady_traffic_makes_no_dead_letter_although_a_shard_is_split() {
    let harness = Harness::new(&["a", "z"]);
    let back_at = Instant::now() + QUARTER_HOUR;
    let sink = Sink::refusing(move |_| Instant::now() < back_at);
    harness.kinesis.put("a", 20);
    harness.kinesis.split("a", ["b", "c"]);
    let produce = async {
        for _ in 0..900 {
            harness.kinesis.put("z", 1);
            sleep(seconds(1)).await;
        }
    };
    let me = harness.instance("me");
    let stream = reliable().dead_letter("dead").sink_check(down_during(0..QUARTER_HOUR.as_millis()));
    join(run(&me, stream, &sink, QUARTER_HOUR + seconds(60)), produce).await.0.unwrap();
    assert_eq!((sink.len(), harness.kinesis.written().len()), (920, 0));
}
