//! Records when a handler call started. A success ends a pause only if the call started after the failure (B2).

use crate::delivery::{
    Delivery,
    step::{ShardHandle, StepCall, StepId},
};

/// The start of one call, as measured by the circuit breaker of each subscription that has records in the call.
#[derive(Debug, Default)]
pub(super) struct CallStart(Vec<(ShardHandle, StepCall)>);

impl CallStart {
    /// Records that a handler call for these deliveries is starting, once for each subscription in the call. The
    /// circuit breaker needs the start, because a success shows that the handler works only if the call started after a
    /// record's failure.
    pub(super) fn now<T>(step: StepId, deliveries: &[Delivery<T>]) -> Self {
        let mut starts: Vec<(ShardHandle, StepCall)> = Vec::new();
        for shard in deliveries.iter().map(Delivery::handle) {
            if !starts.iter().any(|(known, _)| known.shares_subscription(shard)) {
                starts.push((shard.clone(), shard.start_call(step)));
            }
        }
        Self(starts)
    }

    /// Reports the call's success to the subscriptions of the `written` deliveries. Other subscriptions in the call get
    /// no report, because their records may go to a different sink.
    pub(super) fn report_success<T>(&self, written: &[Delivery<T>]) {
        for (shard, call) in &self.0 {
            if written.iter().any(|delivery| delivery.handle().shares_subscription(shard)) {
                shard.on_call_success(*call);
            }
        }
    }
}
