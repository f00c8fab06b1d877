//! Good records stay, however long the sink is down.

use futures::{StreamExt, future::join};
use kinesis_stream_seeds::scaled;
use tokio::time::{Instant, sleep};

use super::{ENDINGS, ORDERED, Table, index, letters, put_with_keys};
use crate::{
    Delivery, DeliveryStreamExt, KinesisError,
    simulation::{
        model::harness::{Harness, millis, name, seconds},
        pipelines::pairs::pairs,
    },
};

// B3, B6
#[tokio::test(start_paused = true)]
async fn a_job_whose_sink_stays_down_fails_at_its_deadline_and_leaves_its_records_to_the_next_run() {
    for (ending, (records, down_from)) in pairs(&ENDINGS, &[(300, 0), (3, 0), (300, 15)]) {
        let harness = Harness::new(&["a"]);
        put_with_keys(&harness, records, 20);
        let table = Table::new().down(move |time| (millis(down_from)..seconds(scaled(80, 200))).contains(&time));
        let stream = scaled(table.stream().patience(seconds(20)), table.stream());
        let failed =
            ending.serve(&harness, stream.stop_at_tip().deadline(seconds(scaled(40, 150))), &table, 3_600).await;
        let scene = (ending, records, down_from, harness.millis());
        assert!(matches!(failed, Err(KinesisError::Incomplete { .. })), "{failed:?}, {scene:?}");
        assert!(scaled(40_000..80_000, 150_000..190_000).contains(&harness.millis()), "{scene:?}");
        harness.until(scaled(80_000, 200_000)).await;
        ending.serve(&harness, table.stream().stop_at_tip(), &table, 3_600).await.unwrap();
        assert_eq!((table.len(), letters(&harness)), (records, 0), "{scene:?}");
    }
}

// B3, B6
#[tokio::test(start_paused = true)]
async fn a_job_outlasts_an_outage_that_is_longer_than_its_patience() {
    for ending in ENDINGS {
        let (harness, table) = (Harness::new(&["a"]), Table::new().down_during(0, scaled(50, 150)));
        put_with_keys(&harness, 30, 20);
        let stream = scaled(table.stream().patience(seconds(20)), table.stream());
        ending.serve(&harness, stream.stop_at_tip(), &table, 3_600).await.unwrap();
        assert_eq!((table.len(), letters(&harness)), (30, 0), "{ending:?}");
    }
}

// B3, H1
#[tokio::test(start_paused = true)]
async fn a_split_of_the_only_shard_during_an_outage_makes_no_dead_letter() {
    // The outage lasts for longer than the patience after the split.
    let end: u64 = scaled(75, 905);
    for ending in ENDINGS {
        let (harness, table) = (Harness::new(&["a"]), Table::new().down_during(5, end));
        let produce = async {
            put_with_keys(&harness, 10, 20);
            sleep(seconds(10)).await;
            put_with_keys(&harness, 301, 20);
            sleep(seconds(30)).await;
            harness.kinesis.split("a", ["b", "c"]);
            harness.kinesis.put("b", 10);
        };
        let stream = scaled(table.stream().patience(seconds(20)), table.stream());
        join(ending.serve_all(&harness, stream, &table, (end + 55, 321)), produce).await.0.unwrap();
        assert_eq!((table.len(), letters(&harness), table.repeats()), (321, 0, 0), "{ending:?}");
    }
}

// B3
#[tokio::test(start_paused = true)]
async fn a_quiet_stream_and_a_single_key_outlast_half_an_hour() {
    // The small size still outlasts the patience, and its long pause outlasts the five attempts.
    let (outage, long, short): (u64, u64, u64) = scaled((60, 20, 2), (1_800, 200, 20));
    let (few, many): (usize, usize) = scaled((3, 30), (9, 90));
    let scenes =
        ENDINGS.map(|ending| (ending, few, long)).into_iter().chain(ORDERED.map(|ending| (ending, many, short)));
    for (ending, records, pause) in scenes {
        let (harness, table) = (Harness::new(&["a"]), Table::new().down_during(5, outage + 5));
        let produce = async {
            for _ in 0..=records {
                put_with_keys(&harness, 1, 1);
                sleep(seconds(pause)).await;
            }
        };
        let stream = scaled(table.stream().patience(seconds(20)), table.stream());
        join(ending.serve_all(&harness, stream, &table, (outage + 100, records + 1)), produce).await.0.unwrap();
        assert_eq!((table.len(), letters(&harness)), (records + 1, 0), "{ending:?}, {records}");
    }
}

