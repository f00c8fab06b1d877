//! Runs a case on a paused clock. This file may use only what the last release has.

use std::{io, slice, sync::Arc};

use aws_credential_types::{Credentials, provider::SharedCredentialsProvider};
use aws_smithy_runtime_api::client::http::SharedHttpClient;
use futures::{channel::mpsc, stream::BoxStream};
use kinesis_stream::{Bytes, DatabaseSink, LeaseStore, MemoryLeaseStore, SdkConfig, SinkPosition, prelude::*};
use tokio::{
    task::JoinSet,
    time::{Duration, timeout},
};

use crate::{
    case::{Case, Ending, Program, Setting, Step},
    database::{MemoryDatabase, States},
    functions::{Functions, Held, ItemId, spend},
    outcome::{End, Outcome},
    target::Target,
};

type Items<T = ItemId> = BoxStream<'static, Result<Delivery<T>, KinesisError>>;

pub(crate) fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap()
}

pub(crate) fn broker(client: SharedHttpClient, leases: impl LeaseStore) -> KinesisBroker {
    let config = SdkConfig::builder()
        .behavior_version(aws_config::BehaviorVersion::latest())
        .region(aws_config::Region::new("us-east-1"))
        // The HTTP client answers in this process, and opens no socket.
        .endpoint_url("http://127.0.0.1")
        .credentials_provider(SharedCredentialsProvider::new(Credentials::new("test", "test", None, None, "test")))
        .http_client(client)
        .build();
    // The owner's name seeds a subscription's jitter, so a fixed name makes it repeat. A publisher's jitter is random.
    KinesisBroker::from_config(config).owner_id("test").lease_store(leases)
}

pub(crate) fn play(case: &Case) -> Outcome {
    runtime().block_on(async {
        let world =
            World { stream: case.stream.start(), leases: MemoryLeaseStore::new(), database: MemoryDatabase::default() };
        for program in &case.earlier {
            watch(&world, program).await;
        }
        let (functions, mut outcome) = watch(&world, &case.program).await;
        // A healthy backfill finds out what the program has left to its next start.
        let ending = match case.program.ending {
            Ending::Database => Ending::Database,
            Ending::Relay(_) => Ending::Relay(32),
            _ => Ending::Handle(32),
        };
        let backfill = Case::new(0, &[], ending, 0).with(&[Setting::StopAtTip]).program;
        let (next, _) = watch(&world, &backfill).await;
        outcome.lost = functions.lost(&next, &case.stream.shards);
        outcome.repeated = functions.repeated(&next);
        outcome.overtaken = functions.overtaken(&next);
        outcome
    })
}

/// What outlasts a start of the program.
struct World {
    stream: SharedHttpClient,
    leases: MemoryLeaseStore,
    database: MemoryDatabase,
}

async fn watch(world: &World, program: &Program) -> (Arc<Functions>, Outcome) {
    let functions = Arc::new(Functions::new(program.clone()));
    let target = Target::new(Arc::clone(&functions));
    let broker = broker(target.client(world.stream.clone()), world.leases.clone());
    let mut tasks = JoinSet::new();
    let run = Box::pin(run(broker, world.database.clone(), &functions, &mut tasks));
    let end = match timeout(Duration::from_secs(program.watched_seconds), run).await {
        Ok(Ok(())) => End::Ok,
        Ok(Err(error)) => End::Error(error.to_string()),
        Err(_) => End::Running,
    };
    target.disconnect();
    let outcome = functions.outcome(end);
    (functions, outcome)
}

async fn run(
    broker: KinesisBroker,
    database: MemoryDatabase,
    functions: &Arc<Functions>,
    tasks: &mut JoinSet<()>,
) -> Result<(), KinesisError> {
    let program = &functions.program;
    let broker = broker.connect().await?;
    let sink = DatabaseSink::new(database);
    let mut stream = KinesisStream::new("quakes").initial_position(KinesisPosition::horizon());
    for setting in &program.settings {
        stream = apply(stream, *setting, Arc::clone(functions));
    }
    if program.ending == Ending::Database {
        stream = sink.resume(stream);
    }
    let mut records = broker.subscribe(stream).await?;
    for setting in &program.settings {
        if let Setting::CloseAfter(millis) = setting {
            records = records.close_on(Arc::clone(functions).stop_after(*millis));
        }
    }
    let mut items = records.tolerant().decode_each(|data: &Bytes| io::Result::Ok(ItemId::of_record(data))).boxed();
    for step in &program.steps {
        items = add_step(items, *step, Arc::clone(functions), tasks);
    }
    let counter = Arc::clone(functions);
    let items = items.map_ok(move |item| item.map(|id| counter.hold(id))).boxed();
    let result = finish(items, &broker, &sink, functions).await;
    broker.shutdown().await;
    result
}

