//! The state of one shard, for as long as the subscription lives: who holds its lease, and which of its records were
//! read, delivered, settled and covered by a stored checkpoint.
//!
//! Read in this order:
//!
//! - `inner`: the state and its lock,
//! - `lease_term`: one holding of the lease. It decides the next store call: store a checkpoint, renew, or release,
//! - `store_op`: the store calls,
//! - `view`: a snapshot that answers questions,
//! - `reader_side`: the steps of the reader and its pages,
//! - `consumer_side`: the steps of the stream and its deliveries: `deliver`, `ack` and `commit`,
//! - `blockage`: whether the shard waits for its records to be settled, and a chunk may hold them,
//! - `nacked`: a record from its nack to its redelivery or its end,
//! - `unresolved`: the records that a reliable subscription has yielded in an error,
//! - `exit`: how the shard is left,
//! - `order_side`: the steps of resequencers, and of sinks that store positions,
//! - `ack_set_side`: the steps of sets; `ack_set_retries`: when a failed one is read again, and whether its failure lasts,
//! - `inherited_acks`: the steps of `remember_acks`,
//! - `sink_side`: the claims and notes of a sink,
//! - `denial` and `rivalry`: the failures of a sink that need a person,
//! - `watchdog_side`: the steps of the watchdog,
//! - `store_side`: the steps of the coordinator, which opens and closes the shard, and of the renewer,
//! - `write_failure`: since when the writes to the lease row have been failing,
//! - `status_side`: statistics, the close report, and warnings,
//! - `shards`: all shards of the subscription.
//!
//! **One lock per shard, short steps.** Every task that works on the shard changes this state in short steps under one
//! lock, and none waits while it holds the lock.
//!
//! **A ticket is a record's position within a generation,** which is one opening of the shard. A call that arrives with
//! a ticket of an earlier generation is stale and changes nothing.

mod ack_set_retries;
mod ack_set_side;
mod blockage;
mod claim_conflict;
mod consumer_side;
mod counts;
mod inherited_acks;
mod inner;
mod lasting_sink_failure;
mod lease_term;
mod leave;
mod nacked;
mod order_side;
mod reader_side;
mod shards;
mod sink_side;
mod status_side;
mod store_op;
mod store_side;
mod unresolved;
mod view;
mod watchdog_side;
mod write_failure;

pub(crate) use crate::state::shard::{
    blockage::{Blockage, ChunkFit, DeliveryProgress},
    consumer_side::{ClockReading, DeliveryDecision, PendingCommit, UnsettledSummary},
    counts::ShardCounts,
    inner::{GenerationOver, Shard, ShardOpening},
    lease_term::{TIMER_SLACK, remembered_acks::AfterDiscard},
    leave::LeaveReason,
    nacked::Recipient,
    shards::Shards,
    store_op::StoreOp,
    store_side::{InFlightOp, NextOp, OpenCause, OpenedGeneration},
    view::ShardView,
};
