//! Every decision about a sink that stores positions (Z1, Z4), as functions of plain facts.
//!
//! **The sink is the record of progress.** A lease row only adds what the sink cannot know: a seek, and for a sink of
//! the user's, where the consumer began and which records had no rows.
//!
//! | file | decides |
//! |---|---|
//! | [`progress`] | what a sink holds for a shard, and what a note changes in that |
//! | [`place`] | where one shard begins or resumes |
//! | [`family`] | whether the sink has all of its ancestors, and which shards to ask the sink about |
//! | [`opening`] | what the sink and the lease row store when a shard opens |
//! | [`cover`] | which records the position of a batch or a fold may cover |

pub(crate) mod coverage;
pub(crate) mod lineage_snapshot;
pub(crate) mod opening;
pub(crate) mod progress;
pub(crate) mod start_point;
