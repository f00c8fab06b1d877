//! What the stream, the steps behind it and the shards tell each other about the user's pipeline.

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize, Ordering},
};

use tokio::time::Instant;
use tokio_util::task::TaskTracker;

use crate::state::{
    lifecycle::{abandoned_deliveries::AbandonedDeliveries, input_end::InputEnd},
    progress::intake::SinkIntakeWatch,
    waiting_shards::WaitingShards,
};

/// The shape of the pipeline and the work under way in it, which decide when it flushes, settles and ends.
#[derive(Debug, Default)]
pub(crate) struct PipelineState {
    /// The polls of parallel calls that are under way, which nothing can cancel.
    pub(crate) parallel_polls: TaskTracker,
    /// How many holders of records keep a bounded read open.
    ///
    /// A holder decrements the count with `Release` and the stream loads it with `Acquire`. So a stream that reads zero
    /// also sees every record that the holders nacked.
    pub(crate) pending_work: AtomicUsize,
    /// The last lease that was taken ends with the process.
    pub(crate) leases_in_memory: AtomicBool,
    /// The pipeline ends in `handle`.
    pub(crate) ends_in_handle: AtomicBool,
    /// The pipeline ends in `process_chunks`.
    pub(crate) ends_in_process_chunks: AtomicBool,
    pub(crate) abandonment: AbandonedDeliveries,
    pub(crate) waiting_shards: WaitingShards,
    pub(crate) input_end: Arc<InputEnd>,
    /// The pipeline has a `split_each`.
    pub(crate) has_split_each: AtomicBool,
    /// A record was settled that only its error carries.
    pub(crate) has_skipped_a_record: AtomicBool,
    /// An error has overtaken parts that `split_each` held back.
    pub(crate) has_overtaken_parts: AtomicBool,
    /// The last record went into a batch, and the stream is polled again at once, without code of the user in between.
    pub(crate) is_filling_batch: AtomicBool,
    /// The last poll of the stream has yielded an item.
    pub(crate) awaits_next_poll: AtomicBool,
    /// The last stage of the pipeline that a delivery has reached.
    pub(super) last_stage: AtomicU8,
    /// The intake of the resequencer that a delivery has reached last.
    pub(super) intake: Mutex<Option<SinkIntakeWatch>>,
    /// The number of the stream's last request to flush.
    pub(crate) flush_request: AtomicU64,
    /// The serial number of the shard whose set last moved a checkpoint, and when. None if that shard has failed since.
    pub(crate) last_commit: Mutex<Option<(usize, Instant)>>,
}

impl PipelineState {
    /// Whether the last step promises to lose no record that is given up: a drain waits for dead letters (A7), and a
    /// record that an error carries stays unsettled until the program has handled the error (Z7).
    pub(crate) fn protects_given_up_records(&self) -> bool {
        self.ends_in_handle.load(Ordering::Relaxed) || self.ends_in_process_chunks.load(Ordering::Relaxed)
    }
}
