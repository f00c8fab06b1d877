//! Whole pipelines, judged by what their sink holds: any steps may stand before a sink (Z5, A12).
//!
//! [`steps`] has the steps and the sinks that the tests combine.

mod agreement;
mod archive;
mod backlog;
mod crash_loops;
mod database;
mod deploys;
mod drop_endings;
mod drops;
mod ending_errors;
mod folders;
mod folds;
mod guards;
mod held_parts;
mod inner_reads;
mod job_ends;
mod last_items;
mod leftovers;
mod losses;
mod matrix;
mod order;
mod outages;
mod overtaken;
pub(super) mod pairs;
mod panics;
mod plain;
mod recoveries;
mod rejections;
mod retries;
mod rivals;
mod spellings;
mod stalls;
mod starts;
pub(super) mod steps;
mod stops;
mod table;
mod targets;
mod trials;
mod two_sinks;
pub(super) mod windows;
