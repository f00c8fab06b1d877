//! Programs in which an outage and a run of bad records produce the same calls and answers, so that only the check of
//! the sink tells them apart.

use futures::future::join;
use kinesis_stream_seeds::{sampled, scaled};
use tokio::time::sleep;

use super::{
    BatchLoop, ENDINGS, Ending, Habit, HandleInKeyOrder, KeyedLoop, Process, ProcessChunks, ProcessInOrder, Scenes,
    Table, UNORDERED, letters, put_with_keys, trickle,
};
use crate::{
    Delivery, DeliveryStreamExt,
    simulation::{
        model::{
            harness::{Harness, millis, seconds},
            script::{Fault, Rule},
        },
        pipelines::pairs::pairs,
        positions::exactly_once::sink::Sink,
        sinks::database::{dead, during},
    },
};

/// The endings that keep the order of one key, each with whether it needs a resequencer for that.
const IN_ORDER: [(Ending, bool); 6] = [
    (HandleInKeyOrder, false),
    (ProcessInOrder, false),
    (KeyedLoop, false),
    (Process, true),
    (ProcessChunks, true),
    (BatchLoop, true),
];

/// Runs an instance for so many seconds, and kills it.
async fn run_in_order((ending, resequences): (Ending, bool), harness: &Harness, table: &Table, time: u64) {
    let instance = harness.instance(&harness.millis().to_string());
    let records = instance.subscribe(table.stream().checkpoint_interval(seconds(5))).await;
    let pipeline = async {
        if resequences { ending.run(records.resequence(), table).await } else { ending.run(records, table).await }
    };
    let kill = async {
        sleep(seconds(time)).await;
        instance.table.script.plan_first(Rule::everything(), Fault::Hang);
    };
    during(pipeline, kill).await;
}

// B3
#[tokio::test(start_paused = true)]
async fn records_that_succeed_without_the_sink_do_not_hide_its_outage() {
    let (records, end): (usize, u64) = scaled((200, 55), (432, 125));
    let mut scenes = Scenes::default();
    let endings = scaled(&UNORDERED[..], &ENDINGS[..]);
    for scene @ (ending, habit) in pairs(endings, &[Habit::Ignores, Habit::Caches]) {
        let (harness, table) = (Harness::new(&["a"]), Table::new().with(habit).down_during(5, end));
        let produce = async {
            for at in 0..records {
                let key = if at % 2 == 0 { at } else { 0 };
                harness.kinesis.put_keyed("a", &key.to_string(), "quake".into());
                sleep(millis(300)).await;
            }
        };
        join(ending.serve(&harness, table.stream(), &table, end + 35), produce).await.0.unwrap();
        let written = (0..records).step_by(2).filter(|at| table.has(&format!("a{at}"))).count();
        scenes.expect(scene, &(written, letters(&harness)), &(records / 2, 0));
    }
    scenes.assert_all_right();
}

// B3, B6
#[tokio::test(start_paused = true)]
async fn a_job_that_skips_repeats_outlasts_an_outage() {
    let mut scenes = Scenes::default();
    for &ending in scaled(&UNORDERED[..], &ENDINGS[..]) {
        let table =
            Table::new().with(Habit::SkipsRepeats).down(|time| (millis(15)..seconds(scaled(50, 180))).contains(&time));
        let harness = Harness::new(&["a"]);
        put_with_keys(&harness, 600, 50);
        let stream = scaled(table.stream().patience(seconds(20)), table.stream());
        let result = ending.serve(&harness, stream.stop_at_tip(), &table, 900).await;
        scenes.expect(ending, &(result.is_ok(), table.len(), letters(&harness)), &(true, 600, 0));
    }
    scenes.assert_all_right();
}

// B3, Z1
#[tokio::test(start_paused = true)]
async fn a_bad_row_does_not_stop_a_custom_exactly_once_sink() {
    let mut scenes = Scenes::default();
    for scene @ (ending, bad) in pairs(&[Process, ProcessChunks, BatchLoop], &["a0", "a9"]) {
        let (harness, table) = (Harness::new(&["a"]), Table::new().refusing(move |record| record == bad));
        let records = harness.instance("me").subscribe(Sink::default().resumes(table.stream())).await;
        let records = records.close_on(sleep(seconds(scaled(150, 300)))).resequence();
        join(ending.run(records, &table), trickle(&harness, 30, seconds(2))).await.0.unwrap();
        scenes.expect(scene, &(table.len(), table.repeats(), dead(&harness)), &(29, 0, [bad.to_owned()].into()));
    }
    scenes.assert_all_right();
}

