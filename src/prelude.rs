//! Everything that a pipeline needs, in one import: `use kinesis_stream::prelude::*;`
//!
//! The prelude has the types of this crate that pipelines name, the combinators of [`futures`], and what those lack:
//! [`buffer_by_key`] and [`buffer_by_shard`](DeliveryStreamExt::buffer_by_shard), [`chunks_timeout`] and
//! [`try_chunks_timeout`].
//! Do not also import the `StreamExt` of tokio-stream: it hides that of `futures`, or makes `.map` and `.next`
//! ambiguous.
//!
//! Which combinator to use:
//!
//! | to | use | an error of the stream or the handler |
//! |---|---|---|
//! | call a function for each record, and have it settled | [`handle`](DeliveryStreamExt::handle) | ends the pipeline; one from the function retries the record |
//! | map through a function that can fail | [`map_retrying`](DeliveryStreamExt::map_retrying) | is passed on; one from the function retries the item |
//! | work on many records at once | [`try_for_each_concurrent`] | ends the pipeline |
//! | do so and handle every error yourself | [`for_each_concurrent`] | reaches your function |
//! | pass results on as they complete | [`try_buffer_unordered`] | is passed on |
//! | pass results on in order | [`try_buffered`], [`buffered`] | is passed on |
//! | work on many keys at once, on each key in order | [`buffer_by_key`] | is passed on |
//! | make many items of a record, or none | [`split_each`](DeliveryStreamExt::split_each), [`filter_acking`](DeliveryStreamExt::filter_acking) | is passed on |
//! | write files | [`fold_by_shard`](DeliveryStreamExt::fold_by_shard) | is passed on |
//! | write batches | [`batches`] | is passed on |
//! | write batches and have them settled | [`batches`] and [`process`] | ends the pipeline; one from the handler halves the batch |
//! | collect results into chunks | [`try_chunks_timeout`] | comes after the items before it |
//! | write those chunks and have them settled | [`process_chunks`](crate::TryChunksTimeout::process_chunks) | ends the pipeline; one from the handler halves the chunk |
//! | write those chunks and settle them yourself | [`try_for_each_chunk`](crate::TryChunksTimeout::try_for_each_chunk) | ends the pipeline, after the chunks before it |
//! | collect any items into chunks | [`chunks_timeout`], [`ready_chunks`] | is inside the chunk |
//! | feed a sink | [`forward`] | ends the pipeline |
//!
//! [`try_for_each_concurrent`]: TryStreamExt::try_for_each_concurrent
//! [`for_each_concurrent`]: StreamExt::for_each_concurrent
//! [`try_buffer_unordered`]: TryStreamExt::try_buffer_unordered
//! [`try_buffered`]: TryStreamExt::try_buffered
//! [`buffered`]: StreamExt::buffered
//! [`buffer_by_key`]: DeliveryStreamExt::buffer_by_key
//! [`batches`]: Subscription::batches
//! [`process`]: Batches::process
//! [`chunks_timeout`]: ChunkStreamExt::chunks_timeout
//! [`try_chunks_timeout`]: TryChunkStreamExt::try_chunks_timeout
//! [`ready_chunks`]: StreamExt::ready_chunks
//! [`forward`]: StreamExt::forward
//!
//! If a pipeline ends at an error, or is dropped, the library redelivers the records that it held. An error of the
//! class [`Record`](crate::ErrorClass::Record) is different: it carries its record, which counts as settled.
//!
//! ```
//! use kinesis_stream::prelude::*;
//! # async fn store(quake: &[u8]) -> Result<usize, KinesisError> { Ok(1) }
//!
//! async fn count(quakes: Subscription) -> Result<usize, KinesisError> {
//!     quakes
//!         .tolerant()
//!         .map_ok(async |delivery| {
//!             let rows = store(delivery.payload()).await?;
//!             delivery.ack();
//!             Ok(rows)
//!         })
//!         .try_buffer_unordered(64)
//!         .try_fold(0, async |sum, rows| Ok(sum + rows))
//!         .await
//! }
//! ```
//!
//! `docs/cookbook.md` in the repository has more recipes.

pub use futures::{FutureExt, SinkExt, Stream, StreamExt, TryFutureExt, TryStreamExt, future, sink, stream};

/// The former name of [`ChunkStreamExt`], which new programs use.
pub use crate::ChunkStreamExt as StreamTimeoutExt;
pub use crate::{
    Acker, Batch, BatchFailures, Batches, ChunkStreamExt, CloseReport, Closer, Commit, ConnectedKinesisBroker,
    Delivery, DeliveryStreamExt, ErrorClass, FanOut, HandlerError, KinesisBroker, KinesisError, KinesisPosition,
    KinesisStream, OnDrop, Outgoing, PublishError, PublishOrder, PublishSink, PublishTo, Publisher, Seeker,
    SequenceNumber, ShardId, StatsHandle, Subscription, TryChunkStreamExt, TryMapError, commit_all,
};
