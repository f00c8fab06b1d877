//! Bad records become dead letters, also where no new record can pass them.

use futures::future::join;
use kinesis_stream_seeds::{sampled, scaled};
use tokio::time::sleep;

use super::{
    ENDINGS, Habit, Handle, HandleInKeyOrder, KeyedLoop, Loop, ORDERED, Scenes, Table, UNORDERED, index, letters,
    put_with_keys,
};
use crate::{
    Delivery, DeliveryStreamExt,
    simulation::{
        model::harness::{Harness, millis, name, seconds},
        pipelines::pairs::pairs,
        sinks::database::dead,
    },
};

/// A shard whose last `bad` records of 200 are bad, and which is split. Each child has 100 good records.
fn split_after(bad: usize) -> (Harness, Table) {
    let harness = Harness::new(&["a"]);
    put_with_keys(&harness, 200, 50);
    harness.kinesis.split("a", ["b", "c"]);
    harness.kinesis.put("b", 100);
    harness.kinesis.put("c", 100);
    (harness, Table::new().refusing(move |record| record.starts_with('a') && index(record) >= 200 - bad))
}

// B3
#[tokio::test(start_paused = true)]
async fn one_bad_record_in_each_ordered_key_does_not_stop_the_service() {
    for (ending, keys) in pairs(&ORDERED, &[12, 1]) {
        let harness = Harness::new(&["a"]);
        put_with_keys(&harness, 1_800, keys);
        let table = Table::new().refusing(|record| (100..112).contains(&index(record)));
        ending.serve_all(&harness, table.stream(), &table, (400, 1_800)).await.unwrap();
        assert_eq!((table.len(), letters(&harness), table.repeats()), (1_788, 12, 0), "{ending:?}, {keys}");
        table.assert_no_older_value((ending, keys));
    }
}

// B3, A5
#[tokio::test(start_paused = true)]
async fn bad_records_that_fill_max_in_flight_do_not_stop_their_shard() {
    let bad: usize = scaled(16, 30);
    for ending in ENDINGS {
        let harness = Harness::new(&["a"]);
        put_with_keys(&harness, 200, 50);
        let table = Table::new().refusing(move |record| (48..48 + bad).contains(&index(record)));
        ending.serve_all(&harness, table.stream().max_in_flight(12), &table, (900, 200)).await.unwrap();
        assert_eq!((table.len(), letters(&harness)), (200 - bad, bad), "{ending:?}");
    }
}

// B3, A5
#[tokio::test(start_paused = true)]
async fn bad_records_that_just_fill_max_buffered_bytes_do_not_stop_their_shard() {
    for (ending, bad) in pairs(&[Handle, Loop], &[4, 5, 6, 7, 8]) {
        let (harness, table) = split_after(bad);
        let stream = table.stream().max_buffered_bytes(4_096).read_limit(2);
        ending.serve_all(&harness, stream, &table, (300, 400)).await.unwrap();
        assert_eq!((table.len(), letters(&harness)), (400 - bad, bad), "{ending:?}");
    }
}

// B3, H1
#[tokio::test(start_paused = true)]
async fn bad_records_at_the_end_of_a_shard_do_not_block_its_children() {
    for (ending, bad) in pairs(&ENDINGS, &[1, 20]) {
        let (harness, table) = split_after(bad);
        ending.serve_all(&harness, table.stream(), &table, (500, 400)).await.unwrap();
        assert_eq!((table.len(), letters(&harness), table.repeats()), (400 - bad, bad, 0), "{ending:?}, {bad}");
    }
}

// B3, H1, A17
#[tokio::test(start_paused = true)]
async fn that_holds_whenever_a_deploy_comes() {
    let deploys = [(20, 3), (20, 25), (20, 45), (3, 10), (3, 25), (3, 45)];
    for (row, ending) in ENDINGS.into_iter().enumerate() {
        let cases = deploys.into_iter().flat_map(|deploy| [(deploy, false), (deploy, true)]);
        for ((bad, deploy_at), remembers) in sampled(12, cases.cycle().skip(scaled(5 * row, row)).take(12)) {
            let (harness, table) = split_after(bad);
            let stream = || if remembers { table.stream().remember_acks() } else { table.stream() };
            ending.serve(&harness, stream(), &table, deploy_at).await.unwrap();
            ending.serve_all(&harness, stream(), &table, (500, 400)).await.unwrap();
            let scene = (ending, remembers, bad, deploy_at);
            assert_eq!((table.len(), dead(&harness).len()), (400 - bad, bad), "{scene:?}");
        }
    }
}

// B3, H1
#[tokio::test(start_paused = true)]
async fn a_bad_record_that_begins_a_child_is_set_aside() {
    for ending in ORDERED {
        let (harness, table) = (Harness::new(&["a"]), Table::new().refusing(|record| record == "b0"));
        harness.kinesis.put_keys("a", "kkk");
        harness.kinesis.split("a", ["b", "c"]);
        harness.kinesis.put_keys("b", "kkk");
        ending.serve(&harness, table.stream(), &table, 60).await.unwrap();
        assert_eq!((table.len(), letters(&harness), table.repeats()), (5, 1, 0), "{ending:?}");
        table.assert_no_older_value(ending);
    }
}

