//! What a page means for its reader: pure, for polling and enhanced fan-out alike (H2, Z3).
//!
//! **A stored end is final,** so a wrong one loses all later records. Kinesis names the children in the last response,
//! and most emulators do not. Without children, a listing must show the shard as closed, and the page must be at the
//! tip, or be empty and repeat an earlier end: the last page of a shard that closed long ago may report a lag. Until
//! then the reader opens the shard again.
//!
//! Source: <https://docs.aws.amazon.com/kinesis/latest/APIReference/API_GetRecords.html>.

use std::time::Duration;

use crate::position::stop::StopPoint;

/// What a response or an event says about the records after it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Link {
    /// An iterator or a continuation.
    Place,
    Children,
    Missing,
}

/// How many records a page has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fill {
    Empty,
    Partial,
    /// The page has as many records as were asked for. There may be more, whatever the lag says: some servers compare
    /// arrival times, which the records of one request share.
    Full,
    /// The stop of a bounded read lies in the page.
    Cut,
}

/// What is known about a page.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PageFacts {
    pub(crate) link: Link,
    pub(crate) fill: Fill,
    pub(crate) behind: Option<Duration>,
    /// A listing shows the shard as closed.
    pub(crate) is_closed: bool,
    /// An earlier page has ended the closed shard without children, and no record has followed.
    pub(crate) has_ended: bool,
    /// The service's time of the tip that the page shows: when its read was sent, or its subscription began.
    pub(crate) shows: Option<i64>,
    /// The service's time of the tip that the next page shows. For the events of one subscription, it is no later than
    /// `shows`.
    pub(crate) next_shows: Option<i64>,
    /// The service's time now.
    pub(crate) now: Option<i64>,
}

/// What the reader does after a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Next {
    Continue,
    /// The reader needs a new iterator or subscription.
    Reopen,
    /// A bounded read is done with the shard.
    Stop,
    /// The shard has no more records.
    End,
}

impl PageFacts {
    /// Whether the page reaches the newest record.
    pub(crate) fn is_at_tip(&self) -> bool {
        self.behind.map_or(self.fill == Fill::Empty, |behind| behind.is_zero())
    }

    /// Whether another read at once would show nothing new. At the tip of a closed shard, it would show the end.
    pub(crate) fn has_read_all(&self, stop: Option<&StopPoint>) -> bool {
        let must_confirm = |stop: &StopPoint| stop.needs_empty_response() && stop.stops_at_tip(self.shows);
        let is_open = self.link != Link::Missing && !self.is_closed;
        let may_have_more = self.fill == Fill::Full || self.fill == Fill::Partial && stop.is_some_and(must_confirm);
        self.is_at_tip() && is_open && !may_have_more
    }

    /// Before which time nothing is unread, if a bounded read stops with this page.
    pub(crate) fn stops_at(&self, stop: Option<&StopPoint>) -> Option<i64> {
        match stop {
            Some(StopPoint::Time(end)) => Some(*end),
            _ if self.fill == Fill::Cut => None,
            _ => self.shows,
        }
    }

    /// What [`has_ended`](Self::has_ended) is for the next page.
    pub(crate) fn has_ended_now(&self) -> bool {
        self.link == Link::Missing && self.is_closed || self.is_after_the_end()
    }

    fn is_after_the_end(&self) -> bool {
        self.has_ended && self.fill == Fill::Empty
    }

    /// See the module.
    pub(crate) fn next(&self, stop: Option<&StopPoint>) -> Next {
        let stops_at = |time| stop.is_some_and(|stop| stop.stops_at_tip(time));
        match self.link {
            _ if self.fill == Fill::Cut => Next::Stop,
            Link::Children => Next::End,
            Link::Missing if self.is_closed && (self.is_at_tip() || self.is_after_the_end()) => Next::End,
            Link::Place if self.has_read_all(stop) && stops_at(self.shows) => Next::Stop,
            Link::Place if stops_at(self.next_shows) || !stops_at(self.now) => Next::Continue,
            Link::Place | Link::Missing => Next::Reopen,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // H2, Z3, R11
    #[test]
    fn a_page_continues_reopens_stops_or_ends_its_shard() {
        use {Fill::*, Link::*, Next::*};
        let (tip, time) = (Some(StopPoint::Tip), Some(StopPoint::Time(0)));
        // Link, fill, seconds behind, closed, the stop; the seconds that this page and the next one show; the verdict.
        let table = [
            (Place, Partial, Some(0), false, &None, [9, 9], Continue),
            (Children, Partial, Some(60), false, &None, [9, 9], End),
            (Missing, Empty, Some(0), true, &None, [9, 9], End),
            (Missing, Empty, None, true, &None, [9, 9], End),
            (Missing, Full, Some(0), true, &None, [9, 9], End),
            (Missing, Empty, Some(3_600), true, &None, [9, 9], Reopen),
            (Missing, Partial, None, true, &None, [9, 9], Reopen),
            (Missing, Empty, Some(0), false, &None, [9, 9], Reopen),
            (Missing, Empty, Some(0), false, &tip, [9, 9], Reopen),
            (Place, Partial, Some(0), false, &tip, [9, 9], Stop),
            (Place, Empty, None, false, &tip, [9, 9], Stop),
            (Place, Empty, Some(60), false, &tip, [9, 9], Continue),
            (Place, Full, Some(0), false, &tip, [9, 9], Continue),
            (Place, Empty, Some(0), true, &tip, [9, 9], Continue),
            (Children, Cut, Some(0), true, &time, [9, 9], Stop),
            (Place, Empty, Some(0), false, &time, [9, 9], Stop),
            (Place, Partial, Some(0), false, &time, [9, 9], Continue),
            (Place, Empty, Some(0), false, &time, [0, 9], Continue),
            (Place, Empty, Some(0), false, &time, [0, 0], Reopen),
        ];
        for (link, fill, behind, is_closed, stop, shows, expected) in table {
            let [shows, next_shows] = shows.map(|seconds| Some(seconds * 1_000));
            let behind = behind.map(Duration::from_secs);
            let page =
                PageFacts { link, fill, behind, is_closed, has_ended: false, shows, next_shows, now: Some(9_000) };
            assert_eq!(page.next(stop.as_ref()), expected, "{page:?}, {stop:?}");
        }
    }

    // H2
    #[test]
    fn an_end_that_lags_counts_when_it_repeats_without_a_record_between() {
        use {Fill::*, Link::*};
        let (end, false_end_while_open) = ((Missing, Empty, true), (Missing, Empty, false));
        let table: [(&[_], _); 7] = [
            (&[end], false),
            (&[end, end], true),
            (&[(Missing, Partial, true), end], true),
            (&[end, (Place, Empty, true), end], true),
            (&[end, (Place, Partial, true), end], false),
            (&[end, (Missing, Full, true)], false),
            (&[false_end_while_open, false_end_while_open, end], false),
        ];
        for (pages, ends) in table {
            let (mut has_ended, mut last) = (false, Next::Continue);
            for &(link, fill, is_closed) in pages {
                let behind = Some(Duration::from_hours(1));
                let page =
                    PageFacts { link, fill, behind, is_closed, has_ended, shows: None, next_shows: None, now: None };
                (has_ended, last) = (page.has_ended_now(), page.next(None));
            }
            assert_eq!(last == Next::End, ends, "{pages:?}");
        }
    }
}
