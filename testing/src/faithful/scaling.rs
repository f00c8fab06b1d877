//! `UpdateShardCount` as the service does it: by splits and merges, so that each new shard has its parents.
//!
//! The emulator's own one replaces the open shards by shards without parents.

use std::{ops::RangeInclusive, time::Duration};

use ferrokinesis::{
    error::KinesisErrorResponse,
    sequence::{MAX_SEQ_IX, SeqObj, parse_sequence, shard_id_name, stringify_sequence},
    store::Store,
    types::{HashKeyRange, SequenceNumberRange, Shard, Stream, StreamMode, StreamStatus},
    util::current_time_ms,
};

/// A boundary that is this close to the uniform one stays. Both are rounded.
const ROUNDING: u128 = 1 << 32;

/// A shard to make. Parents are named by their index in the stream, which new shards continue.
#[derive(Debug, PartialEq, Eq)]
struct NewShard {
    keys: RangeInclusive<u128>,
    parents: (usize, Option<usize>),
}

/// Begins the update, which takes effect after the transition time. Returns the number of open shards until then.
pub(super) async fn begin(store: &Store, name: &str, target: u32) -> Result<usize, KinesisErrorResponse> {
    let room = store.options.shard_limit.saturating_sub(store.sum_open_shards().await) as usize;
    let begun = store.update_stream(name, |stream| {
        let current = open_shards(stream).len();
        let (code, problem) = match target as usize {
            _ if stream.stream_status != StreamStatus::Active => ("ResourceInUseException", "is not ACTIVE"),
            _ if stream.stream_mode_details.stream_mode == StreamMode::OnDemand => {
                ("ValidationException", "is in the mode ON_DEMAND")
            }
            target if target == current => ("InvalidArgumentException", "has this number of shards already"),
            target if target > current + room => ("LimitExceededException", "would exceed the limit of shards"),
            _ => {
                stream.stream_status = StreamStatus::Updating;
                return Ok(current);
            }
        };
        Err(KinesisErrorResponse::client_error(code, Some(&format!("Stream {name} {problem}."))))
    });
    let current = begun.await?;
    let (store, name) = (store.clone(), name.to_owned());
    tokio::spawn(async move {
        tokio::time::sleep(Duration::from_millis(store.options.update_stream_ms)).await;
        let finished = store.update_stream(&name, |stream| {
            finish(stream, target);
            Ok(())
        });
        // The stream may be gone.
        drop(finished.await);
    });
    Ok(current)
}

fn finish(stream: &mut Stream, target: u32) {
    if stream.stream_status != StreamStatus::Updating {
        return;
    }
    let now = current_time_ms();
    for NewShard { keys, parents: (parent, adjacent) } in plan(&open_shards(stream), stream.shards.len(), target) {
        let mut close = |index: usize| {
            let shard = &mut stream.shards[index];
            let range = &mut shard.sequence_number_range;
            let created = parse_sequence(&range.starting_sequence_number).map_or(now, |first| first.shard_create_time);
            range.ending_sequence_number = Some(number(index, created, Some(now)));
            shard.shard_id.clone()
        };
        let (parent_shard_id, adjacent_parent_shard_id) = (Some(close(parent)), adjacent.map(close));
        let index = stream.shards.len();
        stream.shards.push(Shard {
            shard_id: shard_id_name(signed(index)),
            hash_key_range: HashKeyRange::new(keys.start().to_string(), keys.end().to_string()),
            sequence_number_range: SequenceNumberRange {
                // As in the emulator's splits: the numbers of a child are above those of its parents.
                starting_sequence_number: number(index, now + 1_000, None),
                ending_sequence_number: None,
            },
            parent_shard_id,
            adjacent_parent_shard_id,
        });
    }
    stream.stream_status = StreamStatus::Active;
}

