//! The public signatures that release 0.1.7 added. **Never edit this file.**

use crate::signatures::exactly;

#[rustfmt::skip]
mod library {
    use std::{error::Error, fmt::{Debug, Display}, future::Future, time::Duration};
    use futures::Stream;
    use kinesis_stream::{
        BatchFailures, DecodeEach, Delivery, Handle, HandlerError, MapRetrying, ParallelDecodeEach, ParallelSplitEach,
        ShardStats, SplitEach, SubscriptionStats,
    };
    use super::exactly;

    calls! { HandlerError =>
        overloaded[R: Into<Box<dyn Error + Send + Sync>>](a: R) -> HandlerError;
        retry_after(a: HandlerError, b: Duration) -> HandlerError;
        is_overloaded(a: &HandlerError) -> bool;
    }

    calls! { BatchFailures => overloaded[R: Display](a: &mut BatchFailures, b: usize, c: R) -> (); }

    calls! { @[S, T, F, Fut: Future<Output: Send> + Send + 'static] Handle<S, T, F, Fut> =>
        parallel(a: Handle<S, T, F, Fut>) -> Handle<S, T, F, Fut>;
    }

    calls! { @[S, T, F, Fut: Future<Output: Send> + Send + 'static] MapRetrying<S, T, F, Fut> =>
        parallel(a: MapRetrying<S, T, F, Fut>) -> MapRetrying<S, T, F, Fut>;
    }

    calls! { @[S, F] DecodeEach<S, F> =>
        parallel[T: Send + 'static, U: Send + 'static, E, X: Display](a: DecodeEach<S, F>)
            -> ParallelDecodeEach<S, T, U, E, F>
            where [S: Stream<Item = Result<Delivery<T>, E>>, F: FnMut(&T) -> Result<U, X> + Clone + Send + 'static];
    }

    calls! { @[S, F, U: Send + 'static] SplitEach<S, F, U> =>
        parallel[T: Send + 'static, E, I: IntoIterator<Item = U>, X: Display](a: SplitEach<S, F, U>)
            -> ParallelSplitEach<S, T, U, E, F>
            where [S: Stream<Item = Result<Delivery<T>, E>>, F: FnMut(&T) -> Result<I, X> + Clone + Send + 'static];
    }

    fn streams<S: Stream<Item = Result<Delivery<T>, E>> + Debug, T, U, E, F>(
        a: ParallelDecodeEach<S, T, U, E, F>,
        b: ParallelSplitEach<S, T, U, E, F>,
    ) -> (impl Stream<Item = Result<Delivery<U>, E>> + Debug, impl Stream<Item = Result<Delivery<U>, E>> + Debug) {
        (a, b)
    }

    const _: fn(&SubscriptionStats) = |stats| exactly::<Duration>(&stats.busy_time);
    const _: fn(&SubscriptionStats) = |stats| exactly::<Duration>(&stats.saturated_time);
    const _: fn(&ShardStats) = |stats| exactly::<u64>(&stats.overloaded);
}

#[rustfmt::skip]
mod pipelines {
    use kinesis_stream::{Bytes, prelude::*};
    use tokio::task::JoinHandle;

    fn parallel(records: Subscription) -> JoinHandle<Result<(), KinesisError>> {
        tokio::spawn(async move {
            records
                .decode_each(|data: &Bytes| String::from_utf8(data.to_vec())).parallel()
                .handle(8, async |record| {
                    if record.payload().is_empty() { Err(HandlerError::overloaded("busy")) } else { Ok(()) }
                }).parallel().await
        })
    }
}
