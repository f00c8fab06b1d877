//! How many bytes a subscription may hold, and which read may start (rule A5 in `docs/semantics.md`).
//!
//! - `admission`: the [`ReadBudget`] that the shards of one subscription share, and the [`ReadGrant`] that stands for one read
//!   and then for its page.
//! - `estimate`: the [`Forecast`] of how many bytes a read may bring, a pure value.
//! - `parked`: which of the pages that wait for their shard are stalled.
//! - `returned`: the [`WaitingBytes`] of records that wait in an adapter, or were given back.
//! - `share`: the rule by which shards divide those bytes, and the other bounds that they share.
//! - `turns`: which of the shards that lag may read while the sink is the limit.
//!
//! `admission` and `estimate` bound the pages that were read and not delivered yet; read `admission` first. `returned`
//! bounds the delivered records that no handler has.
//!
//! **Held bytes are bytes that are not delivered yet,** counted by whole pages. `max_in_flight` bounds the deliveries
//! in the user's hands, and their memory belongs to the user, also where one record keeps its whole page in memory. If
//! they counted, a batch would wait forever for records that do not fit beside those that it holds already. Each record
//! counts with its data, its partition key and [`RECORD_OVERHEAD`], so that a page of empty records has a size, too.

mod admission;
mod estimate;
mod parked;
mod returned;
mod share;
mod turns;

/// What a held record takes besides its data and its partition key, in bytes: its other fields and the names of all in
/// the response, and its place in the list of records.
pub(crate) const RECORD_OVERHEAD: usize = 192;

pub(crate) use self::{
    admission::{AdmissionPosition, ReadBudget, ReadGrant},
    estimate::{Forecast, MAX_RESPONSE_BYTES, records_that_fit},
    returned::{ShardWaitingBytes, WaitingBytes, WaitingBytesGuard},
    share::{ShardCount, ShardCountGuard, SharedLimitUsage},
    turns::{CatchUpTurn, CatchUpTurns, MAX_TURN_BYTES},
};
