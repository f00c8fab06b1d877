//! Where shards open and where reading stops.

pub(super) mod exactly_once;
mod exits;
mod fast_clock;
mod first_start;
mod forced_start;
mod from_rows;
mod host_clock;
pub(super) mod lost_checkpoints;
mod opening;
mod opening_position;
mod recreated_streams;
mod seeks;
mod stop_at;
mod stop_at_tip;
