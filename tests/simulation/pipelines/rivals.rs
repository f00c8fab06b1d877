//! Processes without a lease store that write to one sink: deploys pass, and a second program is reported (Z2).

use futures::{
    FutureExt,
    future::{join, join_all, select_all},
};
use kinesis_stream_seeds::sampled;
use tokio::time::sleep;

use super::{
    steps::{EACH_ONCE, items},
    targets::{Target, forgetting},
};
use crate::{
    KinesisError, Subscription,
    error::chain::ErrorChain,
    simulation::{
        model::harness::{CapturedLogs, Harness, range, reliable, seconds},
        sinks::database::produce,
    },
};

/// Runs a process from one second to another.
async fn process(harness: &Harness, target: &Target, (from, to): (u64, u64)) -> Result<(), KinesisError> {
    sleep(seconds(from)).await;
    let steps = |subscription: Subscription| items(subscription.close_on(sleep(seconds(to - from))));
    Box::pin(target.run(&forgetting(harness), reliable(), steps)).await
}

// Z2
#[tokio::test(start_paused = true)]
async fn two_deploys_that_overlap_three_minutes_apart_end_no_process() {
    let mut errors = Vec::new();
    // The seconds without records. A process notices the last claim of its predecessor only at the next record.
    for lull in sampled(3, [30..190, 0..0, 24..88]) {
        for (kind, target) in sampled(2, Target::of_the_library().into_iter().enumerate()) {
            let (harness, logs) = (Harness::new(&["a"]), CapturedLogs::new());
            let busy: Vec<u64> = (0..240).filter(|second| !lull.contains(second)).collect();
            let traffic = async {
                for second in &busy {
                    harness.until(second * 1_000).await;
                    harness.kinesis.put("a", 1);
                }
            };
            let processes = [(0, 30), (10, 220), (200, 280)].map(|life| process(&harness, &target, life));
            let (ends, ()) = join(join_all(processes), traffic).await;
            errors.extend(ends.into_iter().filter_map(Result::err).map(|error| format!("{lull:?}, {kind}: {error}")));
            assert_eq!(target.tally(&[range("a", 0..busy.len())]).await, EACH_ONCE, "{lull:?}, {kind}");
            assert!(!logs.with("another program writes the same positions").is_empty(), "{lull:?}, {kind}");
        }
    }
    assert_eq!(errors, [""; 0]);
}

// Z2
#[tokio::test(start_paused = true)]
async fn a_rival_that_stays_is_reported_also_on_a_quiet_stream() {
    // The seconds between records, and the second by which a process has ended.
    for (gap, limit) in sampled(2, [(130, 1_000), (45, 500)]) {
        for (kind, target) in sampled(2, Target::of_the_library().into_iter().enumerate()) {
            let harness = Harness::new(&["a"]);
            let programs = [0, 5].map(|from| process(&harness, &target, (from, limit)).boxed_local());
            let ended = tokio::select! {
                (ended, ..) = select_all(programs) => ended,
                () = produce(&harness, "a", usize::MAX, seconds(gap)) => Ok(()),
            };
            let names_setting = |error: &KinesisError| ErrorChain(error).to_string().contains("`consumer`");
            assert!(ended.as_ref().is_err_and(names_setting), "{gap} s, {kind}: {ended:?}");
        }
    }
}

// Z2
#[tokio::test(start_paused = true)]
async fn a_job_that_keeps_coming_back_is_reported() {
    let (harness, [target, _]) = (Harness::new(&["a"]), Target::of_the_library());
    let jobs = [10, 190, 370, 550].map(|from| process(&harness, &target, (from, from + 20)));
    let others = join(join_all(jobs), produce(&harness, "a", 3_000, seconds(2)));
    let (ended, _) = join(process(&harness, &target, (0, 600)), others).await;
    assert!(matches!(ended, Err(KinesisError::Lasting { .. })), "{ended:?}");
}
