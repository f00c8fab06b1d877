//! The adapters on a subscription.

mod batches;
mod buffer_by_key;
mod chunk_calls;
mod chunk_flushes;
mod handle;
mod map_retrying;
mod parallel_calls;
mod parallel_decoding;
mod process;
mod process_chunks;
mod resequence;
pub(super) mod shapes;
mod slot_waits;
mod tolerant;
