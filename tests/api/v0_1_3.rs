//! The public signatures that release 0.1.3 added. **Never edit this file.**

use crate::signatures::exactly;

#[rustfmt::skip]
mod library {
    use bytes::Bytes;
    use futures::{Stream, stream::FusedStream};
    use kinesis_stream::{AckSet, Checkpoint, CloseReport, DecodeEach, Delivery, DeliveryStreamExt, Held, KinesisError,
        Renewal, Resequence, ShardId, Subscription, SubscriptionStats};
    use std::{fmt::Debug, fmt::Display, sync::Arc, time::SystemTime};
    use super::exactly;

    calls! { AckSet => remove_superseded(a: &mut AckSet) -> (); }

    implements! { DecodeEach<Subscription, fn()> => Send + Sync + Unpin }
    implements! { @[S: Send, F: Send] DecodeEach<S, F> => Send }
    implements! { @[S: Unpin, F] DecodeEach<S, F> => Unpin }
    implements! { @[S: Stream<Item = Result<Delivery<T>, E>>, T, E, F: FnMut(&T) -> Result<U, X>, U, X: Display]
        DecodeEach<S, F> => Stream<Item = Result<Delivery<U>, E>>
    }
    implements! { @[S: Debug, F] DecodeEach<S, F> => Debug }

    calls! { @[S: Stream<Item = Result<Delivery<T>, E>>, T, E] S =>
        decode_each[U, X: Display, F: FnMut(&T) -> Result<U, X>](a: S, b: F) -> DecodeEach<S, F>;
        resequence(a: S) -> Resequence<S, T>;
    }

    patterns! { KinesisError =>
        KinesisError::Sink { stream, shard, failures, reason, .. } => (stream: Arc<str>, shard: ShardId, failures: u32,
            reason: Arc<str>),
        KinesisError::Incomplete { report, .. } => (report: Arc<CloseReport>), _,
    }

    calls! { Renewal => moving_to(a: &Held, b: Checkpoint) -> Renewal; }

    implements! { Resequence<Subscription, Bytes> => Send + Sync + Unpin }
    implements! { @[S: Send, T: Send] Resequence<S, T> => Send }
    implements! { @[S: Unpin, T] Resequence<S, T> => Unpin }
    implements! { @[S: Stream<Item = Result<Delivery<T>, E>>, T, E] Resequence<S, T> =>
        FusedStream<Item = Result<Delivery<T>, E>>
    }
    implements! { @[S: Debug, T] Resequence<S, T> => Debug }

    fields! { SubscriptionStats => acked_until: Option<SystemTime>, archive_bytes: usize, max_archive_bytes: usize, }
}

#[rustfmt::skip]
mod postgres {
    use futures::Stream;
    use kinesis_stream::{Delivery, KinesisError, KinesisStream, PostgresConfig, PostgresLeaseStore, PostgresSink};
    use std::{error::Error, fmt::Debug, time::Duration};
    use tokio_postgres::{Socket, Transaction, tls::MakeTlsConnect, tls::TlsConnect};

    type Cause = Box<dyn Error + Send + Sync>;

    calls! { PostgresLeaseStore =>
        password[F: Fn() -> Fut + Send + Sync + 'static, Fut: Future<Output = Result<P, E>> + Send + 'static,
            P: AsRef<[u8]>, E: Into<Cause>](a: PostgresLeaseStore, b: F) -> PostgresLeaseStore;
    }

