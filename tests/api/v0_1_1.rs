//! The public signatures of release 0.1.1, from its rustdoc JSON. **Never edit this file.**

use crate::signatures::{Sent, exactly};

#[rustfmt::skip]
mod library {
    use aws_types::SdkConfig;
    use bytes::Bytes;
    use futures::{Sink, Stream};
    use futures::stream::FusedStream;
    use kinesis_stream::{Acker, Action, Batch, BatchFailures, Batches, BufferBy, Checkpoint, ChunkStreamExt,
        ChunksTimeout, CloseReport, Closer, Commit, ConnectedKinesisBroker, DeadLetter, DeadLetterFormat, Delivery,
        DeliveryStreamExt, DynamoDbLeaseStore, EmbeddedLeaseStore, ErrorClass, ErrorCounts, ExtendedSequenceNumber,
        FailureKind, FanOut, Headers, Health, HealthLimits, Held, KinesisBroker, KinesisError, KinesisPosition,
        KinesisStream, Lease, LeaseCounts, LeaseKey, LeaseStore, LeaseToken, Leases, MemoryLeaseStore, OnDrop,
        OngoingFailure, OpenShard, Outgoing, ParseSinkPositionError, Process, PublishError, PublishFailures,
        PublishOrder, PublishSink, PublishStats, PublishTo, Published, Publisher, ReadShard, Record, Seeker, Seen,
        SequenceNumber, ServiceFailure, ShardId, ShardState, ShardStats, SinkClaim, SinkPosition, Stall, StatsHandle,
        StoreError, StoreErrorKind, StoreFuture, Subscription, SubscriptionState, SubscriptionStats, Take, Tolerant,
        TooOld, TryChunkStreamExt, TryChunksTimeout, TryMapError, UnreadableLease, WireFormat, Write, commit_all,
        contract, testing};
    use serde::Serialize;
    use serde::de::DeserializeOwned;
    use std::{convert::Infallible, error::Error, fmt::Debug, fmt::Display, hash::Hash, iter::Map, num::ParseIntError,
        ops::RangeInclusive, path::Path, pin::Pin, str::FromStr, sync::Arc, time::Duration, time::SystemTime};
    use super::{Sent, exactly};

    implements! { Acker => Send + Sync + Unpin + Debug }
    implements! { @[T] Acker => From<Delivery<T>> }
    calls! { Acker =>
        lease(a: &Acker) -> LeaseToken;
        commit(a: Acker) -> impl Sent<Result<Commit, KinesisError>>;
        ack(a: Acker) -> ();
        nack(a: Acker) -> ();
        nack_after(a: Acker, b: Duration) -> ();
        nack_because(a: Acker, b: impl Display) -> ();
        reject(a: Acker, b: impl Display) -> ();
    }

    patterns! { Action =>
        Action::CreateStream, Action::DeregisterStreamConsumer, Action::DescribeStreamConsumer,
        Action::DescribeStreamSummary, Action::GetRecords, Action::GetShardIterator, Action::ListShards,
        Action::PutRecord, Action::PutRecords, Action::RegisterStreamConsumer, Action::SubscribeToShard, _,
    }
    implements! { Action => Send + Sync + Unpin + Clone + Copy + Debug + PartialEq + Eq + Hash + Display }

