//! How far a checkpoint is behind the tip of its shard. Pure.
//!
//! The lag is the age of the first record that is not settled. `MillisBehindLatest` at the checkpoint does not tell it:
//! that is the distance to the present, and grows on a quiet shard, too. So a search reads on, through empty pages,
//! until it finds a record or the tip. It jumps over a stretch that the lease row marks as empty.

use std::time::Duration;

use kinesis_stream::Checkpoint;

/// What a read returned.
#[derive(Clone, Debug)]
pub(crate) struct Page {
    /// `MillisBehindLatest`: 0 at the tip.
    pub(crate) behind: Duration,
    /// The sequence number of each record, and when it arrived in Unix milliseconds.
    pub(crate) records: Vec<(String, Option<i64>)>,
    /// The next iterator. None at the end of a closed shard.
    pub(crate) next_iterator: Option<String>,
}

/// How far a consumer has come with a shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ShardLag {
    /// How far the checkpoint is behind the tip; zero if all records are settled.
    pub(crate) lag: Duration,
    /// The search has found neither a record nor the tip yet, so the lag may be lower, down to zero.
    pub(crate) is_upper_bound: bool,
    /// When the record of the checkpoint arrived, in Unix milliseconds. None if the checkpoint names a time and no
    /// record follows.
    pub(crate) arrived_at: Option<i64>,
}

/// The search for the first record that a checkpoint does not cover.
#[derive(Clone, Debug)]
pub(crate) struct LagSearch {
    pub(crate) checkpoint: Checkpoint,
    /// No record after the checkpoint arrived before this time, in Unix milliseconds.
    pub(crate) quiet_until: Option<i64>,
    /// Where the next read begins.
    iterator: Option<String>,
    /// When the first record that was read arrived.
    arrived_at: Option<i64>,
    state: LagSearchState,
}

#[derive(Clone, Copy, Debug)]
enum LagSearchState {
    /// No record up to a place that is this far behind.
    NoRecordYet(Duration),
    AtTip,
    /// A record that arrived at this time or before, in Unix milliseconds.
    FoundRecord(i64),
}

impl LagSearch {
    /// A search from an iterator at the record of the checkpoint, or at its time.
    pub(crate) fn new(checkpoint: Checkpoint, iterator: Option<String>) -> Self {
        Self { checkpoint, quiet_until: None, iterator, arrived_at: None, state: LagSearchState::AtTip }
    }

    /// The iterator of the next read, and how many records to ask for. None if no read can change the result.
    pub(crate) fn next_read(&self) -> Option<(String, i32)> {
        let begins_with_settled = matches!(self.checkpoint, Checkpoint::After(_)) && self.arrived_at.is_none();
        Some((self.iterator.clone()?, 1 + i32::from(begins_with_settled)))
    }

    /// The time from which to read on, if the reads so far found nothing and the quiet mark is ahead of them. The first
    /// read is always at the checkpoint: it tells the age of that.
    pub(crate) fn skip_target(&self, now: i64) -> Option<i64> {
        let LagSearchState::NoRecordYet(behind) = self.state else { return None };
        self.quiet_until.filter(|until| elapsed_between(*until, now) < behind)
    }

    /// Reads on from this iterator, which is at the quiet mark.
    pub(crate) fn skip_to(&mut self, place: Option<String>) {
        (self.iterator, self.quiet_until) = (place, None);
    }

    /// Notes the page of that read, at the time `now` in Unix milliseconds.
    pub(crate) fn on_page(&mut self, page: Page, now: i64) {
        let Page { behind, records, next_iterator } = page;
        self.arrived_at = self.arrived_at.or_else(|| records.first()?.1);
        let settled = match &self.checkpoint {
            Checkpoint::After(settled) => Some(settled.sequence_number().as_str()),
            _ => None,
        };
        // `now` is up to a second early, because the service tells whole seconds. The lag of the page is exact.
        let latest = now.saturating_sub(i64::try_from(behind.as_millis()).unwrap_or(i64::MAX));
        (self.state, self.iterator) = match records.iter().find(|(number, _)| Some(number.as_str()) != settled) {
            Some((_, arrived_at)) => (LagSearchState::FoundRecord(arrived_at.unwrap_or(latest).min(latest)), None),
            None if behind.is_zero() || next_iterator.is_none() => (LagSearchState::AtTip, next_iterator),
            None => (LagSearchState::NoRecordYet(behind), next_iterator),
        };
    }

