//! Reading one shard, by polling or by enhanced fan-out. `coordination/` starts a reader when it has taken a lease; its
//! pages go to `subscription/`.
//!
//! Read in this order:
//!
//! - [`place`]: where a reader takes records from: an iterator, or a live subscription to the shard. All else here is
//!   the same for both,
//! - [`reader`]: the loop. It reads pages, and opens a new place when the old one is over. Its child `failures` handles
//!   failed calls: throttled, iterator expired, checkpoint refused. Its child `pushed` takes the events of a
//!   subscription, and its child `sink` asks the sink where to begin,
//! - [`read_ahead`]: the reader as a stream of pages, one page ahead of the user,
//! - [`next`]: what a page means: continue, reopen, stop or end,
//! - [`quiet`]: how far a new iterator may jump over an empty stretch,
//! - [`pacing`]: when the next read may be sent,
//! - [`quota_share`]: how much of the quota a reader that lags leaves to other consumers,
//! - [`read_size`]: how many records it asks for,
//! - [`catch_up`]: whether it has to wait for its turn among the shards that lag,
//! - [`giving_up`]: whether a reader whose calls fail continues or gives up,
//! - [`slow_reads`]: whether the shard lags because its reads ask for few records,
//! - [`refused_position`]: whether the service does not accept a checkpoint,
//! - [`settled_record`]: the record of the checkpoint, which the first read brings once more,
//! - [`shard_end`]: how a reader waits while an end is unconfirmed,
//! - [`stuck_iterator`]: detects a checkpoint older than the retention, whose iterator never finds records,
//! - [`expired_position`]: detects one whose iterator continues at the oldest record,
//! - [`feed`]: one subscription to a shard: buffers an event, and ends if it is silent or not drained,
//! - [`small_events`]: how the events of a quiet shard keep up beside a backlog,
//! - [`refusals`]: what it means that the service refuses a subscription,
//! - [`consumer`]: registers the consumer of enhanced fan-out.

mod catch_up;
pub(crate) mod consumer;
pub(crate) mod expired_position;
pub(crate) mod feed;
pub(crate) mod giving_up;
pub(crate) mod pacing;
pub(crate) mod page_facts;
pub(crate) mod quiet;
pub(crate) mod quota_share;
pub(crate) mod read_ahead;
pub(crate) mod read_size;
pub(crate) mod read_source;
pub(crate) mod reader;
pub(crate) mod refusals;
pub(crate) mod refused_position;
pub(crate) mod settled_record;
pub(crate) mod shard_end;
pub(crate) mod slow_reads;
mod small_events;
pub(crate) mod stuck_iterator;
