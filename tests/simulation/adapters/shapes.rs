//! Pipelines that change the shape of records: parts, keyed batches, folds and windows (A9 to A11, B7, B8, Z4).

mod folds;
mod groups;
mod parts;
mod windows;

use crate::{FanOut, KinesisStream, simulation::model::harness::horizon};

/// With polling, and with enhanced fan-out.
pub(crate) fn modes() -> [KinesisStream; 2] {
    [horizon(), horizon().fan_out(FanOut::registered("shapes"))]
}