    /// What is known at the time `now` in Unix milliseconds.
    pub(crate) fn lag(&self, now: i64) -> ShardLag {
        let (lag, is_upper_bound) = match self.state {
            LagSearchState::NoRecordYet(behind) => (behind, true),
            LagSearchState::AtTip => (Duration::ZERO, false),
            LagSearchState::FoundRecord(arrived_at) => (elapsed_between(arrived_at, now), false),
        };
        ShardLag { lag, is_upper_bound, arrived_at: self.arrived_at }
    }
}

/// The time from one moment to a later one, both in Unix milliseconds.
pub(crate) fn elapsed_between(then: i64, now: i64) -> Duration {
    Duration::from_millis(u64::try_from(now.saturating_sub(then)).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use kinesis_stream::SequenceNumber;

    use super::*;

    /// A page this many seconds behind. Each record arrived at the second of its number.
    fn page(behind: u64, records: &[i64]) -> Page {
        let records = records.iter().map(|number| (number.to_string(), Some(number * 1_000))).collect();
        Page { behind: Duration::from_secs(behind), records, next_iterator: Some("next".to_owned()) }
    }

    #[test]
    fn the_lag_is_the_age_of_the_first_record_that_is_not_settled() {
        let after = Checkpoint::After(SequenceNumber::from("10").into());
        let (at, since) = (Checkpoint::At("10".into()), Checkpoint::Since(1_000));
        // The checkpoint, the pages, the lag at 100 s, and whether that is only a bound.
        let table = [
            (&after, vec![page(0, &[10])], 0, false),
            (&after, vec![page(90, &[10]), page(40, &[]), page(0, &[])], 0, false),
            (&after, vec![page(90, &[10]), Page { next_iterator: None, ..page(40, &[]) }], 0, false),
            (&after, vec![page(90, &[10]), page(40, &[])], 40, true),
            (&after, vec![page(90, &[10]), page(40, &[]), page(0, &[70])], 30, false),
            (&after, vec![page(80, &[10, 20])], 80, false),
            // The record of the checkpoint has expired.
            (&after, vec![page(70, &[20, 30])], 80, false),
            (&at, vec![page(0, &[10])], 90, false),
            (&at, vec![page(91, &[10])], 91, false),
            (&since, vec![page(0, &[101])], 0, false),
            (&since, vec![page(0, &[])], 0, false),
            (&since, vec![page(2, &[])], 2, true),
        ];
        for (checkpoint, pages, lag, is_upper_bound) in table {
            let mut search = LagSearch::new(checkpoint.clone(), Some("first".to_owned()));
            for page in &pages {
                assert!(search.next_read().is_some(), "{checkpoint} {pages:?}");
                search.on_page(page.clone(), 100_000);
            }
            let arrived_at = pages[0].records.first().and_then(|record| record.1);
            let expected = ShardLag { lag: Duration::from_secs(lag), is_upper_bound, arrived_at };
            assert_eq!(search.lag(100_000), expected, "{checkpoint} {pages:?}");
        }
    }

    #[test]
    fn a_search_jumps_to_a_quiet_mark_that_is_ahead_of_it() {
        // The first page, the mark, and where to read on at 100 s.
        let table = [
            (None, Some(70_000), None),
            (Some(page(90, &[10])), Some(70_000), Some(70_000)),
            (Some(page(90, &[10])), None, None),
            (Some(page(20, &[10])), Some(70_000), None),
            (Some(page(0, &[10])), Some(70_000), None),
            (Some(page(80, &[10, 20])), Some(70_000), None),
        ];
        for (page, mark, expected) in table {
            let mut search =
                LagSearch::new(Checkpoint::After(SequenceNumber::from("10").into()), Some("first".to_owned()));
            search.quiet_until = mark;
            if let Some(page) = page.clone() {
                search.on_page(page, 100_000);
            }
            assert_eq!(search.skip_target(100_000), expected, "{page:?} {mark:?}");
        }
    }

    #[test]
    fn a_search_goes_on_from_the_tip_and_ends_at_a_record() {
        let mut search = LagSearch::new(Checkpoint::After(SequenceNumber::from("10").into()), Some("first".to_owned()));
        assert_eq!(search.next_read(), Some(("first".to_owned(), 2)));
        search.on_page(page(0, &[10]), 100_000);
        assert_eq!(search.next_read(), Some(("next".to_owned(), 1)));
        search.on_page(page(0, &[103]), 105_000);
        assert_eq!((search.next_read(), search.lag(110_000).lag), (None, Duration::from_secs(7)));
    }
}