fn apply(stream: KinesisStream, setting: Setting, functions: Arc<Functions>) -> KinesisStream {
    match setting {
        Setting::Latest => stream.initial_position(KinesisPosition::latest()),
        Setting::StopAtTip => stream.stop_at_tip(),
        Setting::ReadsPerSecond(reads) => stream.reads_per_second(reads),
        Setting::MaxInFlight(records) => stream.max_in_flight(records),
        Setting::DrainTimeout(millis) => stream.drain_timeout(Duration::from_millis(millis)),
        Setting::PauseOnOutage => stream.pause_on_outage(),
        Setting::Attempts(attempts) => stream.max_attempts(attempts).dead_letter_with(move |letter| {
            functions.write_letter(ItemId::of_record(letter.record().payload()));
            future::ok::<_, io::Error>(())
        }),
        Setting::EmptySink => stream.resume_from(|_, _| future::ok::<Option<SinkPosition>, io::Error>(None)),
        Setting::CloseAfter(_) | Setting::Timeout(_) => stream,
    }
}

fn timeout_of(program: &Program) -> Option<Duration> {
    program.settings.iter().find_map(|setting| match setting {
        Setting::Timeout(millis) => Some(Duration::from_millis(*millis)),
        _ => None,
    })
}

fn add_step(items: Items, step: Step, functions: Arc<Functions>, tasks: &mut JoinSet<()>) -> Items {
    match step {
        Step::Take(count) => items.take(count).boxed(),
        Step::TakeWhile(count) => {
            let mut left = 0..count;
            items.take_while(move |_| future::ready(left.next().is_some())).boxed()
        }
        Step::TakeUntil(millis) => items.take_until(functions.stop_after(millis)).boxed(),
        Step::UntilIdle(millis) => {
            let timed = tokio_stream::StreamExt::timeout(items, Duration::from_millis(millis));
            tokio_stream::StreamExt::map_while(timed, Result::ok).boxed()
        }
        Step::Split(parts) => {
            items.split_each(move |&id: &ItemId| io::Result::Ok((0..parts).map(move |part| id.part(part)))).boxed()
        }
        Step::BufferUnordered(n, millis) => {
            items.map(move |item| spend(millis).map(|()| item)).buffer_unordered(n).boxed()
        }
        Step::MapRetrying(n, millis) => {
            let limit = timeout_of(&functions.program);
            let look_up = async move |item: &Delivery<ItemId>| functions.look_up(*item.payload(), millis).await;
            let mut step = items.map_retrying(n, look_up);
            if let Some(limit) = limit {
                step = step.timeout(limit);
            }
            step.boxed()
        }
        Step::BufferByKey(n, millis) => items.buffer_by_key(n, move |item| spend(millis).map(|()| Ok(item))).boxed(),
        Step::Resequence => items.resequence().boxed(),
        Step::Channel(capacity) => {
            let (sender, receiver) = mpsc::channel(capacity);
            tasks.spawn(items.map(Ok).forward(sender).map(drop));
            receiver.boxed()
        }
    }
}

async fn finish(
    items: Items<Held>,
    broker: &ConnectedKinesisBroker,
    sink: &DatabaseSink<MemoryDatabase>,
    functions: &Functions,
) -> Result<(), KinesisError> {
    let write_batch = |batch: Arc<Batch<Held>>| async move { functions.write(batch.deliveries()).await };
    let settle = |item: Delivery<Held>| async move {
        match functions.write(slice::from_ref(&item)).await {
            Ok(()) => item.ack(),
            Err(error) => item.nack_because(error),
        }
        Ok::<_, KinesisError>(())
    };
    match functions.program.ending {
        ending @ (Ending::Handle(n) | Ending::InKeyOrder(n)) => {
            let mut handle =
                items.handle(n, async |item: &Delivery<Held>| functions.write(slice::from_ref(item)).await);
            if let Some(limit) = timeout_of(&functions.program) {
                handle = handle.timeout(limit);
            }
            if ending == Ending::InKeyOrder(n) {
                handle = handle.in_key_order();
            }
            handle.await
        }
        Ending::BufferByKey(n) => items.buffer_by_key(n, settle).try_collect().await,
        Ending::ForEach(n) => items.try_for_each_concurrent(n, settle).await,
        Ending::Process(n, size) => items.batches(size)?.process(n, write_batch).await,
        Ending::InOrder(n, size) => items.batches(size)?.process(n, write_batch).in_order().await,
        Ending::Database => {
            let insert =
                async |_: &mut States, rows: &[Delivery<Held>]| functions.write(rows).await.map_err(io::Error::other);
            sink.write(items, insert).await
        }
        Ending::Commits(size) => {
            let commit = |rows: Vec<Delivery<Held>>| async move {
                if functions.write(&rows).await.is_ok() {
                    commit_all(rows).await?;
                }
                Ok(())
            };
            items.try_chunks_timeout(size, Duration::from_millis(50)).try_for_each(commit).await
        }
        Ending::Relay(n) => {
            let target = broker.publisher().sink("target")?;
            let transform = |item: Delivery<Held>| async move {
                if let Err(error) = functions.work_on(slice::from_ref(&item)).await {
                    item.nack_because(error);
                    return Ok(None);
                }
                let key = item.partition_key().unwrap().to_owned();
                let data = serde_json::to_vec(&item.payload().id).unwrap();
                Ok(Some((Outgoing::new(key, data), Acker::from(item))))
            };
            items.buffer_by_key(n, transform).try_filter_map(future::ok).forward(target.sink_err_into()).await
        }
    }
}
