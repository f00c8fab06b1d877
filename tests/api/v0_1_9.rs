//! The public signatures that release 0.1.9 added. **Never edit this file.**

use crate::signatures::{Sent, exactly};

#[rustfmt::skip]
mod library {
    use kinesis_stream::{CloudWatchMetrics, KinesisBroker, LeaseStore, contract};
    use std::{fmt::Debug, io, sync::Arc};
    use super::Sent;

    implements! { CloudWatchMetrics => Send + Sync + Unpin + Clone + Debug }
    calls! { CloudWatchMetrics =>
        new(a: impl Into<Arc<str>>) -> CloudWatchMetrics;
        writer(a: CloudWatchMetrics, b: impl io::Write + Send + 'static) -> CloudWatchMetrics;
    }

    calls! { KinesisBroker => cloudwatch_metrics(a: KinesisBroker, b: CloudWatchMetrics) -> KinesisBroker; }

    functions! { contract => run_long_mark(a: Arc<dyn LeaseStore>) -> impl Sent<()>; }
}

#[rustfmt::skip]
mod glue {
    use kinesis_stream::{Bytes, GlueSchemas, HandlerError, KinesisError};
    use kinesis_stream::payload::{self, GlueRecord, PayloadError, SchemaVersionId};
    use std::{error::Error, fmt::{Debug, Display}, hash::Hash, str::FromStr, sync::Arc};
    use super::{Sent, exactly};

    functions! { payload => glue(a: &Bytes) -> Result<GlueRecord, PayloadError>; }

    implements! { SchemaVersionId =>
        Send + Sync + Unpin + Copy + Debug + Display + Ord + Hash + FromStr<Err = KinesisError> }

    implements! { GlueRecord => Send + Sync + Unpin + Clone + Debug + Eq }
    fields! { GlueRecord => schema_version_id: SchemaVersionId, body: Bytes, }
    calls! { GlueRecord =>
        new(a: SchemaVersionId, b: impl Into<Bytes>) -> GlueRecord;
        split_message_index(a: &GlueRecord) -> Result<(u32, Bytes), PayloadError>;
        with_message_index(a: GlueRecord, b: u32) -> GlueRecord;
        encode(a: &GlueRecord) -> Bytes;
        encode_compressed(a: &GlueRecord) -> Bytes;
    }

    implements! { @[T] GlueSchemas<T> => Unpin + Clone + Debug }
    implements! { @[T: Send + Sync] GlueSchemas<T> => Send + Sync }
    calls! { @[T: Send + Sync + 'static] GlueSchemas<T> =>
        get(a: &GlueSchemas<T>, b: SchemaVersionId) -> impl Sent<Result<Arc<T>, HandlerError>>;
    }

    fn new<T: Send + Sync + 'static, F, Fut, E>(a: F)
    where
        F: Fn(SchemaVersionId) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Option<T>, E>> + Send + 'static,
        E: Into<Box<dyn Error + Send + Sync>> + 'static,
    {
        exactly::<GlueSchemas<T>>(&GlueSchemas::<T>::new::<F, Fut, E>(a));
    }
}

#[rustfmt::skip]
mod chunks {
    use futures::{Stream, TryFuture};
    use kinesis_stream::{ChunksTimeout, ForEachChunk, TryChunksTimeout, TryForEachChunk};
    use std::fmt::Debug;

    calls! { @[S, T] ChunksTimeout<S, T> =>
        for_each_chunk[Fut, F](a: ChunksTimeout<S, T>, b: F) -> ForEachChunk<S, T, Fut, F>
            where [F: FnMut(Vec<T>) -> Fut, Fut: Future<Output = ()>];
    }

    implements! { @[S: Debug, T, Fut, F] ForEachChunk<S, T, Fut, F> => Debug }
    implements! { @[S, T, Fut, F] ForEachChunk<S, T, Fut, F>
        where [S: Stream<Item = T>, F: FnMut(Vec<T>) -> Fut, Fut: Future<Output = ()>] => Future<Output = ()> }

    calls! { @[S, T, E] TryChunksTimeout<S, T, E> =>
        try_for_each_chunk[Fut, F](a: TryChunksTimeout<S, T, E>, b: F) -> TryForEachChunk<S, T, E, Fut, F>
            where [F: FnMut(Vec<T>) -> Fut, Fut: TryFuture<Ok = (), Error = E>];
    }

    implements! { @[S: Debug, T, E, Fut, F] TryForEachChunk<S, T, E, Fut, F> => Debug }
    implements! { @[S, T, E, Fut, F] TryForEachChunk<S, T, E, Fut, F>
        where [S: Stream<Item = Result<T, E>>, F: FnMut(Vec<T>) -> Fut, Fut: TryFuture<Ok = (), Error = E>]
        => Future<Output = Result<(), E>> }
}

#[rustfmt::skip]
mod pipelines {
    use kinesis_stream::prelude::*;
    use std::time::Duration;
    use tokio::task::JoinHandle;

    fn try_for_each_chunk(records: Subscription) -> JoinHandle<Result<(), KinesisError>> {
        tokio::spawn(async move {
            records
                .try_chunks_timeout(500, Duration::from_millis(50))
                .try_for_each_chunk(async |chunk| Ok(Batch::from_iter(chunk).ack())).await
        })
    }

    fn for_each_chunk(records: Subscription) -> JoinHandle<()> {
        tokio::spawn(async move {
            records
                .chunks_timeout(500, Duration::from_millis(50))
                .for_each_chunk(async |chunk| chunk.into_iter().flatten().for_each(Delivery::ack)).await
        })
    }
}
