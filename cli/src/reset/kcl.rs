//! Translates checkpoints into the forms that the Kinesis Client Library (KCL) understands: the oldest record, after a
//! record, or the end of the shard.
//!
//! Any other checkpoint would make the KCL read from the oldest record. So a timestamp is translated to the last record
//! before that time. Finding that record takes a search, because Kinesis only reads forwards.

use anyhow::{Context, Result};
use futures::{StreamExt, TryStreamExt, stream};
use kinesis_stream::{Checkpoint, ExtendedSequenceNumber, ShardId};

use super::plan::CheckpointChange;
use crate::stream_client::{StreamClient, arrived_at};

/// The maximum number of shards that are searched concurrently.
const MAX_CONCURRENT_SEARCHES: usize = 32;

/// How far before the target time the search looks first. The step doubles until it covers [`MAX_RETENTION_MILLIS`],
/// the longest time that a stream keeps records.
const INITIAL_STEP_MILLIS: i64 = 1_000;
const MAX_RETENTION_MILLIS: i64 = 366 * 86_400_000;

/// A sub-sequence number above that of any user record in an aggregate, which marks the whole record as settled.
const WHOLE_RECORD_SUB_SEQUENCE: u64 = u32::MAX as u64;

/// The record limit of the read that finds the last record before the target time.
const READ_LIMIT: i32 = 1_000;

/// Replaces each target checkpoint that the KCL does not understand with a checkpoint that it does.
pub(super) async fn translate(stream: &StreamClient, changes: Vec<CheckpointChange>) -> Result<Vec<CheckpointChange>> {
    let changes = stream::iter(changes).map(|change| async move {
        let to = to_kcl_checkpoint(stream, &change.shard, change.to.clone()).await?;
        Ok(CheckpointChange { to, ..change })
    });
    changes.buffered(MAX_CONCURRENT_SEARCHES).try_collect().await
}

/// Translates a timestamp or an "at record" checkpoint into "after the last record that arrived before that time", or
/// into the horizon if there is no such record. Other checkpoints are returned unchanged. `reset` needs this for a KCL
/// table, because the KCL would read from the oldest record if given either form.
async fn to_kcl_checkpoint(stream: &StreamClient, shard: &ShardId, checkpoint: Checkpoint) -> Result<Checkpoint> {
    let time = match &checkpoint {
        Checkpoint::Since(time @ 1..) => *time,
        Checkpoint::At(number) => {
            let time = first_arrival_time(stream, shard, &checkpoint).await?;
            time.with_context(|| format!("{shard} has no record {number}"))?
        }
        _ => return Ok(checkpoint),
    };
    let mut search = LastRecordSearch::new(time);
    while let Some(since) = search.next_query() {
        search.on_result(since, first_arrival_time(stream, shard, &Checkpoint::Since(since)).await?);
    }
    let Some((since, _)) = search.last else { return Ok(Checkpoint::Since(0)) };
    let records = stream.first_records(shard, &Checkpoint::Since(since), READ_LIMIT).await?;
    let before = records.iter().take_while(|record| arrived_at(record).is_some_and(|arrived| arrived < time)).last();
    let number =
        before.map(|record| ExtendedSequenceNumber::new(record.sequence_number.as_str(), WHOLE_RECORD_SUB_SEQUENCE));
    Ok(number.map_or(Checkpoint::Since(0), Checkpoint::After))
}

/// Returns the arrival time of the first record at or after `from`, in Unix milliseconds, or `None` if there is no
/// record.
async fn first_arrival_time(stream: &StreamClient, shard: &ShardId, from: &Checkpoint) -> Result<Option<i64>> {
    let records = stream.first_records(shard, from, 1).await?;
    let Some(record) = records.first() else { return Ok(None) };
    arrived_at(record).map(Some).with_context(|| format!("a record of {shard} has no arrival time"))
}

/// Searches for the arrival time of the last record before `end`. All times are in Unix milliseconds.
///
/// The only available query returns the arrival time of the first record since a given time. The search steps back
/// exponentially until it finds a record, and then bisects.
#[derive(Debug)]
struct LastRecordSearch {
    end: i64,
    /// The latest record found before `end`: the time that was queried, and the record's arrival time.
    last: Option<(i64, i64)>,
    /// No record arrived between this time and `end`.
    empty_since: i64,
    /// How far before `end` to query next, while no record has been found.
    step: i64,
}

impl LastRecordSearch {
    fn new(end: i64) -> Self {
        Self { end, last: None, empty_since: end, step: INITIAL_STEP_MILLIS }
    }

    /// Returns the next time to query in the search for the last record before `end`, or `None` if the search is
    /// finished and `last` is its result. The search steps back exponentially until it finds a record, and then
    /// bisects.
    fn next_query(&self) -> Option<i64> {
        match self.last {
            Some((_, last)) => (last + 1 < self.empty_since).then(|| last + (self.empty_since - last) / 2),
            None => (self.step <= 2 * MAX_RETENTION_MILLIS).then(|| self.end.saturating_sub(self.step)),
        }
    }

    /// Narrows the search for the last record before `end` with the result of a query: `first` is the arrival time of
    /// the first record since `since`, or `None` if there is no record.
    fn on_result(&mut self, since: i64, first: Option<i64>) {
        if let Some(time) = first.filter(|time| *time < self.end) {
            // Kinesis seeks by a time that can differ from the arrival time that it reports, so clamp to `since`.
            self.last = Some((since, time.max(since)));
        } else {
            (self.empty_since, self.step) = (since, 2 * self.step);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_record_before_a_time_is_found() {
        const DAY: i64 = 86_400_000;
        const NOW: i64 = 20_000 * DAY;
        let table: [(&[i64], Option<i64>); 7] = [
            (&[], None),
            (&[NOW], None),
            (&[NOW - 1], Some(NOW - 1)),
            (&[NOW - 2, NOW - 1, NOW, NOW + 1], Some(NOW - 1)),
            (&[NOW - 900, NOW - 700, NOW - 300], Some(NOW - 300)),
            (&[NOW - 300 * DAY, NOW - 30 * DAY, NOW - 30 * DAY + 1, NOW + 5], Some(NOW - 30 * DAY + 1)),
            (&[NOW - 5_000 * DAY], None),
        ];
        // By how much the time of a record is shown too early.
        for early in [0, 3] {
            for (records, expected) in table {
                let (mut search, mut questions) = (LastRecordSearch::new(NOW), 0);
                while let Some(since) = search.next_query() {
                    let first = records.iter().copied().find(|time| *time >= since);
                    search.on_result(since, first.map(|time| if time < NOW { time - early } else { time }));
                    questions += 1;
                }
                let found = search.last.and_then(|(since, _)| records.iter().copied().find(|time| *time >= since));
                assert_eq!(found, expected, "{records:?}");
                assert!(questions < 60, "{records:?}: {questions}");
            }
        }
    }
}
