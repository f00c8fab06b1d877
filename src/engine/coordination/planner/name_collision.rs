//! Detects lease rows of another stream of the same name, for example in another region (H7).
//!
//! A row that names the origin of its stream proves that. Without an origin, the only sign is a live instance that
//! holds the row. The instances of a recreated stream also hold such rows, but only until they notice the recreation or
//! their leases expire.

use super::{lasting::LastingProblem, pass_context::PassContext, table::LeaseHolder};
use crate::{
    error::{KinesisError, chain::ErrorChain},
    lease::{Lease, StreamOrigin},
};

/// Advice for error messages: a name collision looks like a recreated stream, and this text explains the fix.
pub(super) const ADVICE: &str = "if streams of this name in several regions or accounts share the lease table, they \
                                 overwrite each other's checkpoints: subscribe to all but one by their ARNs";

/// Returns an error if a row belongs to a stream in another account or region than `own`. Taking that row would discard
/// its checkpoint.
pub(super) fn check_origin(
    PassContext { identity, stream, table, .. }: PassContext<'_>,
    own: Option<&StreamOrigin>,
) -> Option<KinesisError> {
    let own = own?;
    // An emulator serves the same stream under any region.
    let of_other_streams = table.rows().filter(|row| row.stream_created != stream.created);
    let other = of_other_streams.filter_map(StreamOrigin::of_row).find(|origin| origin != own)?;
    let problem = format!(
        "the lease store has the checkpoints of consumer {:?} for the stream of this name of {other}, and this one is \
         of {own}. Check the region and the endpoint. To read both streams, use another lease store or consumer name, \
         or subscribe to this one by its ARN",
        identity.consumer
    );
    Some(KinesisError::invalid("stream", problem))
}

/// Checks the latest rows for a name collision: a live instance holds one of this stream's shard ids for another stream
/// of the same name, for example in another region. Once a collision has lasted for two TTLs, logs it once, and returns
/// the error for the health status for as long as the collision lasts.
pub(super) fn check_owners(
    collision: &mut LastingProblem,
    PassContext { stream, table, settings, .. }: PassContext<'_>,
) -> Option<KinesisError> {
    let is_colliding = |row: &&Lease| {
        let shard = &row.key.shard;
        !row.is_of_stream(stream.created) && stream.shards.contains(shard) && table.holder(shard) == LeaseHolder::Peer
    };
    let row = table.rows().find(is_colliding);
    let should_log = collision.should_report(row.is_some(), 2 * settings.lease_ttl, table.read_at);
    let row = row.filter(|_| *collision == LastingProblem::Reported)?;
    let owner = row.owner.as_deref().unwrap_or_default();
    let problem = format!("{owner:?} holds shard {} for another stream of this name; {ADVICE}", row.key.shard);
    let error = KinesisError::invalid("stream", problem);
    if should_log {
        tracing::error!(error = %ErrorChain(&error), "the leases belong to another stream: shards are not read");
    }
    Some(error)
}