// B3, B6
#[tokio::test(start_paused = true)]
async fn a_job_ends_although_some_of_its_records_are_bad() {
    for (ending, bad) in pairs(&ENDINGS, &[0..1_usize, 50..51, 99..100, 70..100]) {
        let (harness, letters_due) = (Harness::new(&["a", "z"]), bad.len());
        put_with_keys(&harness, 100, 50);
        harness.kinesis.put("z", 1);
        let table = Table::new().refusing(move |record| record.starts_with('a') && bad.contains(&index(record)));
        ending.serve(&harness, table.stream().stop_at_tip(), &table, 900).await.unwrap();
        assert_eq!((table.len(), letters(&harness)), (101 - letters_due, letters_due), "{ending:?}");
        assert!(harness.millis() < 900_000, "{ending:?}");
    }
}

// B3, B6
#[tokio::test(start_paused = true)]
async fn a_job_ends_although_2_000_of_its_records_are_bad() {
    let mut scenes = Scenes::default();
    let sizes = UNORDERED.map(|ending| (ending, scaled(260, 2_000))).into_iter().chain([(Handle, scaled(1_100, 260))]);
    for scene @ (ending, bad) in sizes {
        let table = Table::new().with(Habit::Inserts).refusing(|record| index(record) % 2 == 1);
        let harness = Harness::new(&["a"]);
        put_with_keys(&harness, 2 * bad, 50);
        let result = ending.serve(&harness, table.stream().stop_at_tip(), &table, 900).await;
        let outcome = (result.is_ok(), harness.millis() < 900_000, table.len(), letters(&harness));
        scenes.expect(scene, &outcome, &(true, true, bad, bad));
    }
    scenes.assert_all_right();
}

// B3, B6
#[tokio::test(start_paused = true)]
async fn a_job_waits_for_first_attempts_that_take_longer_than_its_patience() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 4);
    let write = async |record: &Delivery| {
        anyhow::ensure!(name(record) != "a3", "bad");
        sleep(seconds(150)).await;
        Ok(())
    };
    harness.instance("me").subscribe(Table::new().stream().stop_at_tip()).await.handle(8, write).await.unwrap();
    assert_eq!(letters(&harness), 1);
}

// B3, B11
#[tokio::test(start_paused = true)]
async fn a_step_that_slow_retries_keep_full_gives_its_bad_records_up() {
    let (harness, table) = split_after(40);
    let table = table.failing_after(seconds(10));
    let records = harness.instance("me").subscribe(table.stream()).await.close_on(sleep(seconds(900)));
    let found = records.map_retrying(8, async |record| table.write([record]).await).timeout(seconds(30));
    found.handle(8, async |_| Ok::<_, &str>(())).await.unwrap();
    assert_eq!((table.len(), letters(&harness)), (360, 40));
}

// B3, B10
#[tokio::test(start_paused = true)]
async fn slow_failures_of_every_key_do_not_block_a_split() {
    for (ending, keys) in pairs(&[HandleInKeyOrder, KeyedLoop], &[2_usize, 3, 4, 5]) {
        let harness = Harness::new(&["a"]);
        let table = Table::new().refusing(move |record| record.starts_with('a') && index(record) >= keys);
        let table = table.failing_after(seconds(25));
        let produce = async {
            put_with_keys(&harness, keys, keys);
            for key in 0..keys {
                sleep(seconds(2)).await;
                harness.kinesis.put_keyed("a", &key.to_string(), "quake".into());
            }
            harness.kinesis.split("a", ["b", "c"]);
        };
        let stream = table.stream().max_attempts(2);
        join(ending.serve(&harness, stream, &table, 150), produce).await.0.unwrap();
        assert_eq!((table.len(), letters(&harness)), (keys, keys), "{ending:?}, {keys}");
        table.assert_no_older_value((ending, keys));
    }
}

// A17, B3, E5
#[tokio::test(start_paused = true)]
async fn two_instances_do_not_pass_a_shard_with_a_bad_leftover_back_and_forth() {
    let (quiet, end): (u64, u64) = scaled((150, 210), (500, 600));
    for is_split in [false, true] {
        let harness = Harness::new(&["a", "z"]);
        let table = Table::new().refusing(|record| index(record) == 3);
        harness.kinesis.put("a", 50);
        harness.kinesis.put("z", 50);
        let serve = async |owner, from| {
            sleep(seconds(from)).await;
            let records = harness.instance(owner).subscribe(table.stream().remember_acks()).await;
            Handle.run(records.close_on(sleep(seconds(end - from))), &table).await.unwrap();
        };
        let go_on = async {
            sleep(seconds(quiet)).await;
            if is_split {
                harness.kinesis.split("a", ["b", "c"]);
                harness.kinesis.split("z", ["x", "y"]);
            }
            for shard in if is_split { ["b", "x"] } else { ["a", "z"] } {
                harness.kinesis.put(shard, 1);
                sleep(millis(1)).await;
            }
        };
        join(join(serve("me", 0), serve("you", 2)), go_on).await;
        assert_eq!((table.len(), letters(&harness)), (100, 2), "{is_split}");
        assert!(table.repeats() <= 2, "{}", table.repeats());
    }
}
