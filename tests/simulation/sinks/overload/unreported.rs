//! Programs that answer a refusal with another error.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use tokio::time::sleep;

use super::{BUCKET, Program, Service, backlog, readme};
use crate::{
    BatchFailures, DeliveryStreamExt,
    simulation::{
        model::{
            harness::{CapturedLogs, down_during, horizon, seconds},
            limit::Limit,
        },
        pipelines::steps::{items, run_for, split, to_end},
        sinks::database::dead,
    },
};

// A7
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn with_default_settings_retries_do_not_come_in_waves() {
    let harness = backlog(4, 6_000);
    let service = Service { is_reported: false, ..Service::new(BUCKET) };
    let subscription = harness.instance("me").subscribe(horizon().stop_at_tip()).await;
    to_end(service.run(Program::Handle, items(subscription))).await.unwrap();
    println!("{} ms, {} sent", harness.millis(), service.log().sent.len());
    assert!(service.stored().len() == 6_000 && harness.millis() < 130_000);
}

// A7
#[tokio::test(start_paused = true)]
async fn only_handle_without_max_attempts_draws_its_pauses_and_only_from_the_third_on() {
    let usual = [1_000, 2_000, 4_000, 8_000];
    // The program, its settings, and the bounds of its first pauses.
    let table = [
        (Program::Handle, horizon(), [1_000, 2_000, 2_000, 4_000], usual),
        (Program::Handle, horizon().max_attempts(9), usual, usual),
        (Program::Handle, horizon().retry_backoff(seconds(3)..=seconds(3)), [3_000; 4], [3_000; 4]),
        (Program::Process, horizon(), usual, usual),
    ];
    for (program, stream, shortest, longest) in table {
        // A tenth failing record would start an outage.
        let service = Service { is_reported: false, ..Service::refusing(|_, _| true) };
        run_for(17, service.run(program, items(backlog(1, 9).instance("me").subscribe(stream).await))).await;
        for nth in 0..4 {
            let calls = (0..9).map(|index| service.calls_for(&format!("a{index}")));
            let mut pauses: Vec<_> = calls.map(|calls| calls[nth + 1] - calls[nth]).collect();
            pauses.sort_unstable();
            // A call and the filling of a batch take a few milliseconds more.
            assert!(shortest[nth] <= pauses[0] && pauses[8] <= longest[nth] + 60, "{program:?}: {pauses:?}");
            assert!(pauses[8] - pauses[0] >= (longest[nth] - shortest[nth]) / 2, "{program:?}: {pauses:?}");
        }
    }
}

// B13, A13
#[tokio::test(start_paused = true)]
async fn bad_records_after_an_outage_are_the_only_dead_letters() {
    let harness = backlog(1, 200);
    let service = Service { is_reported: false, ..Service::refusing(|name, at| at < 20_000 || name.ends_with('7')) };
    let records =
        items(harness.instance("me").subscribe(readme().sink_check(down_during(0..20_000)).stop_at_tip()).await);
    service.run(Program::Handle, records).await.unwrap();
    assert_eq!(dead(&harness).len(), 20);
}

// B13, A13
#[tokio::test(start_paused = true)]
async fn the_warning_of_a_run_names_both_a_changed_schema_and_a_rate_limit() {
    let logs = CapturedLogs::new();
    // The first 100 records fail once, and all later ones always.
    let service = Service { is_reported: false, ..Service::refusing(|name, at| at < 500 || name.len() > 3) };
    let harness = backlog(1, 200);
    let stream = readme().sink_check(down_during(0..500));
    run_for(60, service.run(Program::Handle, items(harness.instance("me").subscribe(stream).await))).await;
    assert_eq!(dead(&harness).len(), 100);
    assert!(logs.with("a changed schema").first().is_some_and(|line| line.contains("`overloaded`")));
}

// B2, A9
#[tokio::test(start_paused = true)]
async fn after_split_each_process_sends_only_probes_to_a_sink_that_is_unavailable() {
    let harness = backlog(4, 400);
    let service = Service::new(Limit::Items { per_second: 0, burst: 4_000 });
    let in_vain = AtomicUsize::new(0);
    let records = items(harness.instance("me").subscribe(readme().stop_at_tip()).await);
    let work = split(records, 10).batches(500).unwrap().process(8, async |batch| {
        match harness.millis() {
            // What the steps hold when the outage begins is still tried.
            0..1_000 => sleep(seconds(1) / 25).await,
            1_000..60_000 => _ = in_vain.fetch_add(batch.len(), Relaxed),
            _ => return service.post_all(&batch).await,
        }
        Ok(BatchFailures::unavailable("connection refused"))
    });
    to_end(work).await.unwrap();
    println!("{in_vain:?} in vain, {} ms", harness.millis());
    assert!((10..100).contains(&in_vain.into_inner()) && harness.millis() < 72_000);
    assert_eq!((service.stored().len(), dead(&harness).len()), (4_000, 0));
}
