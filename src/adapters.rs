//! Adapters between a stream of deliveries and the user's sink. They run only while they are polled, and know the
//! engine only through [`holder`](crate::delivery::holder), which has the rules for a new one.
//!
//! 1. [`batches`]: many records at a time, over [`batch_builder`] and [`batch`] (what the user gets).
//! 2. [`process`]: settles batches as a handler answers, over [`batch_parts`], [`batch_failures`], [`evidence`],
//!    [`trials`], [`halving_pace`] and [`part_retries`].
//! 3. [`buffer_by`]: parallel work in the order of each key, over [`keyed_work`], [`key_queues`], [`key_room`],
//!    [`waiting`], [`frontiers`] and [`overtaking`]. The shards share its [`slots`], over [`slot_queue`] and [`lead`].
//! 4. [`split`]: one delivery into another, many or none. [`fold`]: many into one value, over [`shard_folds`]
//!    and [`fold_panics`].
//! 5. [`resequencer`]: whole records in the order of their shard, over [`lane`]. It is part of `batches` and
//!    `buffer_by`, and a stream in [`resequence`].
//! 6. [`map_retrying`] and [`handle`]: a function for each delivery, over [`calls`], [`retry_queue`] and
//!    [`handler_error`].
//! 7. [`delivery_stream_ext`]: these adapters on every stream of deliveries, and `close_on` on a [`closable`] one.
//! 8. [`chunks`]: chunks of any stream, for what a pipeline made of deliveries.
//! 9. [`transactions`]: `process` for a sink that stores rows and position together, over [`blame`] and [`throttle`].
//! 10. `gate`: what waits before the archive, while its memory is full or a shard has a commit queued.

pub(crate) mod batch;
mod batch_builder;
pub(crate) mod batch_failures;
mod batch_parts;
pub(crate) mod batches;
pub(crate) mod blame;
pub(crate) mod buffer_by;
mod calls;
pub(crate) mod chunks;
mod closable;
pub(crate) mod delivery_stream_ext;
mod evidence;
pub(crate) mod fold;
mod fold_panics;
mod frontiers;
#[cfg(feature = "object-store")]
pub(crate) mod gate;
mod halving_pace;
pub(crate) mod handle;
pub(crate) mod handler_error;
mod held_parts;
mod kept_slot;
mod key_queues;
mod key_room;
mod keyed_work;
mod lane;
mod lead;
pub(crate) mod map_retrying;
mod measure;
mod overtaking;
mod part_retries;
pub(crate) mod process;
pub(crate) mod resequence;
mod resequencer;
mod retry_queue;
pub(crate) mod shard_folds;
mod slot_queue;
mod slots;
pub(crate) mod split;
mod standstill;
mod throttle;
pub(crate) mod transactions;
mod trials;
mod waiting;