// B3, A12
#[tokio::test(start_paused = true)]
async fn a_bad_first_record_does_not_stop_the_records_that_wait_for_it() {
    let mut scenes = Scenes::default();
    for scene in IN_ORDER {
        let (harness, table) = (Harness::new(&["a"]), Table::new().refusing(|record| record == "a0"));
        put_with_keys(&harness, 30, 1);
        run_in_order(scene, &harness, &table, 60).await;
        scenes.expect(scene, &(table.len(), table.repeats(), letters(&harness)), &(29, 0, 1));
        table.assert_no_older_value(scene);
    }
    scenes.assert_all_right();
}

// B3, A14
#[tokio::test(start_paused = true)]
async fn a_bad_first_record_does_not_stop_a_step_that_retries_in_place() {
    let (harness, lookups) = (Harness::new(&["a"]), Table::new().refusing(|record| record == "a0"));
    let table = Table::new();
    put_with_keys(&harness, 30, 1);
    let records = harness.instance("me").subscribe(lookups.stream()).await.close_on(sleep(seconds(20)));
    let found = records.map_retrying(8, async |record: &Delivery| lookups.write([record]).await).resequence();
    found.handle(8, async |found| table.write([found]).await).await.unwrap();
    assert_eq!((table.len(), letters(&harness), lookups.lone_calls("a0")), (29, 1, 5));
}

// B3, H1, B6
#[tokio::test(start_paused = true)]
async fn a_bad_record_before_a_split_or_the_end_of_a_job_repeats_no_acknowledged_record() {
    let mut scenes = Scenes::default();
    for scene @ (ending, is_job) in pairs(&ENDINGS, &[false, true]) {
        let (harness, table) = (Harness::new(&["a"]), Table::new().refusing(|record| record == "a4"));
        put_with_keys(&harness, 5, 5);
        if !is_job {
            harness.kinesis.split("a", ["b", "c"]);
            harness.kinesis.put("b", 1);
        }
        let stream = if is_job { table.stream().stop_at_tip() } else { table.stream() };
        ending.serve(&harness, stream, &table, 60).await.unwrap();
        scenes.expect(scene, &(table.len(), table.repeats(), letters(&harness)), &(5 - usize::from(is_job), 0, 1));
    }
    scenes.assert_all_right();
}

// B3, A7
#[tokio::test(start_paused = true)]
async fn max_attempts_is_a_true_maximum_on_a_quiet_stream() {
    let mut scenes = Scenes::default();
    for scene @ (ending, attempts) in pairs(&ENDINGS, &[1, 3]) {
        let (harness, table) = (Harness::new(&["a"]), Table::new().refusing(|record| record == "a2"));
        let served = ending.serve(&harness, table.stream().max_attempts(attempts), &table, scaled(80, 1_800));
        join(served, trickle(&harness, 3, seconds(5))).await.0.unwrap();
        let expected = (usize::try_from(attempts).unwrap(), 1, 2, 0);
        scenes.expect(scene, &(table.lone_calls("a2"), letters(&harness), table.len(), table.repeats()), &expected);
    }
    scenes.assert_all_right();
}

// B3
#[tokio::test(start_paused = true)]
async fn a_primary_key_that_refuses_the_repeats_after_a_kill_does_not_stop_the_shard() {
    let mut scenes = Scenes::default();
    for scene in IN_ORDER {
        let (harness, table) = (Harness::new(&["a"]), Table::new().with(Habit::Inserts));
        put_with_keys(&harness, 12, 1);
        run_in_order(scene, &harness, &table, 1).await;
        assert_eq!((table.len(), harness.checkpoint("a").await.contains("after")), (12, false), "{scene:?}");
        put_with_keys(&harness, 8, 1);
        // Each repeat has its five attempts, which take 15 s.
        run_in_order(scene, &harness, &table, 12 * 17 + 30).await;
        scenes.expect(scene, &(table.len(), letters(&harness)), &(20, 12));
    }
    scenes.assert_all_right();
}

// B3
#[tokio::test(start_paused = true)]
async fn a_sink_that_flaps_makes_no_dead_letter() {
    let (records, end): (usize, u64) = scaled((130, 65), (300, 150));
    let mut scenes = Scenes::default();
    // The milliseconds for which the sink is down, and then up.
    let phases = [(1_300, 700), (2_000, 2_000), (3_000, 500), (5_000, 2_000), (7_000, 1_000), (12_000, 3_000)];
    for scene @ (ending, (down, up)) in sampled(5, UNORDERED.into_iter().flat_map(|it| phases.map(|phase| (it, phase))))
    {
        let harness = Harness::new(&["a"]);
        let table = Table::new().down(move |time| time < seconds(end) && time.as_millis() % (down + up) < down);
        join(ending.serve(&harness, table.stream(), &table, end + 30), trickle(&harness, records, millis(450)))
            .await
            .0
            .unwrap();
        scenes.expect(scene, &(table.len(), letters(&harness)), &(records, 0));
    }
    scenes.assert_all_right();
}
