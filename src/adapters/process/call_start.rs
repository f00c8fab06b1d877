//! When a call of a handler began, by which its success shows that the handler works (B3).

use crate::delivery::{
    Delivery,
    step::{ShardHandle, StepCall, StepId},
};

/// The start of one call on the failure clock of each subscription that has records in the call.
#[derive(Debug, Default)]
pub(super) struct CallStart(Vec<(ShardHandle, StepCall)>);

impl CallStart {
    /// A call for these deliveries that begins now.
    pub(super) fn now<T>(step: StepId, deliveries: &[Delivery<T>]) -> Self {
        let mut starts: Vec<(ShardHandle, StepCall)> = Vec::new();
        for shard in deliveries.iter().map(Delivery::handle) {
            if !starts.iter().any(|(known, _)| known.shares_subscription(shard)) {
                starts.push((shard.clone(), shard.start_call(step)));
            }
        }
        Self(starts)
    }

    /// Reports the success to the subscriptions of the `written` deliveries. The records of another subscription may go
    /// to another sink, so their subscription learns nothing.
    pub(super) fn report_success<T>(&self, written: &[Delivery<T>]) {
        for (shard, call) in &self.0 {
            if written.iter().any(|delivery| delivery.handle().shares_subscription(shard)) {
                shard.on_call_success(*call);
            }
        }
    }
}
