//! A service that is away for longer than a lease lives, for one instance or for all.

use kinesis_stream_seeds::Rng;

use super::no_answer;
use crate::simulation::model::{
    script::{Fault, Rule, Script},
    scripted_service::ServiceOp,
    scripted_table::TableOp,
};
use crate::{
    error::service::{FailureKind, StoreError},
    simulation::model::harness::seconds,
};

/// Makes all calls of one instance on Kinesis, or all on the lease table, fail for a while: it reaches the one and not
/// the other.
pub(crate) fn inject_outage(
    rng: &mut Rng,
    service: &Script<ServiceOp, FailureKind>,
    table: &Script<TableOp, StoreError>,
) {
    if rng.one_in(2) {
        let late = Fault::FailAfter(seconds(30), FailureKind::Unreachable);
        let faults = [Fault::Fail(FailureKind::Denied), Fault::Fail(FailureKind::Throttled), late];
        let (lasts, fault) = (seconds(rng.below(180)), rng.pick(&faults).clone());
        // An instance that is just starting is not denied the description of the stream, which would end its start.
        for op in
            [ServiceOp::GetRecords, ServiceOp::GetShardIterator, ServiceOp::SubscribeToShard, ServiceOp::ListShards]
        {
            service.plan_first(Rule::on(op).always().lasts(lasts), fault.clone());
        }
    } else {
        let table_fault = away(rng);
        table.plan_first(Rule::everything().lasts(seconds(rng.below(40))), table_fault);
    }
}

/// Makes the lease table fail for all these instances at once, for up to 40 s: longer than a lease lives.
pub(crate) fn take_table_away<'a>(rng: &mut Rng, tables: impl Iterator<Item = &'a Script<TableOp, StoreError>>) {
    let (fault, lasts) = (away(rng), seconds(rng.below(40)));
    for table in tables {
        table.plan_first(Rule::everything().lasts(lasts), fault.clone());
    }
}

/// How a table fails that is away.
fn away(rng: &mut Rng) -> Fault<StoreError> {
    rng.pick(&[Fault::Fail(StoreError::new("scripted")), no_answer()]).clone()
}
