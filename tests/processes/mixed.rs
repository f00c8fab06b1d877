//! A fleet in the middle of an upgrade: every second worker is of the last release. `.ci/run mixed` builds that one,
//! and runs these tests.

use crate::{fleet::Kind, play_seeds};

// A1, A3, E2 to E5
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the worker of the last release"]
async fn a_mixed_fleet_loses_nothing_and_comes_to_rest() {
    play_seeds(Kind::Mixed { by_throughput: false }).await;
}

// A1, A3, E2 to E5
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the worker of the last release"]
async fn a_mixed_fleet_loses_nothing_and_comes_to_rest_although_its_new_workers_balance_by_throughput() {
    play_seeds(Kind::Mixed { by_throughput: true }).await;
}
