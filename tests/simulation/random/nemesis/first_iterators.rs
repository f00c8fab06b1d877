//! Iterators that hang while an instance starts (L5).

use kinesis_stream_seeds::Rng;

use crate::{
    error::service::FailureKind,
    simulation::model::{
        harness::seconds,
        script::{Fault, Rule, Script},
        scripted_service::ServiceOp,
    },
};

/// Makes some of the first iterators come late, or fail late.
pub(crate) fn delay_first_iterators(rng: &mut Rng, service: &Script<ServiceOp, FailureKind>) {
    let late = [Fault::Delay(seconds(45)), Fault::FailAfter(seconds(30), FailureKind::Unreachable)];
    let rule = Rule::on(ServiceOp::GetShardIterator).after(rng.index(3)).times(1 + rng.index(2));
    service.plan(rule, rng.pick(&late).clone());
}
