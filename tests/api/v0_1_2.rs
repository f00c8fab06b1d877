//! The public signatures that release 0.1.2 added. **Never edit this file.**

use crate::signatures::{Sent, exactly};

#[rustfmt::skip]
mod library {
    use bytes::Bytes;
    use futures::Stream;
    use kinesis_stream::{AckSet, Acker, Batch, BatchFailures, Batches, BufferBy, Checkpoint, CloseReport, Commit,
        DeadLetter, Delivery, DeliveryStreamExt, ExtendedSequenceNumber, FilterAcking, FoldByShard, Folded, Health,
        HealthLimits, Held, KinesisError, KinesisPosition, KinesisStream, Lease, LeaseKey, LeaseStore, LeaseToken,
        Leases, Outgoing, Pauser, PostgresConfig, PostgresLeaseStore, PublishTo, QuietMark, Renewal, Seen,
        SequenceNumber, ShardId, ShardStats, SinkFailure, SinkPosition, SplitEach, Stall, StoreError, StoreFuture,
        StreamShard, Subscription, SubscriptionStats, Take, Tolerant, TryMapError, Write};
    use serde::Serialize;
    use std::{borrow::Cow, error::Error, fmt::Debug, fmt::Display, hash::Hash, rc::Rc, sync::Arc, time::Duration,
        time::SystemTime};
    use tokio_postgres::{Socket, tls::MakeTlsConnect, tls::TlsConnect};
    use super::{Sent, exactly};

    implements! { AckSet => Send + Sync + Unpin + Default + Debug }
    implements! { @[D: Into<Acker>] AckSet => Extend<D> + FromIterator<D> }
    calls! { AckSet =>
        new() -> AckSet;
        insert(a: &mut AckSet, b: impl Into<Acker>) -> ();
        merge(a: &mut AckSet, b: AckSet) -> ();
        len(a: &AckSet) -> usize;
        is_empty(a: &AckSet) -> bool;
        leases(a: &AckSet) -> impl Iterator<Item = LeaseToken> + Send + Sync;
        is_leaving(a: &AckSet) -> bool;
        is_superseded(a: &AckSet) -> bool;
        sink_positions(a: &AckSet) -> Vec<SinkPosition>;
        ack(a: AckSet) -> ();
        commit(a: AckSet) -> impl Sent<Result<Commit, KinesisError>>;
        nack(a: AckSet) -> ();
        nack_because(a: AckSet, b: impl Display) -> ();
    }

    calls! { Acker =>
        split(a: Acker, b: usize) -> Vec<Acker>;
        skip(a: Acker) -> ();
        unavailable(a: Acker, b: impl Display) -> ();
    }

    calls! { @[T] Batch<T> => unavailable(a: Batch<T>, b: impl Display) -> (); }

    calls! { BatchFailures => unavailable(a: impl Display) -> BatchFailures; }

