//! Decides which instance reads which shard.
//!
//! This module contains two of a subscription's tasks. The [`coordinator`] lists the shards, takes their leases and
//! starts their readers, as the [`planner`] decides. The [`renewer`] maintains the held leases: it renews them, stores
//! checkpoints and releases them. The other files contain the rules that the two tasks use. The rules are pure: callers
//! pass the time in.
//!
//! Read in this order:
//!
//! 1. [`lineage`]: which shards may be read now, given splits and merges.
//! 2. [`shard_list`]: which shards exist, combined from several listings.
//! 3. [`expiry`]: which leases of other instances have expired.
//! 4. [`balance`]: which leases to request from other instances.
//! 5. [`planner`]: turns these rules into actions; and [`coordinator`]: the task that performs the actions.
//! 6. [`renewer`] with [`due_queue`]: the task that renews this instance's leases, stores checkpoints and releases
//!    leases.
//! 7. [`first_read`]: logs an error if the lease table has never been read.
//!
//! `subscription` starts both tasks. No lower layer of the crate imports from this module.

pub(crate) mod balance;
pub(crate) mod coordinator;
pub(crate) mod due_queue;
pub(crate) mod expiry;
pub(crate) mod first_read;
pub(crate) mod lineage;
pub(crate) mod planner;
pub(crate) mod renewer;
pub(crate) mod shard_list;
