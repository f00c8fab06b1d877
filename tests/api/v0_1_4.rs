//! The public signatures that release 0.1.4 added. **Never edit this file.**

use crate::signatures::{Sent, exactly};

#[rustfmt::skip]
mod library {
    use kinesis_stream::{ConnectedKinesisBroker, KinesisError, KinesisStream, PostgresLeaseStore, Stall, Subscription};
    use kinesis_stream::archive::{EncodeError, Encoder};
    use object_store::{ObjectStore, aws::AmazonS3Builder};
    use std::sync::Arc;
    use super::exactly;

    calls! { KinesisStream =>
        adopt_checkpoints(a: KinesisStream) -> KinesisStream;
        stop_after_rejections(a: KinesisStream, b: u32) -> KinesisStream;
    }

    calls! { Subscription => close_on_signals(a: Subscription) -> Result<Subscription, KinesisError>; }

    patterns! { Stall => Stall::Unsettled { cause, .. } => (cause: Option<String>), _, }

    calls! { PostgresLeaseStore => always_verify(a: PostgresLeaseStore) -> PostgresLeaseStore; }

    calls! { ConnectedKinesisBroker =>
        s3_store_with(a: &ConnectedKinesisBroker, b: &str, c: impl FnOnce(AmazonS3Builder) -> AmazonS3Builder)
            -> Result<Arc<dyn ObjectStore>, KinesisError>;
    }

    calls! { @[C] C => first_value[T](a: &C, b: &str) -> Option<String> where [C: Encoder<T>]; }
    struct Complete;
    impl<T> Encoder<T> for Complete {
        fn extension(&self) -> &'static str { "txt" }
        fn first_value(&self, _: &str) -> Option<String> { None }
        fn add(&mut self, _: &kinesis_stream::Delivery<T>) -> Result<usize, EncodeError> { Ok(0) }
        fn finish(self) -> Result<Vec<u8>, EncodeError> { Ok(Vec::new()) }
    }
}

/// The bounds of these adapters have traits that no program can name, so functions use them as a program does.
#[rustfmt::skip]
mod handlers {
    use futures::Stream;
    use kinesis_stream::{Delivery, DeliveryStreamExt, Handle, HandlerError, KinesisError, MapRetrying, Subscription,
        payload};
    use std::{error::Error, fmt::Debug, fmt::Display, time::Duration};
    use super::exactly;

    type Cause = Box<dyn Error + Send + Sync>;

    implements! { HandlerError => Send + Sync + Unpin + Debug + Display + Error }
    calls! { HandlerError =>
        reject(a: impl Into<Cause>) -> HandlerError;
        unavailable(a: impl Into<Cause>) -> HandlerError;
    }

    implements! { @[S: Debug, T, F, Fut] Handle<S, T, F, Fut> => Debug }
    calls! { @[S, T, F, Fut] Handle<S, T, F, Fut> =>
        in_key_order(a: Handle<S, T, F, Fut>) -> Handle<S, T, F, Fut>;
        timeout(a: Handle<S, T, F, Fut>, b: Duration) -> Handle<S, T, F, Fut>;
    }

    implements! { @[S: Debug, T, F, Fut] MapRetrying<S, T, F, Fut> => Debug }
    calls! { @[S, T, F, Fut] MapRetrying<S, T, F, Fut> =>
        timeout(a: MapRetrying<S, T, F, Fut>, b: Duration) -> MapRetrying<S, T, F, Fut>;
    }

