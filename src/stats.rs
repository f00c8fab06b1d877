//! The statistics of subscriptions and publishers.
//!
//! [`StatsHandle`](crate::StatsHandle) takes a [`SubscriptionStats`] snapshot, which has a [`ShardStats`] for each
//! shard. [`PublishStats`] is the counterpart for a [`PublishSink`](crate::PublishSink). The other types are parts of
//! these, of a [`Health`](crate::Health) or of a [`CloseReport`](crate::CloseReport).

pub use crate::{
    monitoring::status::{
        health::Stall,
        stats::{ErrorCounts, LeaseCounts, OngoingFailure, ShardState, ShardStats, SinkFailure, SubscriptionStats},
    },
    publishing::stats::{PublishFailures, PublishStats},
    types::{
        close_report::{OpenShard, PeerShard},
        crash_loop::CrashLoop,
    },
};