    implements! { PostgresSink => Send + Sync + Unpin + Clone + Debug }
    calls! { PostgresSink =>
        new(a: &str, b: &str) -> Result<PostgresSink, KinesisError>;
        from_config(a: PostgresConfig, b: &str) -> Result<PostgresSink, KinesisError>;
        tls[T: MakeTlsConnect<Socket> + Clone + Send + Sync + 'static](a: PostgresSink, b: T) -> PostgresSink
            where [T::Stream: Send + Sync, T::TlsConnect: Send + Sync,
            <T::TlsConnect as TlsConnect<Socket>>::Future: Send];
        password[F: Fn() -> Fut + Send + Sync + 'static, Fut: Future<Output = Result<P, E>> + Send + 'static,
            P: AsRef<[u8]>, E: Into<Cause>](a: PostgresSink, b: F) -> PostgresSink;
        max_connections(a: PostgresSink, b: usize) -> Result<PostgresSink, KinesisError>;
        batch_size(a: PostgresSink, b: usize) -> Result<PostgresSink, KinesisError>;
        timeout(a: PostgresSink, b: Duration) -> Result<PostgresSink, KinesisError>;
        resume(a: &PostgresSink, b: impl Into<KinesisStream>) -> KinesisStream;
        // No bound can say that the future of `c` is `Send`, so `pipelines::rows` spawns one.
        write[T: Send + Sync, E: From<KinesisError> + Send, X: Into<Cause>](a: &PostgresSink,
            b: impl Stream<Item = Result<Delivery<T>, E>> + Send,
            c: impl AsyncFnOnce(&Transaction<'_>, &[Delivery<T>]) -> Result<(), X> + Clone + Send)
            -> impl Future<Output = Result<(), E>>;
    }

    same! { kinesis_stream::tokio_postgres::Client => tokio_postgres::Client }
}

#[rustfmt::skip]
mod archive {
    use kinesis_stream::{ConnectedKinesisBroker, Delivery, KinesisError};
    use kinesis_stream::archive::{Archive, EncodeError, Encoder, Files, Parquet};
    use object_store::ObjectStore;
    use serde::Serialize;
    use std::{fmt::Debug, sync::Arc};

    calls! { Archive => hive_names(a: Archive) -> Archive; }

    calls! { ConnectedKinesisBroker =>
        s3_store(a: &ConnectedKinesisBroker, b: &str) -> Result<Arc<dyn ObjectStore>, KinesisError>;
    }

    calls! { @[C] C => fields[T](a: &C) -> Vec<String> where [C: Encoder<T>]; }
    struct Complete;
    impl<T> Encoder<T> for Complete {
        fn extension(&self) -> &'static str { "txt" }
        fn fields(&self) -> Vec<String> { Vec::new() }
        fn add(&mut self, _: &Delivery<T>) -> Result<usize, EncodeError> { Ok(0) }
        fn finish(self) -> Result<Vec<u8>, EncodeError> { Ok(Vec::new()) }
    }

    calls! { @[T, C: Encoder<T>] Files<T, C> =>
        max_files(a: Files<T, C>, b: usize) -> Files<T, C>;
        max_total_bytes(a: Files<T, C>, b: usize) -> Files<T, C>;
        hourly(a: Files<T, C>, b: impl Into<String>, c: impl Into<String>) -> Files<T, C>;
        daily(a: Files<T, C>, b: impl Into<String>) -> Files<T, C>;
        no_time_folders(a: Files<T, C>) -> Files<T, C>;
    }

    implements! { Parquet => Send + Sync + Unpin + Clone + Debug }
    implements! { @[T: Serialize] Parquet => Encoder<T> }
    calls! { Parquet =>
        new(a: &str) -> Result<Parquet, KinesisError>;
        ignore_unknown_fields(a: Parquet) -> Parquet;
    }
}

#[rustfmt::skip]
mod payloads {
    use kinesis_stream::payload::{self, PayloadError, PlainChange, TableChange};
    use serde::{Serialize, de::DeserializeOwned};
    use serde_dynamo::Item;
    use std::{fmt::Debug, ops::Deref};

    implements! { PlainChange =>
        Send + Sync + Unpin + Clone + Debug + PartialEq + Eq + Serialize + Deref<Target = TableChange<Item>>
    }

    calls! { TableChange<Item> =>
        typed[T: DeserializeOwned](a: TableChange<Item>) -> Result<TableChange<T>, PayloadError>;
        plain(a: TableChange<Item>) -> PlainChange;
    }

    functions! { payload => table_change(a: &(impl AsRef<[u8]> + ?Sized)) -> Result<TableChange<Item>, PayloadError>; }
}

/// Whole pipelines can be spawned. The compiler can fail to prove that for closures, although each type is `Send`.
#[rustfmt::skip]
mod pipelines {
    use kinesis_stream::{PostgresSink, payload, prelude::*};
    use kinesis_stream::archive::{Archive, Files, Parquet};
    use tokio::task::{JoinHandle, yield_now};

    type Task = JoinHandle<Result<(), KinesisError>>;

    fn resequenced(records: Subscription) -> Task {
        tokio::spawn(async move {
            let numbers = records.tolerant().decode_each(payload::json::<u64>);
            let numbers = numbers.map_ok(async |n| { yield_now().await; Ok(n) }).try_buffer_unordered(8);
            numbers.resequence().try_for_each(async |n| Ok(n.ack())).await
        })
    }

    fn rows(broker: ConnectedKinesisBroker, sink: PostgresSink) -> Task {
        tokio::spawn(async move {
            let numbers = broker.subscribe(sink.resume("numbers")).await?.tolerant().decode_each(payload::json::<i64>);
            sink.write(numbers, async |transaction, rows| {
                let numbers: Vec<i64> = rows.iter().map(|row| *row.payload()).collect();
                transaction.execute("INSERT INTO numbers SELECT unnest($1::bigint[])", &[&numbers]).await.map(drop)
            }).await
        })
    }

    fn archived(broker: ConnectedKinesisBroker, empty: Parquet) -> Task {
        tokio::spawn(async move {
            let archive = Archive::new(broker.s3_store("bucket")?, "changes").hive_names();
            let records = broker.subscribe(archive.resume("changes")).await?.tolerant();
            let changes = records.decode_each(|bytes| payload::table_change(bytes).map(|change| change.plain()));
            archive.write(changes, Files::new(move || empty.clone()).daily("day")).await
        })
    }
}
