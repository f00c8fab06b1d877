//! Whole pipelines, judged by what their sink holds: any steps may stand before a sink (Z5, A12).
//!
//! [`steps`] has the steps and the sinks that the tests combine.

mod archive;
mod folds;
mod retries;
mod steps;
mod table;
mod two_sinks;
mod windows;