    same! { Batch => Batch<Bytes> }
    implements! { Batch<Bytes> => Send + Sync + Unpin }
    implements! { @[T] Batch<T> =>
        IntoIterator<Item = Delivery<T>, IntoIter = std::vec::IntoIter<Delivery<T>>> + FromIterator<Delivery<T>>
        + Extend<Delivery<T>> + Default
    }
    implements! { @['a, T] &'a Batch<T> =>
        IntoIterator<Item = &'a Delivery<T>, IntoIter = std::slice::Iter<'a, Delivery<T>>>
    }
    implements! { @[T: Debug] Batch<T> => Debug }
    calls! { Batch => json[T: DeserializeOwned](a: Batch) -> (Batch<T>, Vec<TryMapError<Bytes, serde_json::Error>>); }
    calls! { @[T] Batch<T> =>
        len(a: &Batch<T>) -> usize;
        is_empty(a: &Batch<T>) -> bool;
        deliveries(a: &Batch<T>) -> &[Delivery<T>];
        iter(a: &Batch<T>) -> std::slice::Iter<'_, Delivery<T>>;
        payloads(a: &Batch<T>) -> impl DoubleEndedIterator<Item = &T> + ExactSizeIterator;
        sink_positions(a: &Batch<T>) -> Vec<SinkPosition>;
        not_in_sink['a](a: &'a Batch<T>, b: Option<&SinkPosition>) -> impl Iterator<Item = &'a Delivery<T>>;
        map[U](a: Batch<T>, b: impl FnMut(T) -> U) -> Batch<U>;
        try_map[U, E](a: Batch<T>, b: impl FnMut(&T) -> Result<U, E>) -> (Batch<U>, Vec<TryMapError<T, E>>);
        split_off(a: &mut Batch<T>, b: usize) -> Batch<T>;
        commit(a: Batch<T>) -> impl Sent<Result<Commit, KinesisError>> where [T: Send];
        commit_first(a: Batch<T>, b: usize) -> impl Sent<Result<Commit, KinesisError>> where [T: Send];
        commit_except(a: Batch<T>, b: impl FnMut(usize, &Delivery<T>) -> bool + Send) -> impl Sent<Result<Commit,
            KinesisError>> where [T: Send];
        commit_rejecting[R: Display + Send](a: Batch<T>, b: impl FnMut(usize, &Delivery<T>) -> Option<R> + Send) -> impl
            Sent<Result<Commit, KinesisError>> where [T: Send];
        ack(a: Batch<T>) -> ();
        nack(a: Batch<T>) -> ();
        nack_because(a: Batch<T>, b: impl Display) -> ();
        nack_after(a: Batch<T>, b: Duration) -> ();
        reject(a: Batch<T>, b: impl Display) -> ();
    }

    implements! { BatchFailures =>
        Send + Sync + Unpin + Clone + Debug + Default + PartialEq + Eq + From<()> + From<Vec<usize>>
        + FromIterator<usize>
    }
    calls! { BatchFailures =>
        none() -> BatchFailures;
        all(a: impl Display) -> BatchFailures;
        retry(a: &mut BatchFailures, b: usize, c: impl Display) -> ();
        reject(a: &mut BatchFailures, b: usize, c: impl Display) -> ();
    }

    same! { Batches => Batches<Subscription, Bytes, KinesisError> }
    implements! { Batches<Subscription, Bytes, KinesisError> => Send + Sync + Unpin }
    implements! { @[S: Stream<Item = Result<Delivery<T>, E>>, T, E] Batches<S, T, E> =>
        Stream<Item = Result<Batch<T>, E>> + FusedStream
    }
    implements! { @[S: Debug, T, E] Batches<S, T, E> => Debug }
    calls! { @[S, T, E] Batches<S, T, E> =>
        max_wait(a: Batches<S, T, E>, b: Duration) -> Batches<S, T, E>;
        keep_read_limit(a: Batches<S, T, E>) -> Batches<S, T, E>;
        get_ref(a: &Batches<S, T, E>) -> &S;
    }
    calls! { @[S: Stream<Item = Result<Delivery<T>, E>>, T, E] Batches<S, T, E> =>
        process[R: Into<BatchFailures>, X: Display, F: FnMut(Arc<Batch<T>>) -> Fut, Fut: Future<Output = Result<R,
            X>>](a: Batches<S, T, E>, b: usize, c: F) -> Process<S, T, E, F, Fut>;
    }

    implements! { BufferBy<Subscription, Bytes, fn(), std::future::Ready<()>> => Send + Sync + Unpin }
    implements! { @[S: Stream<Item = Result<Delivery<T>, E>>, T, E, R, F: FnMut(Delivery<T>) -> Fut, Fut:
        Future<Output = Result<R, E>>] BufferBy<S, T, F, Fut> =>
        Stream<Item = Result<R, E>> + FusedStream
    }
    implements! { @[S: Debug, T, F, Fut] BufferBy<S, T, F, Fut> => Debug }
    calls! { @[S, T, F, Fut] BufferBy<S, T, F, Fut> =>
        max_waiting(a: BufferBy<S, T, F, Fut>, b: usize) -> BufferBy<S, T, F, Fut>;
        get_ref(a: &BufferBy<S, T, F, Fut>) -> &S;
    }

    patterns! { Checkpoint =>
        Checkpoint::Since(a) => (a: i64), Checkpoint::At(a) => (a: SequenceNumber),
        Checkpoint::After(a) => (a: ExtendedSequenceNumber), Checkpoint::ShardEnd, _,
    }
    implements! { Checkpoint => Send + Sync + Unpin + Clone + Debug + PartialEq + Eq + Display }

    implements! { @[S: Stream<Item = T>, T] S => ChunkStreamExt<T> }
    calls! { @[S: Stream<Item = T>, T] S => chunks_timeout(a: S, b: usize, c: Duration) -> ChunksTimeout<S, T>; }

    implements! { ChunksTimeout<Subscription, Bytes> => Send + Sync + Unpin }
    implements! { @[S: Stream<Item = T>, T] ChunksTimeout<S, T> => Stream<Item = Vec<T>> + FusedStream }
    implements! { @[S: Debug, T] ChunksTimeout<S, T> => Debug }
    calls! { @[S, T] ChunksTimeout<S, T> => get_ref(a: &ChunksTimeout<S, T>) -> &S; }

    fields! { CloseReport =>
        stream: Arc<str>, consumer: Arc<str>, open: Vec<OpenShard>, given_back: Vec<OpenShard>, unsaved: Vec<ShardId>,
        read: Vec<ReadShard>,
    }
    implements! { CloseReport => Send + Sync + Unpin + Serialize + Clone + Debug + Default + PartialEq + Eq + Display }
    calls! { CloseReport => is_clean(a: &CloseReport) -> bool; }

    implements! { Closer => Send + Sync + Unpin + Clone + Debug }
    calls! { Closer => close(a: &Closer) -> impl Sent<CloseReport>; }

    patterns! { Commit => Commit::Stored, Commit::Deferred, Commit::Superseded, _, }
    implements! { Commit => Send + Sync + Unpin + Clone + Copy + Debug + PartialEq + Eq + PartialOrd + Ord + Hash }

    implements! { ConnectedKinesisBroker => Send + Sync + Unpin + Debug }
    calls! { ConnectedKinesisBroker =>
        subscribe(a: &ConnectedKinesisBroker, b: impl Into<KinesisStream> + Send) -> impl Sent<Result<Subscription,
            KinesisError>>;
        deregister_fan_out(a: &ConnectedKinesisBroker, b: &str, c: FanOut) -> impl Sent<Result<(), KinesisError>>;
        publisher(a: &ConnectedKinesisBroker) -> Publisher;
        shutdown(a: ConnectedKinesisBroker) -> impl Sent<Vec<CloseReport>>;
    }

    implements! { DeadLetter =>
        Send + Sync + Unpin + Clone + Debug + PartialEq + Eq + for<'r> TryFrom<&'r Record, Error = KinesisError>
    }
    implements! { @[T] DeadLetter => for<'r> TryFrom<&'r Delivery<T>, Error = KinesisError> }
    calls! { DeadLetter =>
        record(a: &DeadLetter) -> &Record;
        consumer(a: &DeadLetter) -> &str;
        attempts(a: &DeadLetter) -> u32;
        is_rejected(a: &DeadLetter) -> bool;
        reason(a: &DeadLetter) -> &str;
        parse(a: &str, b: impl Into<Bytes>) -> Result<DeadLetter, KinesisError>;
        original(a: &DeadLetter) -> Outgoing;
    }

    patterns! { DeadLetterFormat => DeadLetterFormat::Json, DeadLetterFormat::Envelope, _, }
    implements! { DeadLetterFormat => Send + Sync + Unpin + Clone + Copy + Debug + Default + PartialEq + Eq + Hash }

    same! { Delivery => Delivery<Bytes> }
    implements! { Delivery<Bytes> => Send + Sync + Unpin }
    implements! { @[T: Debug] Delivery<T> => Debug }
    calls! { Delivery =>
        json[T: DeserializeOwned](a: Delivery) -> Result<Delivery<T>, TryMapError<Bytes, serde_json::Error>>;
    }
    calls! { @[T] Delivery<T> =>
        payload(a: &Delivery<T>) -> &T;
        headers(a: &Delivery<T>) -> &Headers;
        partition_key(a: &Delivery<T>) -> Option<&str>;
        stream(a: &Delivery<T>) -> &str;
        shard(a: &Delivery<T>) -> &ShardId;
        sequence_number(a: &Delivery<T>) -> &SequenceNumber;
        sub_sequence_number(a: &Delivery<T>) -> Option<u64>;
        extended_sequence_number(a: &Delivery<T>) -> ExtendedSequenceNumber;
        explicit_hash_key(a: &Delivery<T>) -> Option<&str>;
        is_aggregated(a: &Delivery<T>) -> bool;
        position(a: &Delivery<T>) -> KinesisPosition;
        arrived_at(a: &Delivery<T>) -> Option<SystemTime>;
        attempt(a: &Delivery<T>) -> u32;
        epoch(a: &Delivery<T>) -> u64;
        sink_position(a: &Delivery<T>) -> SinkPosition;
        lease(a: &Delivery<T>) -> LeaseToken;
        span(a: &Delivery<T>) -> tracing::span::Span;
        commit(a: Delivery<T>) -> impl Sent<Result<Commit, KinesisError>> where [T: Send];
        ack(a: Delivery<T>) -> ();
        nack(a: Delivery<T>) -> ();
        nack_because(a: Delivery<T>, b: impl Display) -> ();
        nack_after(a: Delivery<T>, b: Duration) -> ();
        reject(a: Delivery<T>, b: impl Display) -> ();
        map[U](a: Delivery<T>, b: impl FnOnce(T) -> U) -> Delivery<U>;
        try_map[U, E](a: Delivery<T>, b: impl FnOnce(&T) -> Result<U, E>) -> Result<Delivery<U>, TryMapError<T, E>>;
        into_parts(a: Delivery<T>) -> (Record<T>, Acker);
    }

    implements! { @[S: Stream<Item = Result<Delivery<T>, E>>, T, E] S => DeliveryStreamExt<T, E> }
    calls! { @[S: Stream<Item = Result<Delivery<T>, E>>, T, E] S =>
        buffer_by_key[R, F: FnMut(Delivery<T>) -> Fut, Fut: Future<Output = Result<R, E>>](a: S, b: usize, c: F) ->
            BufferBy<S, T, F, Fut>;
        buffer_by_shard[R, F: FnMut(Delivery<T>) -> Fut, Fut: Future<Output = Result<R, E>>](a: S, b: usize, c: F) ->
            BufferBy<S, T, F, Fut>;
        batches(a: S, b: usize) -> Result<Batches<S, T, E>, KinesisError>;
        batches_by_shard(a: S, b: usize) -> Result<Batches<S, T, E>, KinesisError>;
    }

    implements! { DynamoDbLeaseStore => Send + Sync + Unpin + Clone + LeaseStore + Debug }
    calls! { DynamoDbLeaseStore =>
        new(a: impl Into<Arc<str>>) -> Result<DynamoDbLeaseStore, KinesisError>;
        from_config(a: impl Into<Arc<str>>, b: SdkConfig) -> Result<DynamoDbLeaseStore, KinesisError>;
        from_client(a: impl Into<Arc<str>>, b: aws_sdk_dynamodb::Client) -> Result<DynamoDbLeaseStore, KinesisError>;
        create_if_missing(a: DynamoDbLeaseStore) -> DynamoDbLeaseStore;
        bare_shard_ids(a: DynamoDbLeaseStore) -> DynamoDbLeaseStore;
        kcl_streams[S: AsRef<str>](a: DynamoDbLeaseStore, b: impl IntoIterator<Item = S>) -> Result<DynamoDbLeaseStore,
            KinesisError>;
        endpoint(a: DynamoDbLeaseStore, b: impl Into<String>) -> DynamoDbLeaseStore;
        region(a: DynamoDbLeaseStore, b: impl Into<String>) -> DynamoDbLeaseStore;
        test_credentials(a: DynamoDbLeaseStore) -> DynamoDbLeaseStore;
    }

    implements! { EmbeddedLeaseStore => Send + Sync + Unpin + Clone + Debug + LeaseStore }
    calls! { EmbeddedLeaseStore => open(a: impl AsRef<Path>) -> Result<EmbeddedLeaseStore, StoreError>; }

    patterns! { ErrorClass =>
        ErrorClass::Transient, ErrorClass::Loss, ErrorClass::Lasting, ErrorClass::Record, ErrorClass::Fatal, _,
    }
    implements! { ErrorClass => Send + Sync + Unpin + Clone + Copy + Debug + PartialEq + Eq + Hash }

    fields! { ErrorCounts => transient: u64, loss: u64, lasting: u64, record: u64, fatal: u64, }
    implements! { ErrorCounts => Send + Sync + Unpin + Serialize + Clone + Copy + Debug + Default + PartialEq + Eq }

    implements! { ExtendedSequenceNumber =>
        Send + Sync + Unpin + Clone + PartialEq + Eq + Hash + From<SequenceNumber> + FromStr<Err = ParseIntError>
        + Display + Debug + Serialize + DeserializeOwned
    }
    calls! { ExtendedSequenceNumber =>
        new(a: impl Into<SequenceNumber>, b: u64) -> ExtendedSequenceNumber;
        sequence_number(a: &ExtendedSequenceNumber) -> &SequenceNumber;
        sub_sequence_number(a: &ExtendedSequenceNumber) -> u64;
    }

    patterns! { FailureKind =>
        FailureKind::Throttled, FailureKind::IteratorExpired, FailureKind::NotFound, FailureKind::ConsumerNotFound,
        FailureKind::NotReady, FailureKind::Denied, FailureKind::Credentials, FailureKind::Rejected,
        FailureKind::InvalidPosition, FailureKind::KeyUnusable, FailureKind::Unreachable, FailureKind::Unreadable,
        FailureKind::Unavailable, FailureKind::Other, _,
    }
    implements! { FailureKind => Send + Sync + Unpin + Clone + Copy + Debug + PartialEq + Eq + Hash }

    implements! { FanOut => Send + Sync + Unpin + Clone + Debug + PartialEq + Eq }
    calls! { FanOut =>
        registered(a: impl Into<Arc<str>>) -> FanOut;
        arn(a: impl Into<Arc<str>>) -> FanOut;
        or_polling(a: FanOut) -> FanOut;
    }

    implements! { Headers =>
        Send + Sync + Unpin + Clone + Default + PartialEq + Eq
        + IntoIterator<Item = (String, Bytes), IntoIter = std::vec::IntoIter<(String, Bytes)>> + Debug
    }
    implements! { @[N: Into<String>, V: Into<Bytes>] Headers => FromIterator<(N, V)> }
    implements! { @['a] &'a Headers =>
        IntoIterator<Item = (&'a str, &'a Bytes), IntoIter = Map<std::slice::Iter<'a, (String, Bytes)>, fn(&'a (String,
            Bytes)) -> (&'a str, &'a Bytes)>>
    }
    calls! { Headers =>
        get['s](a: &'s Headers, b: &str) -> Option<&'s Bytes>;
        get_all['a](a: &'a Headers, b: &'a str) -> impl Iterator<Item = &'a Bytes>;
        iter(a: &Headers) -> impl ExactSizeIterator<Item = (&str, &Bytes)>;
        len(a: &Headers) -> usize;
        is_empty(a: &Headers) -> bool;
        parse(a: &[u8]) -> Option<(Headers, &[u8])>;
    }

    patterns! { Health =>
        Health::Ok, Health::Behind { shard, behind, .. } => (shard: ShardId, behind: Duration),
        Health::Stalled(a) => (a: Stall),
        Health::Denied { error, lasted, .. } => (error: KinesisError, lasted: Duration), Health::Ended, _,
    }
    implements! { Health => Send + Sync + Unpin + Clone + Debug + Display + Serialize }
    calls! { Health => is_ok(a: &Health) -> bool; as_str(a: &Health) -> &'static str; }

    implements! { HealthLimits => Send + Sync + Unpin + Clone + Copy + Debug + PartialEq + Eq + Default }
    calls! { HealthLimits =>
        behind(a: HealthLimits, b: Duration) -> HealthLimits;
        unanswered(a: HealthLimits, b: Duration) -> HealthLimits;
        failing(a: HealthLimits, b: Duration) -> HealthLimits;
        unsettled(a: HealthLimits, b: Duration) -> HealthLimits;
    }

    fields! { Held => key: LeaseKey, owner: Arc<str>, epoch: u64, }
    implements! { Held => Send + Sync + Unpin + Clone + Debug + PartialEq + Eq }
    calls! { Held => new(a: LeaseKey, b: impl Into<Arc<str>>, c: u64) -> Held; }

    implements! { KinesisBroker => Send + Sync + Unpin + Clone + Default + Debug }
    calls! { KinesisBroker =>
        new() -> KinesisBroker;
        from_config(a: SdkConfig) -> KinesisBroker;
        endpoint(a: KinesisBroker, b: impl Into<String>) -> KinesisBroker;
        region(a: KinesisBroker, b: impl Into<String>) -> KinesisBroker;
        test_credentials(a: KinesisBroker) -> KinesisBroker;
        call_timeout(a: KinesisBroker, b: Duration) -> KinesisBroker;
        wire_format(a: KinesisBroker, b: WireFormat) -> KinesisBroker;
        lease_store(a: KinesisBroker, b: impl LeaseStore) -> KinesisBroker;
        owner_id(a: KinesisBroker, b: impl Into<Arc<str>>) -> KinesisBroker;
        consumer(a: KinesisBroker, b: impl Into<Arc<str>>) -> KinesisBroker;
        publisher(a: &KinesisBroker) -> Publisher;
        connect(a: KinesisBroker) -> impl Sent<Result<ConnectedKinesisBroker, KinesisError>>;
    }

    patterns! { KinesisError =>
        KinesisError::Invalid { what, problem, .. } => (what: &'static str, problem: String),
        KinesisError::NotConnected,
        KinesisError::AlreadySubscribed { consumer, stream, .. } => (consumer: Arc<str>, stream: Arc<str>),
        KinesisError::Stream { stream, source, .. } => (stream: Arc<str>, source: ServiceFailure),
        KinesisError::Denied { action, stream, source, .. } => (action: Action, stream: Arc<str>, source:
            ServiceFailure),
        KinesisError::DeadLetterStream { stream, dead_letter, source, .. } => (stream: Arc<str>, dead_letter: Arc<str>,
            source: ServiceFailure),
        KinesisError::FanOut { stream, consumer, source, .. } => (stream: Arc<str>, consumer: Arc<str>, source:
            ServiceFailure),
        KinesisError::Service { stream, source, .. } => (stream: Arc<str>, source: ServiceFailure),
        KinesisError::List { stream, source, .. } => (stream: Arc<str>, source: ServiceFailure),
        KinesisError::Read { stream, shard, failures, gave_up, source, .. } => (stream: Arc<str>, shard: ShardId,
            failures: u32, gave_up: bool, source: ServiceFailure),
        KinesisError::Store { stream, shard, action, source, .. } => (stream: Arc<str>, shard: Option<ShardId>, action:
            &'static str, source: StoreError),
        KinesisError::Resume { stream, shard, epoch, failures, source, .. } => (stream: Arc<str>, shard: ShardId, epoch:
            u64, failures: u32, source: Arc<dyn Error + Send + Sync>),
        KinesisError::LeaseLost { stream, shard, epoch, owner, .. } => (stream: Arc<str>, shard: ShardId, epoch: u64,
            owner: Option<Arc<str>>),
        KinesisError::Seek { stream, shards, source, .. } => (stream: Arc<str>, shards: Vec<ShardId>, source:
            ServiceFailure),
        KinesisError::NotHeld { stream, shard, .. } => (stream: Arc<str>, shard: ShardId),
        KinesisError::DuplicateOwner { stream, shard, owner, epoch, .. } => (stream: Arc<str>, shard: ShardId, owner:
            Arc<str>, epoch: u64),
        KinesisError::AggregatedRecord { stream, shard, sequence_number, partition_key, data, lacks_keys, .. } =>
            (stream: Arc<str>, shard: ShardId, sequence_number: SequenceNumber, partition_key: Option<Arc<str>>, data:
            Bytes, lacks_keys: bool),
        KinesisError::AttemptsSpent { record, attempts, rejected, reason, source, .. } => (record: Arc<Record>,
            attempts: u32, rejected: bool, reason: Arc<str>, source: Option<ServiceFailure>),
        KinesisError::DeadLetter { stream, shard, sequence_number, dead_letter, source, .. } => (stream: Arc<str>,
            shard: ShardId, sequence_number: SequenceNumber, dead_letter: Arc<str>, source: ServiceFailure),
        KinesisError::CheckpointLost { stream, shard, checkpoint, source, .. } => (stream: Arc<str>, shard: ShardId,
            checkpoint: SequenceNumber, source: Option<ServiceFailure>),
        KinesisError::ShardGone { stream, shard, .. } => (stream: Arc<str>, shard: ShardId),
        KinesisError::StreamRecreated { stream, .. } => (stream: Arc<str>),
        KinesisError::Lasting { stream, lasted, source, .. } => (stream: Arc<str>, lasted: Duration, source:
            Arc<KinesisError>),
        KinesisError::Refused { stream, source, .. } => (stream: Arc<str>, source: ServiceFailure),
        KinesisError::GaveUp { stream, attempts, waited, source, .. } => (stream: Arc<str>, attempts: u32, waited:
            Duration, source: Option<ServiceFailure>),
        KinesisError::Interrupted { stream, .. } => (stream: Arc<str>),
        KinesisError::StreamGone { stream, source, .. } => (stream: Arc<str>, source: ServiceFailure), _,
    }
    implements! { KinesisError => Send + Sync + Unpin + Clone + Error + Display + Debug + From<PublishError> }
    calls! { KinesisError => class(a: &KinesisError) -> ErrorClass; }

    implements! { KinesisPosition =>
        Send + Sync + Unpin + Clone + Debug + PartialEq + Eq + Display + FromStr<Err = KinesisError> + Serialize
        + DeserializeOwned
    }
    calls! { KinesisPosition =>
        horizon() -> KinesisPosition;
        latest() -> KinesisPosition;
        timestamp(a: i64) -> KinesisPosition;
        at(a: SystemTime) -> KinesisPosition;
        ago(a: Duration) -> KinesisPosition;
        sequence(a: impl Into<ShardId>, b: impl Into<SequenceNumber>) -> KinesisPosition;
        after(a: impl Into<ShardId>, b: impl Into<SequenceNumber>) -> KinesisPosition;
        checkpoint(a: &KinesisPosition, b: &ShardId, c: i64) -> Result<Option<Checkpoint>, KinesisError>;
    }

    implements! { KinesisStream =>
        Send + Sync + Unpin + Clone + Debug + PartialEq + for<'r> From<&'r str> + From<String>
    }
    calls! { KinesisStream =>
        new(a: impl Into<String>) -> KinesisStream;
        consumer(a: KinesisStream, b: impl Into<Arc<str>>) -> KinesisStream;
        start_at(a: KinesisStream, b: KinesisPosition) -> KinesisStream;
        initial_position(a: KinesisStream, b: KinesisPosition) -> KinesisStream;
        resume_from[F: Fn(ShardId, u64) -> Fut + Send + Sync + 'static, Fut: Future<Output = Result<C, E>> + Send +
            'static, C: Into<SinkClaim>, E: Into<Box<dyn Error + Send + Sync>>](a: KinesisStream, b: F) ->
            KinesisStream;
        create_if_missing(a: KinesisStream, b: u32) -> KinesisStream;
        deaggregate(a: KinesisStream) -> KinesisStream;
        discard_foreign_hash_keys(a: KinesisStream) -> KinesisStream;
        stop_at_tip(a: KinesisStream) -> KinesisStream;
        stop_at(a: KinesisStream, b: KinesisPosition) -> KinesisStream;
        on_drop(a: KinesisStream, b: OnDrop) -> KinesisStream;
        ack_on_drop(a: KinesisStream) -> KinesisStream;
        retry_backoff(a: KinesisStream, b: RangeInclusive<Duration>) -> KinesisStream;
        max_attempts(a: KinesisStream, b: u32) -> KinesisStream;
        dead_letter(a: KinesisStream, b: impl Into<Arc<str>>) -> KinesisStream;
        dead_letter_if_missing(a: KinesisStream, b: u32) -> KinesisStream;
        dead_letter_format(a: KinesisStream, b: DeadLetterFormat) -> KinesisStream;
        max_age(a: KinesisStream, b: Duration) -> KinesisStream;
        too_old(a: KinesisStream, b: TooOld) -> KinesisStream;
        fan_out(a: KinesisStream, b: FanOut) -> KinesisStream;
        poll_interval(a: KinesisStream, b: Duration) -> KinesisStream;
        read_limit(a: KinesisStream, b: u32) -> KinesisStream;
        reads_per_second(a: KinesisStream, b: u32) -> KinesisStream;
        max_in_flight(a: KinesisStream, b: usize) -> KinesisStream;
        max_buffered_bytes(a: KinesisStream, b: usize) -> KinesisStream;
        checkpoint_interval(a: KinesisStream, b: Duration) -> KinesisStream;
        drain_timeout(a: KinesisStream, b: Duration) -> KinesisStream;
        lease_ttl(a: KinesisStream, b: Duration) -> KinesisStream;
        renew_interval(a: KinesisStream, b: Duration) -> KinesisStream;
        list_interval(a: KinesisStream, b: Duration) -> KinesisStream;
        max_leases(a: KinesisStream, b: usize) -> KinesisStream;
        patience(a: KinesisStream, b: Duration) -> KinesisStream;
    }

    fields! { Lease =>
        key: LeaseKey, owner: Option<Arc<str>>, epoch: u64, counter: u64, checkpoint: Option<Checkpoint>,
        parents: Vec<ShardId>, stream_created: Option<i64>, wanted_by: Option<Arc<str>>, is_foreign: bool,
        ttl: Option<Duration>,
    }
    implements! { Lease => Send + Sync + Unpin + Clone + Debug + PartialEq + Eq }
    implements! { Leases => FromIterator<Lease> }
    calls! { Lease =>
        new(a: LeaseKey, b: Seen) -> Lease;
        with_owner(a: Lease, b: Option<Arc<str>>) -> Lease;
        with_checkpoint(a: Lease, b: Option<Checkpoint>) -> Lease;
        with_parents(a: Lease, b: Vec<ShardId>) -> Lease;
        with_stream_created(a: Lease, b: Option<i64>) -> Lease;
        with_wanted_by(a: Lease, b: Option<Arc<str>>) -> Lease;
        with_is_foreign(a: Lease, b: bool) -> Lease;
        with_ttl(a: Lease, b: Option<Duration>) -> Lease;
        is_ended(a: &Lease) -> bool;
        seen(a: &Lease) -> Seen;
    }

    fields! { LeaseCounts => taken: u64, handed_over: u64, lost: u64, given_up: u64, }
    implements! { LeaseCounts => Send + Sync + Unpin + Serialize + Clone + Copy + Debug + Default + PartialEq + Eq }

    fields! { LeaseKey => consumer: Arc<str>, stream: Arc<str>, shard: ShardId, }
    implements! { LeaseKey => Send + Sync + Unpin + Clone + Debug + PartialEq + Eq + PartialOrd + Ord + Hash + Display }
    calls! { LeaseKey => new(a: impl Into<Arc<str>>, b: impl Into<Arc<str>>, c: impl Into<ShardId>) -> LeaseKey; }

    #[derive(Debug)]
    struct Minimal;
    impl LeaseStore for Minimal {
        fn leases<'a>(&'a self, _: &'a str, _: &'a str) -> StoreFuture<'a, Vec<Lease>> { todo!() }
        fn take<'a>(&'a self, _: &'a Take) -> StoreFuture<'a, Write<Lease>> { todo!() }
        fn renew<'a>(&'a self, _: &'a Held) -> StoreFuture<'a, Write> { todo!() }
        fn checkpoint<'a>(&'a self, _: &'a Held, _: &'a Checkpoint) -> StoreFuture<'a, Write> { todo!() }
        fn release<'a>(&'a self, _: &'a Held) -> StoreFuture<'a, Write> { todo!() }
        fn ask<'a>(&'a self, _: &'a LeaseKey, _: Seen, _: &'a str) -> StoreFuture<'a, Write> { todo!() }
        fn delete<'a>(&'a self, _: &'a LeaseKey, _: Seen) -> StoreFuture<'a, Write> { todo!() }
    }
    #[derive(Debug)]
    struct Complete;
    impl LeaseStore for Complete {
        fn leases<'a>(&'a self, _: &'a str, _: &'a str) -> StoreFuture<'a, Vec<Lease>> { todo!() }
        fn read_leases<'a>(&'a self, _: &'a str, _: &'a str) -> StoreFuture<'a, Leases> { todo!() }
        fn take<'a>(&'a self, _: &'a Take) -> StoreFuture<'a, Write<Lease>> { todo!() }
        fn renew<'a>(&'a self, _: &'a Held) -> StoreFuture<'a, Write> { todo!() }
        fn checkpoint<'a>(&'a self, _: &'a Held, _: &'a Checkpoint) -> StoreFuture<'a, Write> { todo!() }
        fn release<'a>(&'a self, _: &'a Held) -> StoreFuture<'a, Write> { todo!() }
        fn ask<'a>(&'a self, _: &'a LeaseKey, _: Seen, _: &'a str) -> StoreFuture<'a, Write> { todo!() }
        fn withdraw_ask<'a>(&'a self, _: &'a LeaseKey, _: Seen) -> StoreFuture<'a, Write> { todo!() }
        fn delete<'a>(&'a self, _: &'a LeaseKey, _: Seen) -> StoreFuture<'a, Write> { todo!() }
    }

    implements! { LeaseToken => Send + Sync + Unpin + Clone + Debug }
    calls! { LeaseToken =>
        shard(a: &LeaseToken) -> &ShardId;
        epoch(a: &LeaseToken) -> u64;
        is_held(a: &LeaseToken) -> bool;
        lost(a: &LeaseToken) -> impl Sent<()>;
    }

    fields! { Leases => rows: Vec<Lease>, unreadable: Vec<UnreadableLease>, }
    implements! { Leases => Send + Sync + Unpin + Clone + Debug + Default + From<Vec<Lease>> }
    calls! { Leases =>
        new(a: Vec<Lease>) -> Leases;
        into_rows(a: Leases) -> Result<Vec<Lease>, StoreError>;
        push(a: &mut Leases, b: LeaseKey, c: Result<Lease, StoreError>) -> ();
    }

    implements! { MemoryLeaseStore => Send + Sync + Unpin + Clone + Debug + Default + LeaseStore }
    calls! { MemoryLeaseStore => new() -> MemoryLeaseStore; }

    patterns! { OnDrop => OnDrop::Redeliver, OnDrop::Ack, _, }
    implements! { OnDrop => Send + Sync + Unpin + Clone + Copy + Debug + Default + PartialEq + Eq }

    fields! { OngoingFailure => error: KinesisError, lasted: Duration, needs_person: bool, }
    implements! { OngoingFailure => Send + Sync + Unpin + Serialize + Clone + Debug }

    fields! { OpenShard => shard: ShardId, deliveries: usize, oldest: SequenceNumber, }
    implements! { OpenShard => Send + Sync + Unpin + Serialize + Clone + Debug + PartialEq + Eq }

    implements! { Outgoing => Send + Sync + Unpin + Clone + PartialEq + Eq + Debug + From<Record> }
    implements! { PublishSink => Sink<Outgoing, Error = PublishError> }
    calls! { Outgoing =>
        new(a: impl Into<String>, b: impl Into<Bytes>) -> Outgoing;
        header(a: Outgoing, b: impl Into<String>, c: impl Into<Bytes>) -> Outgoing;
        explicit_hash_key(a: Outgoing, b: u128) -> Outgoing;
        partition_key(a: &Outgoing) -> &str;
        payload(a: &Outgoing) -> &Bytes;
        headers(a: &Outgoing) -> impl ExactSizeIterator<Item = (&str, &Bytes)>;
        hash_key(a: &Outgoing) -> Option<u128>;
        json[T: Serialize + ?Sized](a: impl Into<String>, b: &T) -> Result<Outgoing, KinesisError>;
    }

    implements! { ParseSinkPositionError => Send + Sync + Unpin + Clone + Debug + PartialEq + Eq + Error + Display }

    implements! { Process<Subscription, Bytes, KinesisError, fn(), std::future::Ready<()>> => Send + Sync + Unpin }
    implements! { @[S: Stream<Item = Result<Delivery<T>, E>>, T, E, R: Into<BatchFailures>, X: Display, F:
        FnMut(Arc<Batch<T>>) -> Fut, Fut: Future<Output = Result<R, X>>] Process<S, T, E, F, Fut> =>
        Future<Output = Result<(), E>>
    }
    implements! { @[S: Debug, T, E, F, Fut] Process<S, T, E, F, Fut> => Debug }
    calls! { @[S, T, E, F, Fut] Process<S, T, E, F, Fut> =>
        in_order(a: Process<S, T, E, F, Fut>) -> Process<S, T, E, F, Fut>;
    }

    implements! { PublishError => Send + Sync + Unpin + Clone + Debug + Display + Error }
    calls! { PublishError =>
        record(a: &PublishError) -> &Outgoing;
        cause(a: &PublishError) -> &KinesisError;
        attempts(a: &PublishError) -> u32;
        into_parts(a: PublishError) -> (Outgoing, KinesisError);
    }

    fields! { PublishFailures => refused: u64, denied: u64, missing_stream: u64, gave_up: u64, interrupted: u64, }
    implements! { PublishFailures => Send + Sync + Unpin + Clone + Copy + Debug + Default + PartialEq + Eq }

    patterns! { PublishOrder => PublishOrder::ByKey, PublishOrder::Relaxed, _, }
    implements! { PublishOrder => Send + Sync + Unpin + Clone + Copy + Debug + Default + PartialEq + Eq + Hash }

    implements! { PublishSink => Send + Sync + Unpin + Clone + Sink<(Outgoing, Acker), Error = PublishError> + Debug }
    calls! { PublishSink =>
        publish(a: &PublishSink, b: Outgoing) -> impl Sent<Result<Published, PublishError>>;
        flush(a: &mut PublishSink) -> impl Sent<Result<(), PublishError>>;
        close(a: PublishSink) -> impl Sent<Result<(), PublishError>>;
        stats(a: &PublishSink) -> PublishStats;
    }

    fields! { PublishStats =>
        stream: Arc<str>, published: u64, bytes: u64, failed: u64, failures: PublishFailures, requests: u64,
        answered: u64, call_time: Duration, retries: u64, throttles: u64, in_flight: u64, in_flight_bytes: usize,
        waiting: usize, oldest: Option<Duration>,
    }
    implements! { PublishStats => Send + Sync + Unpin + Clone + Debug + PartialEq + Eq }

    implements! { PublishTo =>
        Send + Sync + Unpin + Clone + Debug + PartialEq + Eq + for<'r> From<&'r str> + for<'r> From<&'r String>
        + From<String>
    }
    calls! { PublishTo =>
        new(a: impl Into<String>) -> PublishTo;
        order(a: PublishTo, b: PublishOrder) -> PublishTo;
        linger(a: PublishTo, b: Duration) -> PublishTo;
        request_records(a: PublishTo, b: usize) -> PublishTo;
        request_bytes(a: PublishTo, b: usize) -> PublishTo;
        max_requests(a: PublishTo, b: usize) -> PublishTo;
        max_in_flight_bytes(a: PublishTo, b: usize) -> PublishTo;
        delivery_timeout(a: PublishTo, b: Duration) -> PublishTo;
        max_attempts(a: PublishTo, b: u32) -> PublishTo;
        aggregate(a: PublishTo) -> PublishTo;
        aggregate_up_to(a: PublishTo, b: usize) -> PublishTo;
    }

    implements! { Published => Send + Sync + Unpin + Clone + Debug + PartialEq + Eq }
    calls! { Published =>
        shard(a: &Published) -> &ShardId;
        sequence_number(a: &Published) -> &SequenceNumber;
        sub_sequence_number(a: &Published) -> Option<u64>;
    }

    implements! { Publisher => Send + Sync + Unpin + Clone + Debug }
    calls! { Publisher =>
        publish(a: &Publisher, b: impl Into<PublishTo> + Send, c: Outgoing) -> impl Sent<Result<Published,
            KinesisError>>;
        publish_all(a: &Publisher, b: impl Into<PublishTo> + Send, c: impl IntoIterator<Item = Outgoing, IntoIter: Send>
            + Send) -> impl Sent<Vec<Result<Published, PublishError>>>;
        sink(a: &Publisher, b: impl Into<PublishTo>) -> Result<PublishSink, KinesisError>;
    }

    fields! { ReadShard => shard: ShardId, last: Option<ExtendedSequenceNumber>, ended: bool, }
    implements! { ReadShard => Send + Sync + Unpin + Serialize + Clone + Debug + PartialEq + Eq }

    same! { Record => Record<Bytes> }
    implements! { Record<Bytes> => Send + Sync + Unpin }
    implements! { @[T: Clone] Record<T> => Clone }
    implements! { @[T: PartialEq] Record<T> => PartialEq }
    implements! { @[T: Eq] Record<T> => Eq }
    implements! { @[T: Debug] Record<T> => Debug }
    calls! { @[T] Record<T> =>
        position(a: &Record<T>) -> KinesisPosition;
        payload(a: &Record<T>) -> &T;
        into_payload(a: Record<T>) -> T;
        headers(a: &Record<T>) -> &Headers;
        partition_key(a: &Record<T>) -> Option<&str>;
        stream(a: &Record<T>) -> &str;
        shard(a: &Record<T>) -> &ShardId;
        sequence_number(a: &Record<T>) -> &SequenceNumber;
        sub_sequence_number(a: &Record<T>) -> Option<u64>;
        extended_sequence_number(a: &Record<T>) -> ExtendedSequenceNumber;
        explicit_hash_key(a: &Record<T>) -> Option<&str>;
        is_aggregated(a: &Record<T>) -> bool;
        arrived_at(a: &Record<T>) -> Option<SystemTime>;
    }

    implements! { Seeker => Send + Sync + Unpin + Clone + Debug }
    calls! { Seeker => seek(a: &Seeker, b: KinesisPosition) -> impl Sent<Result<(), KinesisError>>; }

    fields! { Seen => epoch: u64, counter: u64, }
    implements! { Seen => Send + Sync + Unpin + Clone + Copy + Debug + PartialEq + Eq }
    calls! { Seen => new(a: u64, b: u64) -> Seen; }

    implements! { SequenceNumber =>
        Send + Sync + Unpin + Clone + PartialEq + Eq + Hash + Display + Debug + AsRef<str> + FromStr<Err = Infallible>
        + Serialize + DeserializeOwned + for<'r> From<&'r str> + From<String>
    }
    calls! { SequenceNumber => new(a: impl Into<Arc<str>>) -> SequenceNumber; as_str(a: &SequenceNumber) -> &str; }

    implements! { ServiceFailure => Send + Sync + Unpin + Clone + Display + Debug + Error }
    calls! { ServiceFailure =>
        action(a: &ServiceFailure) -> Action;
        kind(a: &ServiceFailure) -> FailureKind;
        region(a: &ServiceFailure) -> Option<&str>;
        endpoint(a: &ServiceFailure) -> Option<&str>;
    }

    implements! { ShardId =>
        Send + Sync + Unpin + Clone + PartialEq + Eq + PartialOrd + Ord + Hash + Display + Debug + AsRef<str>
        + FromStr<Err = Infallible> + Serialize + DeserializeOwned + for<'r> From<&'r str> + From<String>
    }
    calls! { ShardId => new(a: impl Into<Arc<str>>) -> ShardId; as_str(a: &ShardId) -> &str; }

    patterns! { ShardState =>
        ShardState::Reading, ShardState::AtTip, ShardState::Ending, ShardState::Draining, ShardState::Ended,
        ShardState::Elsewhere, ShardState::Released, _,
    }
    implements! { ShardState => Send + Sync + Unpin + Serialize + Clone + Copy + Debug + PartialEq + Eq + Hash }
    calls! { ShardState => as_str(a: ShardState) -> &'static str; }

    fields! { ShardStats =>
        shard: ShardId, state: ShardState, owner: Option<Arc<str>>, epoch: Option<u64>, behind: Option<Duration>,
        last_read: Option<Duration>, unanswered: Option<Duration>, bytes_held: usize, in_flight: usize,
        oldest: Option<(SequenceNumber, Duration)>, checkpoint: Option<(Checkpoint, Duration)>, records: u64,
        bytes: u64, acked: u64, given_back: u64, reads: u64, throttles: u64, expired_iterators: u64, redeliveries: u64,
        spent: u64, rejected: u64, dead_letters: u64, too_old: u64, foreign_hash_keys: u64, batches: u64, halvings: u64,
        last_error: Option<(KinesisError, Duration)>,
    }
    implements! { ShardStats => Send + Sync + Unpin + Serialize + Clone + Debug }

    implements! { SinkClaim =>
        Send + Sync + Unpin + Clone + Debug + PartialEq + Eq + From<Option<SinkPosition>> + From<SinkPosition>
    }
    calls! { SinkClaim => new(a: u64, b: Option<SinkPosition>) -> SinkClaim; }

    implements! { SinkPosition =>
        Send + Sync + Unpin + Clone + Debug + PartialEq + Eq + Hash + PartialOrd + Display
        + FromStr<Err = ParseSinkPositionError> + Serialize + DeserializeOwned
    }
    calls! { SinkPosition =>
        new(a: impl Into<ShardId>, b: impl Into<ExtendedSequenceNumber>) -> SinkPosition;
        shard(a: &SinkPosition) -> &ShardId;
        epoch(a: &SinkPosition) -> u64;
        extended_sequence_number(a: &SinkPosition) -> &ExtendedSequenceNumber;
        covers(a: &SinkPosition, b: &SinkPosition) -> bool;
    }

    patterns! { Stall =>
        Stall::Failing { error, lasted, .. } => (error: KinesisError, lasted: Duration),
        Stall::Unanswered { shard, lasted, error, .. } => (shard: ShardId, lasted: Duration, error:
            Option<KinesisError>),
        Stall::Unsettled { shard, sequence_number, age, .. } => (shard: ShardId, sequence_number: SequenceNumber, age:
            Duration),
        Stall::Unowned { shards, .. } => (shards: usize), _,
    }
    implements! { Stall => Send + Sync + Unpin + Clone + Debug + Display }

    implements! { StatsHandle => Send + Sync + Unpin + Clone + Debug }
    calls! { StatsHandle => snapshot(a: &StatsHandle) -> SubscriptionStats; }

    implements! { StoreError => Send + Sync + Unpin + Clone + Error + Display + Debug }
    calls! { StoreError =>
        new(a: impl Into<Arc<str>>) -> StoreError;
        with_kind(a: StoreError, b: StoreErrorKind) -> StoreError;
        kind(a: &StoreError) -> StoreErrorKind;
        caused_by(a: StoreError, b: impl Error + Send + Sync + 'static) -> StoreError;
    }

    patterns! { StoreErrorKind =>
        StoreErrorKind::Temporary, StoreErrorKind::UnreadableRow, StoreErrorKind::Credentials, StoreErrorKind::Unusable,
        _,
    }
    implements! { StoreErrorKind => Send + Sync + Unpin + Clone + Copy + Debug + Default + PartialEq + Eq + Hash }

    implements! { Subscription =>
        Send + Sync + Unpin + Stream<Item = Result<Delivery, KinesisError>> + FusedStream + Debug
    }
    calls! { Subscription =>
        batches(a: Subscription, b: usize) -> Result<Batches, KinesisError>;
        batches_by_shard(a: Subscription, b: usize) -> Result<Batches, KinesisError>;
        close_on(a: Subscription, b: impl Future<Output = ()> + Send + 'static) -> Subscription;
        stats(a: &Subscription) -> SubscriptionStats;
        stats_handle(a: &Subscription) -> StatsHandle;
        seeker(a: &Subscription) -> Seeker;
        closer(a: &Subscription) -> Closer;
        close(a: Subscription) -> impl Sent<CloseReport>;
        tolerant(a: Subscription) -> Tolerant;
        tolerant_with[F: FnMut(&KinesisError)](a: Subscription, b: F) -> Tolerant<F>;
    }

    patterns! { SubscriptionState =>
        SubscriptionState::Running, SubscriptionState::Closing, SubscriptionState::Ended, _,
    }
    implements! { SubscriptionState => Send + Sync + Unpin + Serialize + Clone + Copy + Debug + PartialEq + Eq + Hash }
    calls! { SubscriptionState => as_str(a: SubscriptionState) -> &'static str; }

    fields! { SubscriptionStats =>
        stream: Arc<str>, consumer: Arc<str>, owner: Arc<str>, state: SubscriptionState, bytes_held: usize,
        bytes_kept: usize, awaited: usize, unowned: usize, leases: LeaseCounts, failing: Vec<OngoingFailure>,
        errors: ErrorCounts, last_loss: Option<(KinesisError, Duration)>, shards: Vec<ShardStats>,
    }
    implements! { SubscriptionStats => Send + Sync + Unpin + Serialize + Clone + Debug }
    calls! { SubscriptionStats =>
        health(a: &SubscriptionStats) -> Health;
        health_within(a: &SubscriptionStats, b: &HealthLimits) -> Health;
    }

    fields! { Take =>
        key: LeaseKey, owner: Arc<str>, ttl: Option<Duration>, seen: Option<Seen>, parents: Vec<ShardId>,
        stream_created: Option<i64>, forget_checkpoint: bool, since: Option<i64>, epoch_above: u64,
    }
    implements! { Take => Send + Sync + Unpin + Clone + Debug }
    calls! { Take =>
        new(a: LeaseKey, b: impl Into<Arc<str>>) -> Take;
        with_ttl(a: Take, b: Option<Duration>) -> Take;
        with_seen(a: Take, b: Option<Seen>) -> Take;
        with_parents(a: Take, b: Vec<ShardId>) -> Take;
        with_stream_created(a: Take, b: Option<i64>) -> Take;
        with_forget_checkpoint(a: Take, b: bool) -> Take;
        with_since(a: Take, b: Option<i64>) -> Take;
        with_epoch_above(a: Take, b: u64) -> Take;
        epoch_before(a: &Take, b: u64) -> u64;
        checkpoint_after(a: &Take, b: Option<Checkpoint>) -> Option<Checkpoint>;
    }

    same! { Tolerant => Tolerant<fn(&KinesisError)> }
    implements! { Tolerant<fn()> => Send + Sync + Unpin }
    implements! { @[F: FnMut(&KinesisError)] Tolerant<F> =>
        Stream<Item = Result<Delivery, KinesisError>> + FusedStream
    }
    implements! { @[F] Tolerant<F> => Debug }
    calls! { @[F] Tolerant<F> =>
        batches(a: Tolerant<F>, b: usize) -> Result<Batches<Tolerant<F>>, KinesisError>;
        batches_by_shard(a: Tolerant<F>, b: usize) -> Result<Batches<Tolerant<F>>, KinesisError>;
        close_on(a: Tolerant<F>, b: impl Future<Output = ()> + Send + 'static) -> Tolerant<F>;
        get_ref(a: &Tolerant<F>) -> &Subscription;
        into_inner(a: Tolerant<F>) -> Subscription;
        stats(a: &Tolerant<F>) -> SubscriptionStats;
        stats_handle(a: &Tolerant<F>) -> StatsHandle;
        seeker(a: &Tolerant<F>) -> Seeker;
        closer(a: &Tolerant<F>) -> Closer;
    }

    patterns! { TooOld => TooOld::DeadLetter, TooOld::Skip, _, }
    implements! { TooOld => Send + Sync + Unpin + Clone + Copy + Debug + PartialEq + Eq + Hash }

    implements! { @[S: Stream<Item = Result<T, E>>, T, E] S => TryChunkStreamExt<T, E> }
    calls! { @[S: Stream<Item = Result<T, E>>, T, E] S =>
        try_chunks_timeout(a: S, b: usize, c: Duration) -> TryChunksTimeout<S, T, E>;
    }

    implements! { TryChunksTimeout<Subscription, Bytes, KinesisError> => Send + Sync + Unpin }
    implements! { @[S: Stream<Item = Result<T, E>>, T, E] TryChunksTimeout<S, T, E> =>
        Stream<Item = Result<Vec<T>, E>> + FusedStream
    }
    implements! { @[S: Debug, T, E] TryChunksTimeout<S, T, E> => Debug }
    calls! { @[S, T, E] TryChunksTimeout<S, T, E> => get_ref(a: &TryChunksTimeout<S, T, E>) -> &S; }

    fields! { @[T, E] TryMapError<T, E> => delivery: Delivery<T>, source: E, }
    implements! { TryMapError<Bytes, KinesisError> => Send + Sync + Unpin }
    implements! { @[T, E: Error + 'static] TryMapError<T, E> where [TryMapError<T, E>: Debug + Display] => Error }
    implements! { @[T, E] TryMapError<T, E> => Display }
    implements! { @[T: Debug, E: Display] TryMapError<T, E> => Debug }
    calls! { @[T, E: Display] TryMapError<T, E> => reject(a: TryMapError<T, E>) -> (); }

    fields! { UnreadableLease => key: LeaseKey, error: StoreError, }
    implements! { UnreadableLease => Send + Sync + Unpin + Clone + Debug }

    patterns! { WireFormat => WireFormat::Cbor, WireFormat::Json, _, }
    implements! { WireFormat => Send + Sync + Unpin + Clone + Copy + Debug + Default + PartialEq + Eq + Hash }

    same! { Write => Write<()> }
    patterns! { @[T] Write<T> => Write::Applied(a) => (a: T), Write::Refused(a) => (a: Option<Lease>), }
    implements! { Write<Bytes> => Send + Sync + Unpin }
    implements! { @[T: Clone] Write<T> => Clone }
    implements! { @[T: Debug] Write<T> => Debug }
    implements! { @[T: PartialEq] Write<T> => PartialEq }
    implements! { @[T: Eq] Write<T> => Eq }

    implements! { contract::LostAnswer => Send + Sync + Unpin + Debug + LeaseStore }
    calls! { contract::LostAnswer => new(a: Arc<dyn LeaseStore>, b: usize) -> contract::LostAnswer; }

    implements! { testing::TestItem =>
        Send + Sync + Unpin + Debug + From<testing::TestRecord> + From<Bytes> + From<Vec<u8>> + From<String>
        + From<&'static [u8]> + From<&'static str>
    }
    implements! { @[R: Into<testing::TestRecord>] testing::TestItem => From<Result<R, KinesisError>> }

    implements! { testing::TestRecord =>
        Send + Sync + Unpin + Clone + Debug + From<Bytes> + From<Vec<u8>> + From<String> + From<&'static [u8]>
        + From<&'static str>
    }
    calls! { testing::TestRecord =>
        build(a: testing::TestRecord) -> (Delivery, testing::VerdictHandle);
        partition_key(a: testing::TestRecord, b: impl Into<String>) -> testing::TestRecord;
        header(a: testing::TestRecord, b: impl Into<String>, c: impl Into<Bytes>) -> testing::TestRecord;
        attempt(a: testing::TestRecord, b: u32) -> testing::TestRecord;
        shard(a: testing::TestRecord, b: impl Into<ShardId>) -> testing::TestRecord;
        sequence_number(a: testing::TestRecord, b: impl Into<SequenceNumber>) -> testing::TestRecord;
        arrived_at(a: testing::TestRecord, b: SystemTime) -> testing::TestRecord;
    }

    implements! { testing::TestSubscription =>
        Send + Sync + Unpin
        + IntoFuture<Output = (Subscription, testing::Verdicts), IntoFuture = Pin<Box<dyn Future<Output =
            (Subscription, testing::Verdicts)> + Send>>>
        + Debug
    }
    calls! { testing::TestSubscription =>
        stream(a: testing::TestSubscription, b: impl Into<KinesisStream>) -> testing::TestSubscription;
    }

    patterns! { testing::Verdict =>
        testing::Verdict::Open, testing::Verdict::Acked,
        testing::Verdict::Nacked { reason, after } => (reason: Option<String>, after: Option<Duration>),
        testing::Verdict::Rejected { reason } => (reason: String), testing::Verdict::Dropped,
    }
    implements! { testing::Verdict => Send + Sync + Unpin + Clone + Debug + PartialEq + Eq + Hash }

    implements! { testing::VerdictHandle => Send + Sync + Unpin + Clone + Debug }
    calls! { testing::VerdictHandle => get(a: &testing::VerdictHandle) -> testing::Verdict; }

    implements! { testing::Verdicts => Send + Sync + Unpin + Clone + Debug }
    calls! { testing::Verdicts =>
        all(a: &testing::Verdicts) -> Vec<testing::Verdict>;
        get(a: &testing::Verdicts, b: usize) -> testing::Verdict;
        attempts(a: &testing::Verdicts, b: usize) -> Vec<testing::Verdict>;
        dead_letters(a: &testing::Verdicts) -> Vec<DeadLetter>;
    }

    functions! { kinesis_stream =>
        commit_all[D: Into<Acker> + Send](a: impl IntoIterator<Item = D> + Send) -> impl Sent<Result<Commit,
            KinesisError>>;
    }
    functions! { contract => run(a: Arc<dyn LeaseStore>) -> impl Sent<()>; }
    functions! { testing =>
        batch[R: Into<testing::TestRecord>](a: impl IntoIterator<Item = R>) -> (Batch, testing::Verdicts);
        delivery(a: impl Into<Bytes>) -> testing::TestRecord;
        error(a: ErrorClass) -> KinesisError;
        subscription[I: Into<testing::TestItem>](a: impl IntoIterator<Item = I>) -> testing::TestSubscription;
    }

    mod reexports {
        use kinesis_stream::{DynamoDbClient, SdkConfig, Bytes};
        use kinesis_stream::prelude::{FutureExt, SinkExt, Stream, StreamExt, TryFutureExt, TryStreamExt, future, sink,
            stream, Acker, Batch, BatchFailures, Batches, ChunkStreamExt, CloseReport, Closer, Commit,
            ConnectedKinesisBroker, Delivery, DeliveryStreamExt, ErrorClass, FanOut, KinesisBroker, KinesisError,
            KinesisPosition, KinesisStream, OnDrop, Outgoing, PublishError, PublishOrder, PublishSink, PublishTo,
            Publisher, Seeker, SequenceNumber, ShardId, StatsHandle, Subscription, TryChunkStreamExt, TryMapError,
            commit_all};
    }

    same! { StoreFuture<'static, u8> => futures::future::BoxFuture<'static, Result<u8, StoreError>> }
    same! { kinesis_stream::Bytes => Bytes }
    same! { kinesis_stream::SdkConfig => SdkConfig }
    same! { kinesis_stream::DynamoDbClient => aws_sdk_dynamodb::Client }
    implements! { Arc<dyn LeaseStore> => LeaseStore }
    implements! { @[S: LeaseStore + ?Sized] S => Debug + Send + Sync + 'static }
}

#[rustfmt::skip]
mod testing_crate {
    use aws_credential_types::provider::ProvideCredentials;
    use aws_sdk_dynamodb::types::AttributeValue;
    use axum::Router;
    use kinesis_stream_testing::{AwsError, Builder, Call, DYNAMODB_VARIABLE, DynamoDb, ENDPOINT_VARIABLE, Emulator,
        Faults, Harness, Op, PREFIX_VARIABLE, Rule, ScriptedCredentials, Server, Shard, Stored, Written, faults,
        unique};
    use serde_json::Value;
    use std::{collections::HashMap, fmt::Debug, hash::Hash, ops::Deref, time::Duration, time::SystemTime};
    use super::{Sent, exactly};

    const _: AwsError = AwsError::THROTTLED;
    const _: AwsError = AwsError::LIMIT_EXCEEDED;
    const _: AwsError = AwsError::EXPIRED_ITERATOR;
    const _: AwsError = AwsError::EXPIRED_TOKEN;
    const _: AwsError = AwsError::ACCESS_DENIED;
    const _: AwsError = AwsError::INVALID_ARGUMENT;
    const _: AwsError = AwsError::NOT_FOUND;
    const _: AwsError = AwsError::IN_USE;
    const _: AwsError = AwsError::INTERNAL_FAILURE;
    const _: AwsError = AwsError::UNAVAILABLE;
    implements! { AwsError =>
        Send + Sync + Unpin + Clone + Copy + Debug + PartialEq + Eq + axum::response::IntoResponse
    }
    calls! { AwsError => rejected(a: &'static str) -> AwsError; code(a: &AwsError) -> &'static str; }

    implements! { Builder => Send + Sync + Unpin + Clone + Debug + Default }
    calls! { Builder =>
        iterator_seconds(a: Builder, b: u64) -> Builder;
        transition_ms(a: Builder, b: u64) -> Builder;
        shards_per_page(a: Builder, b: u64) -> Builder;
        subscriptions_last(a: Builder, b: Duration, c: Duration) -> Builder;
        start(a: &Builder) -> Emulator;
    }

    implements! { Call => Send + Sync + Unpin + Clone + Debug }
    calls! { Call =>
        op(a: &Call) -> Op;
        stream(a: &Call) -> Option<&str>;
        shard(a: &Call) -> Option<&str>;
        at(a: &Call) -> tokio::time::Instant;
        body(a: &Call) -> Value;
    }
    const _: &str = DYNAMODB_VARIABLE;

    implements! { DynamoDb => Send + Sync + Unpin + Clone + Debug }
    calls! { DynamoDb =>
        watched(a: &DynamoDb, b: impl Fn(Written) + Send + Sync + 'static) -> Server;
        faulty(a: &DynamoDb, b: &Faults) -> Server;
        start() -> DynamoDb;
        from_env() -> DynamoDb;
        endpoint(a: &DynamoDb) -> String;
        client(a: &DynamoDb) -> aws_sdk_dynamodb::Client;
        config(a: &DynamoDb) -> aws_sdk_dynamodb::config::Builder;
        create_table(a: &DynamoDb, b: &str, c: &str) -> impl Sent<()>;
        put(a: &DynamoDb, b: &str, c: HashMap<String, AttributeValue>) -> impl Sent<()>;
        item(a: &DynamoDb, b: &str, c: &str, d: &str) -> impl Sent<HashMap<String, AttributeValue>>;
    }
    const _: &str = ENDPOINT_VARIABLE;

    implements! { Emulator => Send + Sync + Unpin + Clone + Debug + Deref<Target = Harness> }
    calls! { Emulator =>
        start() -> Emulator;
        builder() -> Builder;
        faults(a: &Emulator) -> &Faults;
        into_harness(a: Emulator) -> Harness;
    }

    implements! { Faults => Send + Sync + Unpin + Clone + Debug + Default }
    calls! { Faults =>
        http_client(a: &Faults) -> aws_smithy_runtime_api::client::http::SharedHttpClient;
        on(a: &Faults, b: Op) -> faults::Scope;
        lift_all(a: &Faults) -> ();
        calls(a: &Faults, b: Op) -> Vec<Call>;
        count(a: &Faults, b: Op) -> usize;
        busiest_second(a: &Faults, b: Op, c: &str) -> usize;
        called(a: &Faults, b: Op, c: usize) -> impl Sent<()>;
        idle(a: &Faults) -> impl Sent<()>;
        clear(a: &Faults) -> ();
    }

    implements! { Harness => Send + Sync + Unpin + Clone + Debug }
    calls! { Harness =>
        put(a: &Harness, b: &str, c: &str, d: impl Into<Vec<u8>> + Send) -> impl Sent<(String, String)>;
        put_to_shard(a: &Harness, b: &str, c: &str, d: &str, e: impl Into<Vec<u8>> + Send) -> impl Sent<String>;
        put_all[K: Into<String> + Send, D: Into<Vec<u8>> + Send](a: &Harness, b: &str, c: impl IntoIterator<Item = (K,
            D), IntoIter: Send> + Send) -> impl Sent<()>;
        records(a: &Harness, b: &str, c: &str) -> impl Sent<Vec<Stored>>;
        create_stream(a: &Harness, b: &str, c: u32) -> impl Sent<()>;
        delete_stream(a: &Harness, b: &str) -> impl Sent<()>;
        shards(a: &Harness, b: &str) -> impl Sent<Vec<Shard>>;
        split(a: &Harness, b: &str, c: &str) -> impl Sent<[String; 2]>;
        merge(a: &Harness, b: &str, c: &str, d: &str) -> impl Sent<String>;
        from_env() -> Harness;
        at(a: impl Into<String>) -> Harness;
        endpoint(a: &Harness) -> String;
        account(a: &Harness, b: &str) -> Harness;
        client(a: &Harness) -> aws_sdk_kinesis::Client;
    }

    patterns! { Op =>
        Op::CreateStream, Op::DeleteStream, Op::DescribeStreamConsumer, Op::DescribeStreamSummary, Op::GetRecords,
        Op::GetShardIterator, Op::ListShards, Op::MergeShards, Op::PutRecord, Op::PutRecords, Op::SplitShard,
        Op::SubscribeToShard, Op::CreateTable, Op::DeleteItem, Op::DescribeTable, Op::GetItem, Op::Scan, Op::UpdateItem,
        Op::Other, _,
    }
    implements! { Op => Send + Sync + Unpin + Clone + Copy + Debug + PartialEq + Eq + Hash }
    calls! { Op => named(a: &str) -> Op; }
    const _: &str = PREFIX_VARIABLE;

    implements! { Rule => Send + Sync + Unpin + Clone + Debug }
    calls! { Rule => lift(a: &Rule) -> (); hits(a: &Rule) -> usize; }

    implements! { ScriptedCredentials => Send + Sync + Unpin + Clone + Debug + Default + ProvideCredentials }
    calls! { ScriptedCredentials =>
        new() -> ScriptedCredentials;
        delay(a: ScriptedCredentials, b: Duration) -> ScriptedCredentials;
        fail_first(a: ScriptedCredentials, b: usize) -> ScriptedCredentials;
        panic_at(a: ScriptedCredentials, b: usize) -> ScriptedCredentials;
        expire_after(a: ScriptedCredentials, b: Duration) -> ScriptedCredentials;
        loads(a: &ScriptedCredentials) -> usize;
    }

    implements! { Server => Send + Sync + Unpin + Debug }
    calls! { Server => start(a: &str, b: Router) -> std::io::Result<Server>; endpoint(a: &Server) -> String; }

    fields! { Shard => id: String, parents: Vec<String>, closed: bool, hash_keys: (u128, u128), }
    patterns! { Shard => Shard { id, parents, closed, hash_keys }, }
    implements! { Shard => Send + Sync + Unpin + Clone + Debug + PartialEq + Eq + From<aws_sdk_kinesis::types::Shard> }

    fields! { Stored => key: String, data: Vec<u8>, sequence_number: String, }
    patterns! { Stored => Stored { key, data, sequence_number }, }
    implements! { Stored =>
        Send + Sync + Unpin + Clone + Debug + PartialEq + Eq + From<aws_sdk_kinesis::types::Record>
    }

    fields! { Written => path: String, op: Op, request: Value, outcome: Result<Value, Value>, }
    patterns! { Written => Written { path, op, request, outcome }, }
    implements! { Written => Send + Sync + Unpin + Clone + Debug }

    implements! { faults::Scope => Send + Sync + Unpin + Debug }
    calls! { faults::Scope =>
        shard(a: faults::Scope, b: impl Into<String>) -> faults::Scope;
        saying(a: faults::Scope, b: impl Into<String>) -> faults::Scope;
        first(a: faults::Scope, b: usize) -> faults::Scope;
        nth(a: faults::Scope, b: usize) -> faults::Scope;
        some(a: faults::Scope, b: u64, c: u64) -> faults::Scope;
        fail(a: faults::Scope, b: AwsError) -> Rule;
        apply_then_fail(a: faults::Scope, b: AwsError) -> Rule;
        delay(a: faults::Scope, b: Duration) -> Rule;
        hold(a: faults::Scope) -> Rule;
        hang(a: faults::Scope) -> Rule;
        disconnect(a: faults::Scope) -> Rule;
        replace_body(a: faults::Scope, b: impl Into<Vec<u8>>) -> Rule;
        date(a: faults::Scope, b: SystemTime) -> Rule;
        edit(a: faults::Scope, b: impl Fn(&mut Value) + Send + Sync + 'static) -> Rule;
        fail_entries(a: faults::Scope, b: impl IntoIterator<Item = usize>, c: AwsError) -> Rule;
    }

    functions! { kinesis_stream_testing => unique(a: &str) -> String; }

    mod reexports {
        use kinesis_stream_testing::faults::{Call, AwsError, Rule, Faults};
    }
}
