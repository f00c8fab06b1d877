//! Builds the pipeline of a scene, with default settings.

use std::{convert::Infallible, sync::Arc};

use bytes::Bytes;
use futures::{
    FutureExt, StreamExt, TryStreamExt,
    channel::mpsc,
    future::{LocalBoxFuture, ready},
    stream::{self, BoxStream},
};

use super::{
    bucket::{Bucket, Rows},
    scene::{Sink, Step},
    world::{Row, World},
};
use crate::{
    Batch, Batches, DatabaseSink, Delivery, DeliveryStreamExt, KinesisError, KinesisStream, Subscription,
    simulation::{
        model::harness::{millis, reliable, seconds},
        positions::exactly_once::sink::Sink as Database,
    },
    sinks::{
        archive::{Archive, Files},
        database::recovery::FaultKind,
    },
};

type Flow = BoxStream<'static, Result<Delivery, KinesisError>>;

/// Subscribes, and runs the pipeline until it ends.
pub(super) fn run(world: Arc<World>) -> LocalBoxFuture<'static, Result<(), KinesisError>> {
    async move {
        let world = &world;
        let write = async |item: &Delivery| world.write(vec![Row::of(item)]).await;
        let settle = async |item: Delivery| {
            match write(&item).await {
                Ok(()) => item.ack(),
                Err(failure) => item.nack_because(failure),
            }
            Ok(())
        };
        let write_batch = async |batch: Arc<Batch>| world.write(batch.iter().map(Row::of).collect()).await;
        match world.scene.sink {
            Sink::Handle(n) => flow(world, reliable()).await.handle(n, write).await,
            Sink::HandleWithTimeout(n) => flow(world, reliable()).await.handle(n, write).timeout(seconds(5)).await,
            Sink::HandleInKeyOrder(n) => flow(world, reliable()).await.handle(n, write).in_key_order().await,
            Sink::BufferByKey(n) => flow(world, reliable()).await.buffer_by_key(n, settle).try_collect().await,
            Sink::BufferByShard(n) => flow(world, reliable()).await.buffer_by_shard(n, settle).try_collect().await,
            Sink::Process { n, size } if world.scene.steps.is_empty() => {
                subscribe(world, reliable()).await.batches_by_shard(size)?.process(n, write_batch).await
            }
            Sink::Process { n, size } => batches(world, size).await.process(n, write_batch).await,
            Sink::InOrder { n, size } => batches(world, size).await.process(n, write_batch).in_order().await,
            Sink::Database(size) => database(world, size).await,
            Sink::Archive(memory) => {
                let archive = Archive::new(Arc::new(Bucket::new(world)), "");
                let files = Files::new(Rows::default).max_wait(millis(500)).max_total_bytes(memory);
                archive.write(flow(world, archive.resume(reliable())).await, files).await
            }
        }
    }
    .boxed_local()
}

async fn database(world: &Arc<World>, size: usize) -> Result<(), KinesisError> {
    let sink = DatabaseSink::new(Database::default()).batch_size(size)?;
    let items = flow(world, sink.resume(reliable())).await;
    let world = Arc::clone(world);
    let written = sink.write(items, async move |_, items| {
        world
            .write(items.iter().map(Row::of).collect())
            .await
            .map_err(|failure| FaultKind::Unknown.with_reason(failure))
    });
    Box::pin(written).await
}

async fn subscribe(world: &World, stream: KinesisStream) -> Subscription {
    let me = world.harness.instance("me");
    me.service.apply_quotas();
    me.subscribe(stream).await
}

async fn batches(world: &Arc<World>, size: usize) -> Batches<Flow> {
    flow(world, reliable()).await.batches(size).unwrap()
}

/// A subscription with the steps of the scene.
async fn flow(world: &Arc<World>, stream: KinesisStream) -> Flow {
    let source = subscribe(world, stream).await.boxed();
    world.scene.steps.iter().fold(source, |flow, step| apply(Arc::clone(world), flow, *step))
}

fn apply(world: Arc<World>, flow: Flow, step: Step) -> Flow {
    match step {
        Step::MapRetrying(n) => {
            let look_up =
                async move |item: &Delivery| world.try_look_up(Row::of(item)).await.map(|()| item.payload().clone());
            flow.map_retrying(n, look_up).boxed()
        }
        Step::BufferByKey(n) => {
            let look_up = move |item| pass_or_nack(Arc::clone(&world), item).map(Ok).boxed();
            flow.buffer_by_key(n, look_up).try_filter_map(|passed| ready(Ok(passed))).boxed()
        }
        Step::BufferUnordered(n) => flow.map(move |item| pass(Arc::clone(&world), item)).buffer_unordered(n).boxed(),
        Step::Split(parts) => {
            flow.split_each(move |whole: &Bytes| Ok::<_, Infallible>(vec![whole.clone(); parts])).boxed()
        }
        Step::Resequence => flow.resequence().boxed(),
        Step::SelectAll => stream::select_all([flow]).boxed(),
        Step::Channel(size) => {
            let (sender, receiver) = mpsc::channel(size);
            drop(tokio::spawn(flow.map(Ok).forward(sender)));
            receiver.boxed()
        }
    }
}

async fn pass<T>(world: Arc<World>, item: T) -> T {
    world.look_up().await;
    item
}

async fn pass_or_nack(world: Arc<World>, item: Delivery) -> Option<Delivery> {
    match world.try_look_up(Row::of(&item)).await {
        Ok(()) => Some(item),
        Err(failure) => {
            item.nack_because(failure);
            None
        }
    }
}