    calls! { @[S, T, E] Batches<S, T, E> =>
        max_weight(a: Batches<S, T, E>, b: usize, c: impl Fn(&Delivery<T>) -> usize + Send + Sync + 'static) ->
            Batches<S, T, E>;
        group_by[K: Hash](a: Batches<S, T, E>, b: usize, c: impl Fn(&Delivery<T>) -> K + Send + Sync + 'static) ->
            Batches<S, T, E>;
    }

    fields! { CloseReport => unfinished: Vec<ShardId>, reached_stop: bool, }
    calls! { CloseReport => is_complete(a: &CloseReport) -> bool; }

    calls! { @[T] Delivery<T> =>
        skip(a: Delivery<T>) -> ();
        unavailable(a: Delivery<T>, b: impl Display) -> ();
        split[I: IntoIterator](a: Delivery<T>, b: impl FnOnce(T) -> I) -> Vec<Delivery<I::Item>>;
        try_split[I: IntoIterator, E](a: Delivery<T>, b: impl FnOnce(&T) -> Result<I, E>) ->
            Result<Vec<Delivery<I::Item>>, TryMapError<T, E>>;
    }

    calls! { @[S: Stream<Item = Result<Delivery<T>, E>>, T, E] S =>
        buffer_by[K: Hash, R, F: FnMut(Delivery<T>) -> Fut, Fut: Future<Output = Result<R, E>>](a: S, b: usize,
            c: impl Fn(&Delivery<T>) -> K + Send + Sync + 'static, d: F) -> BufferBy<S, T, F, Fut>;
        split_each[I: IntoIterator, X: Display, F: FnMut(&T) -> Result<I, X>](a: S, b: F) -> SplitEach<S, F, I::Item>;
        filter_acking[F: FnMut(&Delivery<T>) -> bool](a: S, b: F) -> FilterAcking<S, F>;
        fold_by_shard[A, X: Display, I: FnMut(&Delivery<T>) -> A, F: FnMut(&mut A, &Delivery<T>) -> Result<usize, X>](
            a: S, b: I, c: F) -> FoldByShard<S, A, I, F>;
    }

    implements! { @['a] ExtendedSequenceNumber => From<&'a str> + From<String> }

    implements! { FilterAcking<Subscription, fn()> => Send + Sync + Unpin }
    implements! { @[S: Stream<Item = Result<Delivery<T>, E>>, T, E, F: FnMut(&Delivery<T>) -> bool]
        FilterAcking<S, F> => Stream<Item = Result<Delivery<T>, E>>
    }
    implements! { @[S: Debug, F] FilterAcking<S, F> => Debug }

    implements! { FoldByShard<Subscription, Bytes, fn(), fn()> => Send + Sync + Unpin }
    // It holds no payload, and its value need not be `Sync` or `Unpin`.
    implements! { @[S: Send, A: Send, I: Send, F: Send] FoldByShard<S, A, I, F> => Send }
    implements! { @[S: Unpin, A, I, F] FoldByShard<S, A, I, F> => Unpin }
    implements! { @[S: Stream<Item = Result<Delivery<T>, E>>, T, E, A, I: FnMut(&Delivery<T>) -> A,
        F: FnMut(&mut A, &Delivery<T>) -> Result<usize, X>, X: Display] FoldByShard<S, A, I, F> =>
        Stream<Item = Result<Folded<A>, E>>
    }
    implements! { @[S: Debug, A, I, F] FoldByShard<S, A, I, F> => Debug }
    calls! { @[S, A, I, F] FoldByShard<S, A, I, F> =>
        max_weight(a: FoldByShard<S, A, I, F>, b: usize) -> FoldByShard<S, A, I, F>;
        max_wait(a: FoldByShard<S, A, I, F>, b: Duration) -> FoldByShard<S, A, I, F>;
    }

    fields! { @[A] Folded<A> => value: A, acks: AckSet, position: SinkPosition, }
    implements! { Folded<Bytes> => Send + Sync + Unpin }
    implements! { @[A: Debug] Folded<A> => Debug }
    fn fields_move_out<A>(Folded { value, acks, position, .. }: Folded<A>) {}

    patterns! { Health => Health::Paused { shards, .. } => (shards: usize), _, }

    calls! { HealthLimits =>
        work_lag(a: HealthLimits, b: Duration) -> HealthLimits;
        sink(a: HealthLimits, b: Duration) -> HealthLimits;
    }
    const fn limits(a: HealthLimits) -> HealthLimits { a.work_lag(Duration::ZERO).sink(Duration::ZERO) }

    patterns! { Held => Held { key, owner, epoch }, }

    patterns! { KinesisError =>
        KinesisError::Reset { stream, shards, source, .. } => (stream: Arc<str>, shards: Vec<ShardId>, source:
            StoreError),
        KinesisError::DeadLetterFunction { stream, shard, sequence_number, source, .. } => (stream: Arc<str>, shard:
            ShardId, sequence_number: SequenceNumber, source: Arc<dyn Error + Send + Sync>), _,
    }

    calls! { KinesisPosition =>
        checkpoints['a](a: &KinesisPosition, b: &[StreamShard<'a>], c: i64) ->
            Result<Vec<(&'a ShardId, Checkpoint)>, KinesisError>;
    }

    calls! { KinesisStream =>
        pause_on_outage(a: KinesisStream) -> KinesisStream;
        dead_letter_with[F: Fn(DeadLetter) -> Fut + Send + Sync + 'static, Fut: Future<Output = Result<(), E>> + Send
            + 'static, E: Into<Box<dyn Error + Send + Sync>> + 'static](a: KinesisStream, b: F) -> KinesisStream;
        min_commit_interval(a: KinesisStream, b: Duration) -> KinesisStream;
        balance_by_throughput(a: KinesisStream) -> KinesisStream;
    }

    fields! { Lease => quiet: Option<QuietMark>, weight: Option<u64>, }
    calls! { Lease =>
        with_quiet(a: Lease, b: Option<QuietMark>) -> Lease;
        with_weight(a: Lease, b: Option<u64>) -> Lease;
        is_of_stream(a: &Lease, b: Option<i64>) -> bool;
        quiet_until(a: &Lease) -> Option<i64>;
    }

    patterns! { LeaseKey => LeaseKey { consumer, stream, shard }, }

    type Scan<'a> = Option<StoreFuture<'a, Vec<Result<Leases, StoreError>>>>;
    calls! { @[L: LeaseStore] L =>
        read_streams['a](a: &'a L, b: &'a str, c: &'a [Arc<str>]) -> Scan<'a>;
        read_stale['a](a: &'a L, b: &'a str, c: &'a [Arc<str>]) -> Scan<'a>;
        renew_with['a](a: &'a L, b: &'a Held, c: &'a Renewal) -> StoreFuture<'a, Write>;
        keeps_weights(a: &L) -> bool;
    }
    #[derive(Debug)]
    struct Complete;
    impl LeaseStore for Complete {
        fn leases<'a>(&'a self, _: &'a str, _: &'a str) -> StoreFuture<'a, Vec<Lease>> { todo!() }
        fn read_leases<'a>(&'a self, _: &'a str, _: &'a str) -> StoreFuture<'a, Leases> { todo!() }
        fn read_streams<'a>(&'a self, _: &'a str, _: &'a [Arc<str>]) -> Scan<'a> { todo!() }
        fn read_stale<'a>(&'a self, _: &'a str, _: &'a [Arc<str>]) -> Scan<'a> { todo!() }
        fn take<'a>(&'a self, _: &'a Take) -> StoreFuture<'a, Write<Lease>> { todo!() }
        fn renew<'a>(&'a self, _: &'a Held) -> StoreFuture<'a, Write> { todo!() }
        fn renew_with<'a>(&'a self, _: &'a Held, _: &'a Renewal) -> StoreFuture<'a, Write> { todo!() }
        fn keeps_weights(&self) -> bool { todo!() }
        fn checkpoint<'a>(&'a self, _: &'a Held, _: &'a Checkpoint) -> StoreFuture<'a, Write> { todo!() }
        fn release<'a>(&'a self, _: &'a Held) -> StoreFuture<'a, Write> { todo!() }
        fn ask<'a>(&'a self, _: &'a LeaseKey, _: Seen, _: &'a str) -> StoreFuture<'a, Write> { todo!() }
        fn withdraw_ask<'a>(&'a self, _: &'a LeaseKey, _: Seen) -> StoreFuture<'a, Write> { todo!() }
        fn delete<'a>(&'a self, _: &'a LeaseKey, _: Seen) -> StoreFuture<'a, Write> { todo!() }
    }

    calls! { LeaseToken => is_leaving(a: &LeaseToken) -> bool; leaving(a: &LeaseToken) -> impl Sent<()>; }

    calls! { Outgoing => sequence_number_for_ordering(a: Outgoing, b: impl Into<SequenceNumber>) -> Outgoing; }

    implements! { Pauser => Send + Sync + Unpin + Clone + Debug }
    calls! { Pauser =>
        pause(a: &Pauser) -> ();
        resume(a: &Pauser) -> ();
        pause_shard(a: &Pauser, b: impl Into<ShardId>) -> ();
        resume_shard(a: &Pauser, b: impl Into<ShardId>) -> ();
    }

    implements! { PostgresLeaseStore => Send + Sync + Unpin + Clone + Debug + LeaseStore }
    calls! { PostgresLeaseStore =>
        new(a: &str, b: &str) -> Result<PostgresLeaseStore, KinesisError>;
        from_config(a: PostgresConfig, b: &str) -> Result<PostgresLeaseStore, KinesisError>;
        create_if_missing(a: PostgresLeaseStore) -> PostgresLeaseStore;
        tls[T: MakeTlsConnect<Socket> + Clone + Send + Sync + 'static](a: PostgresLeaseStore, b: T) ->
            PostgresLeaseStore where [T::Stream: Send + Sync, T::TlsConnect: Send + Sync,
            <T::TlsConnect as TlsConnect<Socket>>::Future: Send];
        max_connections(a: PostgresLeaseStore, b: usize) -> Result<PostgresLeaseStore, KinesisError>;
        consumers(a: &PostgresLeaseStore) -> impl Sent<Result<Vec<(String, String)>, StoreError>>;
    }

    implements! { @['a] PublishTo =>
        From<&'a &'a str> + From<&'a &'a String> + From<&'a Arc<str>> + From<&'a Arc<String>> + From<&'a Box<str>>
        + From<&'a Cow<'a, str>> + From<&'a Rc<str>>
    }
    calls! { PublishTo => aggregate_across_keys(a: PublishTo) -> PublishTo; }

    implements! { @['a] QuietMark => Send + Sync + Unpin + Clone + Debug + PartialEq + Eq + Display + From<&'a str> }
    calls! { QuietMark => as_str(a: &QuietMark) -> &str; }

    fields! { Renewal => checkpoint: Option<Checkpoint>, quiet: Option<QuietMark>, weight: Option<u64>, }
    implements! { Renewal => Send + Sync + Unpin + Clone + Debug + Default + PartialEq + Eq }
    calls! { Renewal =>
        with_checkpoint(a: Renewal, b: Option<Checkpoint>) -> Renewal;
        with_quiet(a: Renewal, b: Option<QuietMark>) -> Renewal;
        with_weight(a: Renewal, b: Option<u64>) -> Renewal;
    }

    patterns! { Seen => Seen { epoch, counter }, }

    fields! { ShardStats => work_lag: Option<Duration>, delivered_until: Option<SystemTime>, paused: bool, }

    fields! { SinkFailure => reason: String, lasted: Duration, is_paused: bool, }
    implements! { SinkFailure => Send + Sync + Unpin + Clone + Debug + PartialEq + Eq + Display + Serialize }

    implements! { SplitEach<Subscription, fn(), Bytes> => Send + Sync + Unpin }
    implements! { @[S: Send, F: Send, U: Send] SplitEach<S, F, U> => Send }
    implements! { @[S: Unpin, F, U] SplitEach<S, F, U> => Unpin }
    implements! { @[S: Stream<Item = Result<Delivery<T>, E>>, T, E, F: FnMut(&T) -> Result<I, X>,
        I: IntoIterator<Item = U>, X: Display, U] SplitEach<S, F, U> =>
        Stream<Item = Result<Delivery<U>, E>>
    }
    implements! { @[S: Debug, F, U] SplitEach<S, F, U> => Debug }

    patterns! { Stall => Stall::Sink(a) => (a: SinkFailure), _, }

    implements! { @['a] StreamShard<'a> => Send + Sync + Unpin + Clone + Copy + Debug + PartialEq + Eq }
    calls! { @['a] StreamShard<'a> => new(a: &'a ShardId, b: &'a [ShardId], c: bool) -> StreamShard<'a>; }

    calls! { Subscription => pauser(a: &Subscription) -> Pauser; }

    fields! { SubscriptionStats => delivered_until: Option<SystemTime>, sink_failure: Option<SinkFailure>, }

    fields! { Take => weight: Option<u64>, }
    calls! { Take => with_weight(a: Take, b: Option<u64>) -> Take; }

    calls! { @[F] Tolerant<F> => pauser(a: &Tolerant<F>) -> Pauser; }

    mod reexports {
        use kinesis_stream::prelude::StreamTimeoutExt;
    }

    same! { PostgresConfig => tokio_postgres::Config }
}

#[rustfmt::skip]
mod archive {
    use futures::Stream;
    use kinesis_stream::{Delivery, KinesisError, KinesisStream};
    use kinesis_stream::archive::{Archive, EncodeError, Encoder, Files, JsonLines};
    use object_store::{ObjectStore, path::Path};
    use serde::Serialize;
    use std::{error::Error, fmt::Debug, sync::Arc, time::Duration, time::SystemTime};
    use super::{Sent, exactly};

    implements! { Archive => Send + Sync + Unpin + Clone + Debug }
    calls! { Archive =>
        new(a: Arc<dyn ObjectStore>, b: impl Into<Path>) -> Archive;
        resume(a: &Archive, b: impl Into<KinesisStream>) -> KinesisStream;
        write[T: Send, C: Encoder<T>, E: From<KinesisError> + Send](a: &Archive,
            b: impl Stream<Item = Result<Delivery<T>, E>> + Send, c: Files<T, C>) -> impl Sent<Result<(), E>>;
    }

    same! { EncodeError => Box<dyn Error + Send + Sync> }

    implements! { @[T, C: Encoder<T>] C => Send + 'static }
    calls! { @[C] C =>
        extension[T](a: &C) -> &'static str where [C: Encoder<T>];
        add[T](a: &mut C, b: &Delivery<T>) -> Result<usize, EncodeError> where [C: Encoder<T>];
        finish[T](a: C) -> Result<Vec<u8>, EncodeError> where [C: Encoder<T>];
    }
    struct Minimal(std::cell::Cell<u8>);
    impl<T> Encoder<T> for Minimal {
        fn extension(&self) -> &'static str { todo!() }
        fn add(&mut self, _: &Delivery<T>) -> Result<usize, EncodeError> { todo!() }
        fn finish(self) -> Result<Vec<u8>, EncodeError> { todo!() }
    }

    implements! { @[T, C] Files<T, C> => Send + Sync + Unpin + Debug }
    calls! { @[T, C: Encoder<T>] Files<T, C> =>
        new(a: impl Fn() -> C + Send + Sync + 'static) -> Files<T, C>;
        max_bytes(a: Files<T, C>, b: usize) -> Files<T, C>;
        max_wait(a: Files<T, C>, b: Duration) -> Files<T, C>;
        partition_by(a: Files<T, C>, b: impl Into<String>, c: impl Fn(&Delivery<T>) -> String + Send + Sync + 'static)
            -> Files<T, C>;
        time_by(a: Files<T, C>, b: impl Fn(&Delivery<T>) -> SystemTime + Send + Sync + 'static) -> Files<T, C>;
    }

    implements! { JsonLines => Send + Unpin + Debug }
    implements! { @[T: Serialize] JsonLines => Encoder<T> }
    calls! { JsonLines => plain() -> JsonLines; gzip() -> JsonLines; zstd() -> JsonLines; }

    mod reexports {
        use kinesis_stream::archive::object_store::{local::LocalFileSystem, memory::InMemory};
        #[cfg(feature = "object-store-aws")]
        use kinesis_stream::archive::object_store::aws::AmazonS3Builder;
    }

    same! { kinesis_stream::archive::object_store::path::Path => Path }
}

#[rustfmt::skip]
mod payloads {
    use bytes::Bytes;
    use kinesis_stream::payload::{self, ChangeKind, DECOMPRESSION_LIMIT, LogEvent, PayloadError, TableChange};
    use serde::{Serialize, de::DeserializeOwned};
    use serde_json::{Map, Value};
    use std::{error::Error, fmt::Debug, fmt::Display, hash::Hash, sync::Arc, time::SystemTime};
    use super::exactly;

    patterns! { ChangeKind => ChangeKind::Insert, ChangeKind::Modify, ChangeKind::Remove, }
    implements! { ChangeKind =>
        Send + Sync + Unpin + Clone + Copy + Debug + PartialEq + Eq + Hash + Serialize + DeserializeOwned
    }
    const _: usize = DECOMPRESSION_LIMIT;

    fields! { LogEvent =>
        owner: Arc<str>, log_group: Arc<str>, log_stream: Arc<str>, id: String, timestamp: SystemTime, message: String,
        extracted_fields: Map<String, Value>,
    }
    implements! { LogEvent => Send + Sync + Unpin + Clone + Debug + PartialEq + Eq + Serialize }

    patterns! { PayloadError =>
        PayloadError::Malformed { format, cause, .. } => (format: &'static str, cause: String),
        PayloadError::TooLarge { limit, .. } => (limit: usize), _,
    }
    implements! { PayloadError => Send + Sync + Unpin + Clone + Debug + PartialEq + Eq + Error + Display }

    fields! { @[T] TableChange<T> =>
        id: String, region: String, table: String, kind: ChangeKind, is_expiry: bool, changed_at: SystemTime,
        keys: serde_dynamo::Item, old_image: Option<T>, new_image: Option<T>,
    }
    implements! { TableChange<String> => Send + Sync + Unpin + Clone + Debug + PartialEq + Eq + Serialize }

    functions! { payload =>
        cloudwatch_logs(a: &(impl AsRef<[u8]> + ?Sized)) -> Result<Vec<LogEvent>, PayloadError>;
        decompress(a: &(impl AsRef<[u8]> + ?Sized)) -> Result<Bytes, PayloadError>;
        decompress_at_most(a: &(impl AsRef<[u8]> + ?Sized), b: usize) -> Result<Bytes, PayloadError>;
        dynamodb_change[T: DeserializeOwned](a: &(impl AsRef<[u8]> + ?Sized)) -> Result<TableChange<T>, PayloadError>;
        json[T: DeserializeOwned](a: &(impl AsRef<[u8]> + ?Sized)) -> Result<T, PayloadError>;
        json_lines[T: DeserializeOwned](a: &(impl AsRef<[u8]> + ?Sized)) -> Result<Vec<T>, PayloadError>;
    }

    same! { payload::serde_dynamo::Item => serde_dynamo::Item }
}

/// Whole pipelines can be spawned. The compiler can fail to prove that for closures, although each type is `Send`.
#[rustfmt::skip]
mod pipelines {
    use kinesis_stream::{AckSet, Bytes, payload, prelude::*};
    use kinesis_stream::archive::{Archive, Files, JsonLines};
    use std::{convert::Infallible, sync::Arc};
    use tokio::task::{JoinHandle, yield_now};

    type Task = JoinHandle<Result<(), KinesisError>>;

    fn parts(records: Subscription) -> Task {
        tokio::spawn(async move {
            let numbers = records.tolerant().split_each(payload::json_lines::<u64>).filter_acking(|n| *n.payload() > 0);
            let work = async |n: Delivery<u64>| { yield_now().await; Ok(n) };
            numbers.buffer_by(8, |n| n.payload() % 2, work).try_for_each(async |n| Ok(n.ack())).await
        })
    }

    fn batches(records: Subscription) -> Task {
        tokio::spawn(async move {
            let numbers = records.tolerant().split_each(|bytes: &Bytes| payload::json_lines::<u64>(bytes));
            let batches = numbers.batches(500)?.max_weight(1_000, |_| 8).group_by(2, |n| n.payload() % 2);
            let write = async |batch: Arc<Batch<u64>>| { yield_now().await; Ok::<_, Infallible>(drop(batch)) };
            batches.process(4, write).in_order().await
        })
    }

    fn folds(records: Subscription) -> Task {
        tokio::spawn(async move {
            let add = |file: &mut Vec<u8>, record: &Delivery| {
                file.extend_from_slice(record.payload());
                Ok::<_, Infallible>(file.len())
            };
            let folds = records.tolerant().fold_by_shard(|_| Vec::new(), add).max_weight(1 << 20);
            folds.try_for_each_concurrent(4, async |fold| fold.acks.commit().await.map(drop)).await
        })
    }

    fn sets(records: Subscription) -> Task {
        tokio::spawn(async move { records.take(9).try_collect::<AckSet>().await?.commit().await.map(drop) })
    }

    fn archived(broker: ConnectedKinesisBroker, archive: Archive) -> Task {
        tokio::spawn(async move {
            let records = broker.subscribe(archive.resume("logs")).await?.tolerant();
            let events = records.split_each(payload::cloudwatch_logs).filter_acking(|event| event.attempt() > 0);
            let events = events.map_ok(async |event| { yield_now().await; Ok(event) }).try_buffer_unordered(8);
            let files = Files::new(JsonLines::gzip);
            let files = files.time_by(|event: &Delivery<payload::LogEvent>| event.payload().timestamp);
            archive.write(events, files).await
        })
    }
}

#[rustfmt::skip]
mod testing_crate {
    use kinesis_stream_testing::{Builder, DynamoDb, Emulator, ScriptedCredentials};

    calls! { Builder =>
        port(a: Builder, b: u16) -> Builder;
        dynamodb(a: Builder, b: DynamoDb) -> Builder;
        try_start(a: &Builder) -> std::io::Result<Emulator>;
    }

    calls! { ScriptedCredentials =>
        fail_after(a: ScriptedCredentials, b: usize) -> ScriptedCredentials;
        statically_stable(a: ScriptedCredentials) -> ScriptedCredentials;
    }
}
