//! Reads of the lease table that take longer than a renewal interval, as those of a large or throttled table do.

use kinesis_stream_seeds::Rng;

use crate::{
    error::service::StoreError,
    simulation::model::{
        harness::{millis, seconds},
        script::{Fault, Rule, Script},
        scripted_table::TableOp,
    },
};

/// Makes every read of the lease table take up to 20 s, for up to two minutes. The rows are as old as the read.
pub(crate) fn slow_down_scans(rng: &mut Rng, table: &Script<TableOp, StoreError>) {
    let (takes, lasts) = (millis(rng.below(20_000)), seconds(rng.below(120)));
    table.plan_first(Rule::on(TableOp::Leases).always().lasts(lasts), Fault::DelayAnswer(takes));
}
