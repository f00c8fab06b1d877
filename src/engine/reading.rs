//! Reads one shard, by polling or with enhanced fan-out. `coordination/` starts a reader after taking a lease, and
//! `subscription/` consumes the reader's pages.
//!
//! Suggested reading order:
//!
//! - [`read_source`]: the source of a reader's records, either a shard iterator or a fan-out subscription. The rest of
//!   the reader is the same for both.
//! - [`reader`]: the read loop. It reads pages, and opens a new source when the old source ends. Its submodule
//!   `failures` handles throttles, expired iterators, refused checkpoints and other failed calls. `fan_out` receives
//!   the events of a fan-out subscription, and `sink` queries the sink for the start position.
//! - [`read_ahead`]: turns the reader into a stream of pages that stays one page ahead of the user.
//! - [`page_facts`]: decides whether to continue, reopen, stop or end after a page.
//! - [`quiet`]: decides how far a new iterator may skip ahead over a stretch without records.
//! - [`pacing`]: decides when the next read may be sent.
//! - [`quota_share`]: decides how much of the shard's quota a lagging reader leaves to other consumers.
//! - [`read_size`]: decides how many records a read requests.
//! - [`catch_up`]: makes a lagging reader wait for its catch-up turn.
//! - [`giving_up`]: decides whether a reader whose calls fail retries or gives up.
//! - [`slow_reads`]: detects a shard that lags because its reads request too few records.
//! - [`refused_position`]: confirms that Kinesis refuses a checkpoint.
//! - [`settled_record`]: handles the checkpoint's own record, which the first read returns again.
//! - [`reread`]: reads one acknowledged record again, for a probe.
//! - [`shard_end`]: the backoff while the end of a shard is unconfirmed.
//! - [`stuck_iterator`]: detects an expired checkpoint whose iterator never returns records.
//! - [`expired_position`]: detects an expired checkpoint whose iterator continues at the oldest record.
//! - [`feed`]: one fan-out subscription to a shard. It buffers one event, and ends if it is silent or is not drained.
//! - [`small_events`]: keeps a quiet shard's events flowing while other shards have a backlog.
//! - [`refusals`]: classifies refused fan-out subscriptions.
//! - [`consumer`]: registers the enhanced fan-out consumer.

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
pub(crate) mod reread;
pub(crate) mod settled_record;
pub(crate) mod shard_end;
pub(crate) mod slow_reads;
mod small_events;
pub(crate) mod stuck_iterator;