    /// Both adapters take a function with this error.
    macro_rules! errors {
        ($($(@[$($generic:tt)*])? $error:ty,)*) => {$(
            const _: () = {
                fn handle<S, T, E, F, $($($generic)*)?>(a: S, b: usize, c: F)
                    -> impl Future<Output = Result<(), KinesisError>>
                where S: Stream<Item = Result<Delivery<T>, E>>, E: Into<KinesisError>,
                    F: AsyncFn(&Delivery<T>) -> Result<(), $error> + Clone
                {
                    let handle: Handle<S, T, F, _> = a.handle(b, c);
                    handle
                }

                fn map_retrying<S, T, E, U, F, $($($generic)*)?>(a: S, b: usize, c: F)
                    -> impl Stream<Item = Result<Delivery<U>, E>>
                where S: Stream<Item = Result<Delivery<T>, E>>, F: AsyncFn(&Delivery<T>) -> Result<U, $error> + Clone
                {
                    let mapped: MapRetrying<S, T, F, _> = a.map_retrying(b, c);
                    mapped
                }
            };
        )*};
    }
    errors! { @[X: Into<Cause>] X, Box<dyn Error>, Cause, HandlerError, anyhow::Error, String, &'static str, }

    /// These streams can close their subscription, and keep their type.
    macro_rules! closable {
        ($($records:ident => $stream:expr,)*) => {$(
            const _: () = {
                fn check($records: Subscription, signal: impl Future<Output = ()> + Send + 'static) {
                    let mut stream = $stream;
                    stream = DeliveryStreamExt::close_on(stream, signal);
                    match DeliveryStreamExt::close_on_signals(stream) {
                        Ok(listening) => stream = listening,
                        Err(error) => exactly::<KinesisError>(&error),
                    }
                }
            };
        )*};
    }
    closable! {
        records => records,
        records => records.tolerant(),
        records => records.decode_each(payload::json::<u64>),
        records => records.split_each(payload::json_lines::<u64>),
        records => records.filter_acking(|_| true),
        records => records.tolerant().decode_each(payload::json::<u64>).map_retrying(1, async |_| Ok::<_, String>(())),
    }
}

#[rustfmt::skip]
mod database {
    use futures::Stream;
    use kinesis_stream::{DatabaseFault, DatabaseSink, Delivery, KinesisError, KinesisStream, SinkDatabase, SinkKey,
        contract};
    use std::{error::Error, fmt::Debug, io, time::Duration};
    use super::Sent;

    implements! { SinkKey => Send + Sync + Unpin + Clone + Debug }
    calls! { SinkKey => consumer(a: &SinkKey) -> &str; stream(a: &SinkKey) -> &str; shard(a: &SinkKey) -> &str; }

    implements! { DatabaseFault => Send + Sync + Unpin + Copy + Debug + Eq }
    const _: [DatabaseFault; 5] = [DatabaseFault::BAD_ROW, DatabaseFault::CONFLICT, DatabaseFault::OUTAGE,
        DatabaseFault::SETUP, DatabaseFault::UNKNOWN];
    const _: fn(DatabaseFault) -> bool = |fault| matches!(fault, DatabaseFault::BAD_ROW);
    calls! { DatabaseFault => of_postgres(a: &str, b: Option<&str>) -> DatabaseFault; }