/// The index and the hash keys of each open shard, by hash key.
fn open_shards(stream: &Stream) -> Vec<(usize, RangeInclusive<u128>)> {
    let open = stream.shards.iter().enumerate();
    let open = open.filter(|(_, shard)| shard.sequence_number_range.ending_sequence_number.is_none());
    let keys = |range: &HashKeyRange| range.start_u128()..=range.end_u128();
    let mut open: Vec<_> = open.map(|(index, shard)| (index, keys(&shard.hash_key_range))).collect();
    open.sort_by_key(|(_, keys)| *keys.start());
    open
}

/// The first sequence number of a shard, or its last one if it is closed at that time.
fn number(index: usize, created: u64, closed: Option<u64>) -> String {
    stringify_sequence(&SeqObj {
        shard_create_time: created,
        shard_ix: signed(index),
        seq_ix: closed.map(|_| MAX_SEQ_IX),
        seq_time: closed,
        byte1: None,
        seq_rand: None,
        version: 2,
    })
}

fn signed(index: usize) -> i64 {
    index.try_into().unwrap_or(i64::MAX)
}

/// Splits the open shards at each uniform boundary, and merges what lies between two. The stream has `known` shards.
fn plan(open: &[(usize, RangeInclusive<u128>)], known: usize, target: u32) -> Vec<NewShard> {
    let width = (u128::MAX - u128::from(target - 1)) / u128::from(target);
    let existing = |near: u128| open.iter().map(|(_, keys)| *keys.start()).find(|at| at.abs_diff(near) < ROUNDING);
    let uniform = (1..target).map(|place| u128::from(place) * (width + 1));
    let boundaries: Vec<u128> = uniform.map(|at| existing(at).unwrap_or(at)).collect();
    let mut shards = Vec::new();
    let mut make = |keys: RangeInclusive<u128>, parents| {
        shards.push(NewShard { keys: keys.clone(), parents });
        (known + shards.len() - 1, keys)
    };
    let mut pieces = Vec::new();
    for (mut index, mut keys) in open.iter().cloned() {
        while let Some(&at) = boundaries.iter().find(|at| *at > keys.start() && keys.contains(at)) {
            pieces.push(make(*keys.start()..=at - 1, (index, None)));
            (index, keys) = make(at..=*keys.end(), (index, None));
        }
        pieces.push((index, keys));
    }
    pieces.into_iter().reduce(|lower, upper| {
        let is_apart = boundaries.contains(upper.1.start());
        if is_apart { upper } else { make(*lower.1.start()..=*upper.1.end(), (lower.0, Some(upper.0))) }
    });
    shards
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_number_of_shards_becomes_any_other_by_splits_and_merges_alone() {
        for (from, to) in (1..=9).flat_map(|from| (1..=9).map(move |to| (from, to))) {
            let (mut open, mut known) = (vec![(0, 0..=u128::MAX)], 1);
            for target in [from, to] {
                let mut all = open.clone();
                let made = plan(&open, known, target);
                for NewShard { keys, parents: (parent, adjacent) } in made {
                    let keys_of = |index| all.iter().find(|shard| shard.0 == index).unwrap().1.clone();
                    let covered = *keys_of(parent).start()..=*keys_of(adjacent.unwrap_or(parent)).end();
                    assert!(covered.contains(keys.start()) && covered.contains(keys.end()));
                    assert!(keys.end() - keys.start() > ROUNDING, "no sliver from {from} to {to}");
                    open.retain(|shard| shard.0 != parent && Some(shard.0) != adjacent);
                    open.push((known, keys.clone()));
                    all.push((known, keys));
                    known += 1;
                }
                open.sort_by_key(|shard| *shard.1.start());
                assert_eq!(open.len(), target as usize, "from {from} to {to}");
                let is_uniform = |keys: &RangeInclusive<u128>| {
                    (keys.end() - keys.start()).abs_diff(u128::MAX / u128::from(target)) < 2 * ROUNDING
                };
                assert!(open.iter().all(|shard| is_uniform(&shard.1)), "from {from} to {to}");
                assert!(open.windows(2).all(|pair| pair[0].1.end() + 1 == *pair[1].1.start()));
            }
        }
    }
}
