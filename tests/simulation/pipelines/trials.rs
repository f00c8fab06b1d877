//! A `DatabaseSink` tells poison records from an outage by trials (B3, Z6).

use std::{collections::BTreeSet, panic::resume_unwind, sync::Mutex};

use kinesis_stream_seeds::sampled;
use tokio::time::sleep;

use super::steps::{Item, Items, Transactions, index, items};
use crate::{
    simulation::{
        model::harness::{Harness, horizon, range, seconds},
        sinks::database::{dead, during, produce},
    },
    sinks::database::recovery::FaultKind,
    util::mutex::lock,
};

async fn subscribe(harness: &Harness, table: &Transactions) -> Items {
    let stream = horizon().max_attempts(5).dead_letter("dead");
    items(harness.instance("me").subscribe(table.resumes(stream)).await)
}

/// The seconds until 20 records, and those that arrive a little `later`, are rows or dead letters.
async fn time_to_pass(bad: &[usize], batch_size: usize, later: usize) -> usize {
    let (harness, mut table) = (Harness::new(&["a"]), Transactions::default());
    table.sink = table.sink.batch_size(batch_size).unwrap();
    harness.kinesis.put("a", 20);
    let insert = |row: &Item| if bad.contains(&index(row)) { resume_unwind(Box::new("a bug")) } else { Ok(()) };
    let script = async {
        sleep(seconds(2)).await;
        harness.kinesis.put("a", later);
        let mut second = 2;
        while table.rows().len() + dead(&harness).len() < 20 + later && second < 1_500 {
            sleep(seconds(1)).await;
            second += 1;
        }
        second
    };
    let time = during(table.write(subscribe(&harness, &table).await, insert), script).await;
    assert_eq!(dead(&harness), bad.iter().map(|index| format!("a{index}")).collect::<BTreeSet<_>>());
    time
}

// B3, Z6, A15
#[tokio::test(start_paused = true)]
async fn records_that_panic_hold_their_shard_up_only_for_their_attempts() {
    // The bad records, the size of a batch, the later records, and the most seconds. Five attempts take 15 s.
    let table: [(&[usize], _, _, _); 12] = [
        (&[18, 19], 1_000, 10, 35),
        (&[17, 18, 19], 1_000, 10, 50),
        (&[15, 16, 17, 18, 19], 1_000, 10, 80),
        (&[11, 12, 13, 14, 15, 16, 17, 18, 19], 1_000, 10, 160),
        (&[20, 21], 2, 10, 37),
        (&[0, 1], 1_000, 10, 35),
        (&[9, 10, 11], 1_000, 10, 50),
        (&[0, 19], 1_000, 10, 35),
        (&[0, 19], 1_000, 0, 35),
        (&[0, 9, 19], 10, 10, 50),
        (&[8, 9, 10, 11, 12], 10, 0, 80),
        (&[4, 5, 6], 1, 0, 50),
    ];
    let mut late = Vec::new();
    for row @ (bad, batch_size, later, limit) in sampled(4, table) {
        let time = time_to_pass(bad, batch_size, later).await;
        if time > limit {
            late.push(format!("{row:?}: {time} s"));
        }
    }
    assert_eq!(late, [""; 0]);
}

// B3, Z6
#[tokio::test(start_paused = true)]
async fn an_outage_costs_no_dead_letter_and_new_records_do_not_hasten_its_retries() {
    let (harness, table, failures) = (Harness::new(&["a"]), Transactions::default(), Mutex::new(0));
    let insert = |_: &Item| {
        if !(5_000..105_000).contains(&harness.millis()) {
            return Ok(());
        }
        *lock(&failures) += 1;
        Err(FaultKind::Unknown.with_reason("the lookup is down"))
    };
    let script = async {
        produce(&harness, "a", 1_300, seconds(1)).await;
        sleep(seconds(10)).await;
    };
    during(table.write(subscribe(&harness, &table).await, insert), script).await;
    assert_eq!((table.rows(), dead(&harness).len()), (range("a", 0..1_300), 0));
    assert!(*lock(&failures) <= 40, "{failures:?}");
}
