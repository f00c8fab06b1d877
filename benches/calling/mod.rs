//! The ways to call a function for each record, which `read` times and `instructions` counts.

use std::{future::poll_fn, io, mem, task::Poll, time::Duration};

use kinesis_stream::prelude::*;
use tokio::sync::{mpsc, oneshot};

/// How many calls run at the same time.
pub(crate) const CALLS: usize = 32;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Calling {
    /// `try_for_each_concurrent`, with an ack or a nack.
    ByHand,
    /// The same, with `ack_on_drop`.
    ByDrop,
    Handle,
    KeyOrder,
    Timeout,
}

/// What a call waits for before it does its work. No real call ends at once.
pub(crate) enum Wait {
    /// The call is pending once, and wakes itself.
    PendingOnce,
    /// Another task answers the call over a channel, as in the client of a database.
    Answer(mpsc::UnboundedSender<oneshot::Sender<()>>),
}

impl Wait {
    async fn pass(&self) -> io::Result<()> {
        match self {
            Self::PendingOnce => be_pending_once().await,
            Self::Answer(requests) => {
                let (request, answer) = oneshot::channel();
                requests.send(request).map_err(io::Error::other)?;
                answer.await.map_err(io::Error::other)?;
            }
        }
        Ok(())
    }
}

impl Calling {
    /// Makes a call for each delivery, which waits and then does the `work`.
    pub(crate) async fn call_each(
        self,
        deliveries: impl Stream<Item = Result<Delivery, KinesisError>> + Send,
        wait: &Wait,
        work: impl Fn(&Delivery) + Send + Sync,
    ) -> Result<(), KinesisError> {
        let call = async |delivery: &Delivery| {
            wait.pass().await?;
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
        let call_and_drop = |delivery: Delivery| ack_on_drop(async move { call(&delivery).await }).map(|_| Ok(()));
        match self {
            Self::ByHand => deliveries.try_for_each_concurrent(CALLS, call_and_settle).await,
            Self::ByDrop => deliveries.try_for_each_concurrent(CALLS, call_and_drop).await,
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
