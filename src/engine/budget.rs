//! Limits the bytes that a subscription holds, and decides which read may start (rule A5 in `docs/semantics.md`).
//!
//! - `admission`: the [`ReadBudget`] that the shards of a subscription share, and the [`ReadGrant`] that accounts first
//!   for a read and then for its page.
//! - `estimate`: the [`Forecast`] of a read's response size. Pure logic.
//! - `parked`: tracks the pages that their shard cannot deliver yet, and decides when they count as stalled.
//! - `returned`: the [`WaitingBytes`] counter for records that wait in an adapter or were returned to the library.
//! - `share`: the rule by which shards divide those bytes and their other shared limits.
//! - `turns`: decides which lagging shards may read while the sink is the bottleneck.
//!
//! `admission` and `estimate` limit the pages that have been read but not yet delivered; start with `admission`.
//! `returned` limits the delivered records that no handler is working on.
//!
//! **Held bytes are bytes that have not been delivered yet,** counted in whole pages. Deliveries that the user holds
//! are limited by `max_in_flight` instead. Their memory belongs to the user, even when a single record keeps its whole
//! page alive. If deliveries counted against the budget, a batch could wait forever for records that do not fit because
//! of the records it already holds. Each record counts with its data, its partition key and [`RECORD_OVERHEAD`], so a
//! page of empty records also has a size.

mod admission;
mod estimate;
mod parked;
mod returned;
mod share;
mod turns;

/// The bytes that a held record uses in addition to its data and partition key: its other fields and all field names in
/// the response, plus its entry in the record list.
pub(crate) const RECORD_OVERHEAD: usize = 192;

pub(crate) use self::{
    admission::{AdmissionPosition, ReadBudget, ReadGrant},
    estimate::{Forecast, MAX_RESPONSE_BYTES, records_that_fit},
    returned::{ShardWaitingBytes, WaitingBytes, WaitingBytesGuard},
    share::{ShardCount, SharedLimitUsage},
    turns::{CatchUpTurn, CatchUpTurns, MAX_TURN_BYTES},
};