    implements! { @[D: SinkDatabase] D => Send + Sync + 'static }
    implements! { @[D: SinkDatabase] D::Transaction => Send }
    implements! { @[D: SinkDatabase] D::Error => Into<Box<dyn Error + Send + Sync>> + Send }
    calls! { @[D: SinkDatabase] D =>
        create(a: &D, b: &SinkKey) -> impl Sent<Result<(), D::Error>>;
        begin(a: &D, b: Duration) -> impl Sent<Result<D::Transaction, D::Error>>;
        lock(a: &D, b: &mut D::Transaction, c: &SinkKey) -> impl Sent<Result<Option<String>, D::Error>>;
        store(a: &D, b: &mut D::Transaction, c: &SinkKey, d: &str) -> impl Sent<Result<(), D::Error>>;
        commit(a: &D, b: D::Transaction) -> impl Sent<Result<(), D::Error>>;
        rollback(a: &D, b: D::Transaction) -> impl Sent<Result<(), D::Error>>;
        fault(a: &D, b: &D::Error) -> DatabaseFault;
    }

    /// An implementation with the required methods, whose types have no more than the required bounds.
    macro_rules! database {
        ($name:ident $($provided:tt)*) => {
            pub(crate) struct $name<T, X>(fn() -> (T, X));
            impl<T, X> SinkDatabase for $name<T, X>
            where T: Send + 'static, X: Into<Box<dyn Error + Send + Sync>> + Send + 'static {
                type Transaction = T;
                type Error = X;
                async fn create(&self, _: &SinkKey) -> Result<(), X> { Ok(()) }
                async fn begin(&self, _: Duration) -> Result<T, X> { Ok(self.0().0) }
                async fn lock(&self, _: &mut T, _: &SinkKey) -> Result<Option<String>, X> { Ok(None) }
                async fn store(&self, _: &mut T, _: &SinkKey, _: &str) -> Result<(), X> { Ok(()) }
                async fn commit(&self, _: T) -> Result<(), X> { Ok(()) }
                fn fault(&self, _: &X) -> DatabaseFault { DatabaseFault::UNKNOWN }
                $($provided)*
            }
        };
    }
    database! { Minimal }
    database! { Complete async fn rollback(&self, _: T) -> Result<(), X> { Ok(()) } }

    implements! { @[D: SinkDatabase] DatabaseSink<D> => Send + Sync + Unpin }
    implements! { @[D] DatabaseSink<D> => Clone + Debug }
    calls! { @[D: SinkDatabase] DatabaseSink<D> =>
        new(a: D) -> DatabaseSink<D>;
        max_connections(a: DatabaseSink<D>, b: usize) -> Result<DatabaseSink<D>, KinesisError>;
        batch_size(a: DatabaseSink<D>, b: usize) -> Result<DatabaseSink<D>, KinesisError>;
        timeout(a: DatabaseSink<D>, b: Duration) -> Result<DatabaseSink<D>, KinesisError>;
        resume(a: &DatabaseSink<D>, b: impl Into<KinesisStream>) -> KinesisStream;
        // No bound can say that the future of `c` is `Send`, so `pipelines::rows` spawns one.
        write[T: Send + Sync, E: From<KinesisError> + Send](a: &DatabaseSink<D>,
            b: impl Stream<Item = Result<Delivery<T>, E>> + Send,
            c: impl AsyncFnOnce(&mut D::Transaction, &[Delivery<T>]) -> Result<(), D::Error> + Clone + Send)
            -> impl Future<Output = Result<(), E>>;
    }

    fn run_database<D: SinkDatabase>(a: D, b: D) -> impl Future<Output = ()> { contract::run_database::<D>(a, b) }
}

/// Whole pipelines can be spawned. The compiler can fail to prove that for closures, although each type is `Send`.
#[rustfmt::skip]
mod pipelines {
    use kinesis_stream::{DatabaseSink, HandlerError, payload, prelude::*};
    use std::{io, sync::Arc, time::Duration};
    use tokio::task::{JoinHandle, yield_now};
    use super::database::Minimal;

    type Task = JoinHandle<Result<(), KinesisError>>;

    fn handled(records: Subscription, least: Arc<u64>) -> Task {
        tokio::spawn(async move {
            let numbers = records.tolerant().decode_each(payload::json::<u64>).close_on_signals()?;
            let doubled = numbers.map_retrying(8, async |n| { yield_now().await; anyhow::Ok(2 * n.payload()) });
            let handle = doubled.timeout(Duration::from_secs(1)).handle(8, async move |n| {
                yield_now().await;
                if *n.payload() < *least { Err(HandlerError::reject("too small")) } else { Ok(()) }
            });
            handle.in_key_order().timeout(Duration::from_secs(1)).await
        })
    }

    fn rows(broker: ConnectedKinesisBroker, sink: DatabaseSink<Minimal<Vec<i64>, io::Error>>) -> Task {
        tokio::spawn(async move {
            let numbers = broker.subscribe(sink.resume("numbers")).await?.tolerant().decode_each(payload::json::<i64>);
            sink.write(numbers, async |transaction, rows| {
                yield_now().await;
                Ok(transaction.extend(rows.iter().map(|row| *row.payload())))
            }).await
        })
    }
}
