//! Single calls that fail, hang, run late, or lose their responses.

use kinesis_stream_seeds::Rng;

use super::no_answer;
use crate::simulation::model::{
    script::{Fault, Rule, Script},
    scripted_service::ServiceOp,
    scripted_table::TableOp,
};
use crate::{
    error::service::{FailureKind, StoreError},
    simulation::model::harness::{millis, seconds},
};

/// Makes the next calls of one kind fail, hang, run late, or lose their responses.
pub(crate) fn inject_faults(
    rng: &mut Rng,
    service: &Script<ServiceOp, FailureKind>,
    table: &Script<TableOp, StoreError>,
) {
    let (times, skip) = (1 + rng.index(12), rng.index(10));
    let pause = millis(rng.below(6_000));
    if rng.one_in(2) {
        let op = *rng.pick(&[
            ServiceOp::GetRecords,
            ServiceOp::GetRecords,
            ServiceOp::GetShardIterator,
            ServiceOp::ListShards,
            ServiceOp::PutRecord,
        ]);
        let kinds = [
            FailureKind::Throttled,
            FailureKind::IteratorExpired,
            FailureKind::Other,
            FailureKind::Denied,
            FailureKind::Unreachable,
        ];
        let kind = *rng.pick(&kinds);
        let late = Fault::FailAfter(seconds(30), FailureKind::Unreachable);
        let faults =
            [Fault::Fail(kind), Fault::FailAfter(pause, kind), Fault::Delay(pause), Fault::LoseAnswer(kind), late];
        let fault = rng.pick(&faults).clone();
        if op == ServiceOp::GetShardIterator {
            // Both ways to open a shard fail.
            service.plan(Rule::on(ServiceOp::SubscribeToShard).after(skip).times(times), fault.clone());
        }
        service.plan(Rule::on(op).after(skip).times(times), fault);
    } else {
        let asks = [
            TableOp::Take,
            TableOp::Renew,
            TableOp::Checkpoint,
            TableOp::Release,
            TableOp::Leases,
            TableOp::Want,
            TableOp::Delete,
        ];
        let error = StoreError::new("scripted");
        let faults = [Fault::Fail(error.clone()), Fault::LoseAnswer(error), Fault::Delay(pause), no_answer()];
        table.plan(Rule::on(*rng.pick(&asks)).after(skip).times(times), rng.pick(&faults).clone());
    }
}
