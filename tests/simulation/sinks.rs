//! Sinks that are slow, hung, down or at their limit (B1 to B6, B13), behind every adapter, with polling and with
//! enhanced fan-out.

mod backfills;
pub(super) mod database;
mod outages;
mod overload;
mod pauses;
mod random;
mod slow;
