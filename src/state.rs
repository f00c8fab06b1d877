//! What the tasks of one subscription share. The tasks live in the folders above: `coordination/`, `reading/`,
//! `dead_letters/` and `subscription/`, and the ackers in `delivery/`. They meet only here.
//!
//! Read in this order:
//!
//! - [`context`]: the state that all tasks of one subscription share, with [`lifecycle`] and [`wakeups`],
//! - [`shard`]: the state of one shard, behind one lock,
//! - [`assignment`]: whether a shard is still this instance's; [`nack`]: what becomes of a record that is nacked,
//! - [`tracker`]: which deliveries of a shard are settled, and how far its checkpoint may move (the watermark),
//! - [`stage`]: how far a delivery has come in its pipeline,
//! - [`page`]: the records of one read, with `open_aggregate`, the user records of an aggregated one,
//! - [`events`] and [`dead_letter_queue`]: what goes back to the stream and to the dead-letter writer,
//! - [`shard_queue`]: the queue of both, from which one shard's records can be dropped,
//! - [`evidence`]: what shows that a function of the user's works; [`panics`]: what follows if one panics,
//! - [`breaker`], over [`streak`] and [`probes`], [`sink_watch`] and [`pauses`]: whether the sink takes records,
//! - [`watchdog`]: whether a shard waits, and why,
//! - [`siblings`]: what it shares with the other subscriptions of its consumer,
//! - [`read_health`]: whether this instance can read,
//! - [`settlement`]: how `buffer_by_key` learns the outcome of a record,
//! - [`service_clock`]: what time the service shows,
//! - [`retention`]: how long the stream keeps records,
//! - [`verdicts`]: what handlers decided, for tests of consumers,
//! - [`traces`]: spans for tracing systems,
//! - [`snapshot`]: the statistics, taken from all of these.

pub(crate) mod abandonment;
pub(crate) mod assignment;
pub(crate) mod breaker;
pub(crate) mod context;
pub(crate) mod dead_letter_queue;
pub(crate) mod distribution;
pub(crate) mod events;
pub(crate) mod evidence;
pub(crate) mod input_end;
pub(crate) mod intake;
#[cfg(test)]
mod interleavings;
pub(crate) mod lease_reads;
pub(crate) mod lifecycle;
pub(crate) mod nack;
mod open_aggregate;
pub(crate) mod page;
pub(crate) mod page_entry;
pub(crate) mod panics;
pub(crate) mod pauses;
pub(crate) mod probes;
pub(crate) mod push_consumer;
pub(crate) mod read_health;
pub(crate) mod retention;
pub(crate) mod service_clock;
pub(crate) mod settlement;
pub(crate) mod shard;
pub(crate) mod shard_queue;
pub(crate) mod siblings;
pub(crate) mod sink_calls;
pub(crate) mod sink_watch;
pub(crate) mod snapshot;
pub(crate) mod stage;
pub(crate) mod streak;
pub(crate) mod traces;
pub(crate) mod tracker;
pub(crate) mod verdicts;
pub(crate) mod wakeups;
pub(crate) mod watchdog;