// B3
#[tokio::test(start_paused = true)]
async fn a_sink_that_flaps_and_then_stays_down_makes_no_dead_letter() {
    let (records, outage): (usize, u64) = scaled((150, 35), (300, 60));
    let mut lost = Vec::new();
    // The milliseconds of each phase, the seconds of flapping, and the milliseconds between two records.
    let scenes: [(u128, u64, u64); 6] =
        [(300, 3, 0), (700, 5, 100), (1_000, 6, 200), (1_500, 10, 500), (2_500, 12, 100), (400, 12, 300)];
    for (ending, scene @ (phase, flaps_for, pause)) in pairs(&ENDINGS, &scenes) {
        let harness = Harness::new(&["a"]);
        let table = Table::new().down(move |time| {
            let is_down_phase = (time.as_millis() / phase).is_multiple_of(2);
            if time < seconds(flaps_for) { is_down_phase } else { time < seconds(flaps_for + outage) }
        });
        let produce = async {
            for at in 0..records {
                harness.kinesis.put_keyed("a", &at.to_string(), "quake".into());
                sleep(millis(pause)).await;
            }
        };
        join(ending.serve_all(&harness, table.stream(), &table, (200, records)), produce).await.0.unwrap();
        lost.extend((table.len() < records).then(|| (ending, scene, letters(&harness), table.len())));
    }
    assert_eq!(lost, []);
}

// A14
#[tokio::test(start_paused = true)]
async fn the_attempts_of_a_lookup_span_as_long_as_those_of_handle() {
    for (fails_for, expected) in [(14, 0), (17, 1)] {
        let (harness, table, start) = (Harness::new(&["a"]), Table::new(), Instant::now());
        let look_up = async |record: &Delivery| {
            if index(name(record)) == 0 && start.elapsed() < seconds(fails_for) { Err("no such key") } else { Ok(()) }
        };
        let records = harness.instance("me").subscribe(table.stream()).await.close_on(sleep(seconds(40)));
        let handled = records.map_retrying(8, look_up).handle(8, async |found| table.write([found]).await);
        let produce = async {
            for _ in 0..300 {
                harness.kinesis.put("a", 1);
                sleep(millis(100)).await;
            }
        };
        join(handled, produce).await.0.unwrap();
        assert_eq!((letters(&harness), table.len()), (expected, 300 - expected));
    }
}

// B3, A10
#[tokio::test(start_paused = true)]
async fn a_job_whose_lookup_and_files_both_fail_makes_no_dead_letter() {
    let (harness, table) = (Harness::new(&["a"]), Table::new().down_during(0, 560));
    harness.kinesis.put("a", 1_000);
    let records = harness.instance("me").subscribe(table.stream().stop_at_tip()).await;
    let found = records.map_retrying(64, async |record| table.write([record]).await);
    let mut files = Box::pin(found.fold_by_shard(
        |_| 0,
        |rows, _| {
            *rows += 1;
            Ok::<_, &str>(1)
        },
    ));
    let mut rows = 0;
    while let Some(file) = files.next().await {
        let file = file.unwrap();
        rows += file.value;
        file.acks.ack();
    }
    assert_eq!((rows, letters(&harness)), (1_000, 0));
}

// B3, B9
#[tokio::test(start_paused = true)]
async fn a_lookup_after_take_outlasts_an_outage() {
    let (harness, table) = (Harness::new(&["a"]), Table::new().down_during(0, 200));
    harness.kinesis.put("a", 20);
    let records = harness.instance("me").subscribe(table.stream()).await.take(3);
    let found = records.map_retrying(8, async |record| table.write([record]).await);
    found.handle(8, async |_| Ok::<_, &str>(())).await.unwrap();
    assert_eq!((table.len(), letters(&harness), harness.checkpoint("a").await.as_str()), (3, 0, "after a2"));
}
