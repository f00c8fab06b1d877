//! Listing and reading shards.

mod aggregates;
mod bounds;
mod expired_iterators;
mod failed_reads;
mod fan_out;
mod lineage;
mod listings;
mod memory;
mod pacing;
mod removed_shards;
mod shared_quota;
mod unconfirmed_ends;
