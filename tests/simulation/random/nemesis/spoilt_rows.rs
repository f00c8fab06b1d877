//! Rows of the lease table that a person or another program edits (E6).

use kinesis_stream_seeds::Rng;

use crate::simulation::model::spoilable_table::SpoiltRows;

/// Makes the row of one of these shards unreadable, or mends those that are.
pub(crate) fn spoil_a_row(rng: &mut Rng, rows: &SpoiltRows, shards: &[String]) {
    if rng.one_in(3) {
        rows.mend_all();
    } else {
        let shard: &String = rng.pick(shards);
        rows.spoil(shard);
    }
}
