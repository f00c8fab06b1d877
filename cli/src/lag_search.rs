//! Measures how far a checkpoint is behind the tip of its shard. Does no I/O.
//!
//! The lag is the age of the first unsettled record. `MillisBehindLatest` at the checkpoint is not that lag: it is the
//! distance to the present, so it also grows on an idle shard. The search therefore reads through empty pages until it
//! finds a record or the tip. It skips any time range that the lease row marks as empty.

use std::time::Duration;

use kinesis_stream::Checkpoint;

#[derive(Clone, Debug)]
pub(crate) struct Page {
    /// `MillisBehindLatest`: 0 at the tip.
    pub(crate) behind: Duration,
    /// The sequence number of each record, and its arrival time in Unix milliseconds.
    pub(crate) records: Vec<(String, Option<i64>)>,
    /// `None` at the end of a closed shard.
    pub(crate) next_iterator: Option<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ShardLag {
    /// How far the checkpoint is behind the tip; zero if all records are settled.
    pub(crate) lag: Duration,
    /// Whether the search has found neither a record nor the tip yet, so that the true lag may be lower, down to zero.
    pub(crate) is_upper_bound: bool,
    /// The arrival time of the record at the checkpoint, in Unix milliseconds. `None` if that record is gone, or if the
    /// checkpoint is a timestamp and no record follows it.
    pub(crate) arrived_at: Option<i64>,
    /// Whether the checkpoint names a record, and the search has passed its place without finding it.
    pub(crate) is_record_gone: bool,
}

/// The search for the first record that a checkpoint does not cover. The caller performs the reads.
#[derive(Clone, Debug)]
pub(crate) struct LagSearch {
    pub(crate) checkpoint: Checkpoint,
    /// No record after the checkpoint arrived before this time, in Unix milliseconds.
    pub(crate) quiet_until: Option<i64>,
    iterator: Option<String>,
    /// The arrival time of the checkpoint's record, or of the first one after its timestamp, in Unix milliseconds.
    arrived_at: Option<i64>,
    has_found_checkpoint: bool,
    state: LagSearchState,
}

#[derive(Clone, Copy, Debug)]
enum LagSearchState {
    /// No unsettled record was found up to a position that is this far behind the tip.
    NoRecordYet(Duration),
    AtTip,
    /// The first unsettled record arrived at or before this time, in Unix milliseconds.
    FoundRecord(i64),
}

impl LagSearch {
    /// Starts a search. `iterator` points at the checkpoint's record or timestamp, or at the oldest record if Kinesis
    /// rejected the checkpoint.
    pub(crate) fn new(checkpoint: Checkpoint, iterator: Option<String>) -> Self {
        Self {
            checkpoint,
            quiet_until: None,
            iterator,
            arrived_at: None,
            has_found_checkpoint: false,
            state: LagSearchState::AtTip,
        }
    }

    /// Returns the iterator and the record limit for the next read in the search for the first unsettled record, whose
    /// age is the lag. Returns `None` if no further read can change the result.
    ///
    /// The limit is 2 while the read may start with the checkpoint's own record, which is already settled.
    pub(crate) fn next_read(&self) -> Option<(String, i32)> {
        let begins_with_settled = matches!(self.checkpoint, Checkpoint::After(_)) && self.arrived_at.is_none();
        Some((self.iterator.clone()?, 1 + i32::from(begins_with_settled)))
    }

    /// Returns the quiet mark's time if the lag search should skip ahead to it, because the reads so far found no
    /// record and have not reached that time. The quiet mark is the lease row's statement that no record arrived
    /// between the checkpoint and that time. Times are in Unix milliseconds.
    ///
    /// The first read is never skipped, because it yields the age of the checkpoint.
    pub(crate) fn skip_target(&self, now: i64) -> Option<i64> {
        let LagSearchState::NoRecordYet(behind) = self.state else { return None };
        self.quiet_until.filter(|until| elapsed_between(*until, now) < behind)
    }

    /// Continues the search from `iterator`, a shard iterator at the quiet mark.
    pub(crate) fn skip_to(&mut self, iterator: Option<String>) {
        (self.iterator, self.quiet_until) = (iterator, None);
    }

    /// Advances the search with the page that [`next_read`](Self::next_read) requested. `now` is in Unix milliseconds.
    pub(crate) fn on_page(&mut self, page: Page, now: i64) {
        let Page { behind, records, next_iterator } = page;
        if let Some((number, arrived_at)) = records.first()
            && !self.has_found_checkpoint
            && self.named_record().is_none_or(|named| named == number)
        {
            self.has_found_checkpoint = true;
            self.arrived_at = *arrived_at;
        }
        let settled = match &self.checkpoint {
            Checkpoint::After(settled) => Some(settled.sequence_number().as_str()),
            _ => None,
        };
        // `now` can be up to a second behind, because the service reports whole seconds. The page's lag is exact, so
        // use it to cap the record's arrival time.
        let latest = now.saturating_sub(i64::try_from(behind.as_millis()).unwrap_or(i64::MAX));
        (self.state, self.iterator) = match records.iter().find(|(number, _)| Some(number.as_str()) != settled) {
            Some((_, arrived_at)) => (LagSearchState::FoundRecord(arrived_at.unwrap_or(latest).min(latest)), None),
            None if behind.is_zero() || next_iterator.is_none() => (LagSearchState::AtTip, next_iterator),
            None => (LagSearchState::NoRecordYet(behind), next_iterator),
        };
    }

    /// Returns the lag according to the reads so far. `now` is in Unix milliseconds. While the search has found neither
    /// an unsettled record nor the tip, the lag is only an upper bound.
    pub(crate) fn lag(&self, now: i64) -> ShardLag {
        let (lag, is_upper_bound) = match self.state {
            LagSearchState::NoRecordYet(behind) => (behind, true),
            LagSearchState::AtTip => (Duration::ZERO, false),
            LagSearchState::FoundRecord(arrived_at) => (elapsed_between(arrived_at, now), false),
        };
        let is_record_gone = self.named_record().is_some() && !self.has_found_checkpoint && !is_upper_bound;
        ShardLag { lag, is_upper_bound, arrived_at: self.arrived_at, is_record_gone }
    }

    fn named_record(&self) -> Option<&str> {
        match &self.checkpoint {
            Checkpoint::After(number) => Some(number.sequence_number().as_str()),
            Checkpoint::At(number) => Some(number.as_str()),
            _ => None,
        }
    }
}

/// Returns the time from `then` to `now`, both in Unix milliseconds, or zero if `then` is later.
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
            let expected =
                ShardLag { lag: Duration::from_secs(lag), is_upper_bound, arrived_at, is_record_gone: false };
            assert_eq!(search.lag(100_000), expected, "{checkpoint} {pages:?}");
        }
    }

    #[test]
    fn the_age_of_a_later_record_is_not_that_of_the_checkpoint() {
        // The page, the lag at 100 s, and whether the checkpoint's record is gone.
        let table = [(page(70, &[20, 30]), 80, true), (page(0, &[]), 0, true), (page(70, &[]), 70, false)];
        for checkpoint in [Checkpoint::After(SequenceNumber::from("10").into()), Checkpoint::At("10".into())] {
            for (page, lag, is_record_gone) in table.clone() {
                let mut search = LagSearch::new(checkpoint.clone(), Some("first".to_owned()));
                search.on_page(page, 100_000);
                let found = search.lag(100_000);
                assert_eq!((found.lag.as_secs(), found.arrived_at, found.is_record_gone), (lag, None, is_record_gone));
            }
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
