//! The ways to call a function for each record, which `read` times and `instructions` counts.

use std::{future::poll_fn, io, mem, task::Poll, time::Duration};

use kinesis_stream::prelude::*;

/// How many calls run at the same time.
pub(crate) const CALLS: usize = 32;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Calling {
    /// `try_for_each_concurrent`, with an ack or a nack.
    ByHand,
    Handle,
    KeyOrder,
    Timeout,
}

impl Calling {
    /// Makes a call for each delivery, which is pending once and then does the `work`. No real call ends at once.
    pub(crate) async fn call_each(
        self,
        deliveries: impl Stream<Item = Result<Delivery, KinesisError>> + Send,
        work: impl Fn(&Delivery) + Send + Sync,
    ) -> Result<(), KinesisError> {
        let call = async |delivery: &Delivery| {
            be_pending_once().await;
            work(delivery);
            io::Result::Ok(())
        };
        let call_and_settle = |delivery: Delivery| async move {
            match call(&delivery).await {
                Ok(()) => delivery.ack(),
                Err(error) => delivery.nack_because(error),
            }
            Ok(())
        };
        match self {
            Self::ByHand => deliveries.try_for_each_concurrent(CALLS, call_and_settle).await,
            Self::Handle => deliveries.handle(CALLS, call).await,
            Self::KeyOrder => deliveries.handle(CALLS, call).in_key_order().await,
            Self::Timeout => deliveries.handle(CALLS, call).timeout(Duration::from_secs(5)).await,
        }
    }
}

/// Wakes its own task, so that the cost of the runtime's `yield_now` does not hide that of the step.
async fn be_pending_once() {
    let mut was_pending = false;
    let pending_once = poll_fn(|cx| {
        if mem::replace(&mut was_pending, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    });
    pending_once.await;
}
