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
pub(crate) enum PageLink {
    /// An iterator or a continuation.
    Continuation,
    Children,
    Missing,
}

/// How many records a page has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PageFill {
    Empty,
    Partial,
    /// The page has as many records as were asked for. There may be more, whatever the lag says: some servers compare
    /// arrival times, which the records of one request share.
    Full,
    /// The stop of a bounded read lies in the page.
    CutAtStop,
}

/// What is known about a page.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PageFacts {
    pub(crate) link: PageLink,
    pub(crate) fill: PageFill,
    pub(crate) behind: Option<Duration>,
    /// A listing shows the shard as closed.
    pub(crate) is_closed: bool,
    /// An earlier page has ended the closed shard without children, and no record has followed.
    pub(crate) had_ended: bool,
    /// The service's time of the tip that the page shows: when its read was sent, or its subscription began.
    pub(crate) tip_time: Option<i64>,
    /// The service's time of the tip that the next page shows. For the events of one subscription, it is no later than
    /// `shows`.
    pub(crate) next_tip_time: Option<i64>,
    /// The service's time now.
    pub(crate) now: Option<i64>,
}

/// What the reader does after a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AfterPage {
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
        self.behind.map_or(self.fill == PageFill::Empty, |behind| behind.is_zero())
    }

    /// Whether another read at once would show nothing new. At the tip of a closed shard, it would show the end.
    pub(crate) fn has_read_all(&self, stop: Option<&StopPoint>) -> bool {
        let must_confirm = |stop: &StopPoint| stop.needs_empty_response() && stop.stops_at_tip(self.tip_time);
        let is_open = self.link != PageLink::Missing && !self.is_closed;
        let may_have_more =
            self.fill == PageFill::Full || self.fill == PageFill::Partial && stop.is_some_and(must_confirm);
        self.is_at_tip() && is_open && !may_have_more
    }

    /// Before which time nothing is unread, if a bounded read stops with this page.
    pub(crate) fn stop_time(&self, stop: Option<&StopPoint>) -> Option<i64> {
        match stop {
            Some(StopPoint::Time(end)) => Some(*end),
            _ if self.fill == PageFill::CutAtStop => None,
            _ => self.tip_time,
        }
    }

    /// What [`had_ended`](Self::had_ended) is for the next page.
    pub(crate) fn has_ended_now(&self) -> bool {
        self.link == PageLink::Missing && self.is_closed || self.is_empty_after_end()
    }

    fn is_empty_after_end(&self) -> bool {
        self.had_ended && self.fill == PageFill::Empty
    }

    /// See the module.
    pub(crate) fn next_action(&self, stop: Option<&StopPoint>) -> AfterPage {
        let stops_at = |time| stop.is_some_and(|stop| stop.stops_at_tip(time));
        match self.link {
            _ if self.fill == PageFill::CutAtStop => AfterPage::Stop,
            PageLink::Children => AfterPage::End,
            PageLink::Missing if self.is_closed && (self.is_at_tip() || self.is_empty_after_end()) => AfterPage::End,
            PageLink::Continuation if self.has_read_all(stop) && stops_at(self.tip_time) => AfterPage::Stop,
            PageLink::Continuation if stops_at(self.next_tip_time) || !stops_at(self.now) => AfterPage::Continue,
            PageLink::Continuation | PageLink::Missing => AfterPage::Reopen,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // H2, Z3, R11
    #[test]
    fn a_page_continues_reopens_stops_or_ends_its_shard() {
        use {AfterPage::*, PageFill::*, PageLink::*};
        let (tip, time) = (Some(StopPoint::Tip), Some(StopPoint::Time(0)));
        // Link, fill, seconds behind, closed, the stop; the seconds that this page and the next one show; the verdict.
        let table = [
            (Continuation, Partial, Some(0), false, &None, [9, 9], Continue),
            (Children, Partial, Some(60), false, &None, [9, 9], End),
            (Missing, Empty, Some(0), true, &None, [9, 9], End),
            (Missing, Empty, None, true, &None, [9, 9], End),
            (Missing, Full, Some(0), true, &None, [9, 9], End),
            (Missing, Empty, Some(3_600), true, &None, [9, 9], Reopen),
            (Missing, Partial, None, true, &None, [9, 9], Reopen),
            (Missing, Empty, Some(0), false, &None, [9, 9], Reopen),
            (Missing, Empty, Some(0), false, &tip, [9, 9], Reopen),
            (Continuation, Partial, Some(0), false, &tip, [9, 9], Stop),
            (Continuation, Empty, None, false, &tip, [9, 9], Stop),
            (Continuation, Empty, Some(60), false, &tip, [9, 9], Continue),
            (Continuation, Full, Some(0), false, &tip, [9, 9], Continue),
            (Continuation, Empty, Some(0), true, &tip, [9, 9], Continue),
            (Children, CutAtStop, Some(0), true, &time, [9, 9], Stop),
            (Continuation, Empty, Some(0), false, &time, [9, 9], Stop),
            (Continuation, Partial, Some(0), false, &time, [9, 9], Continue),
            (Continuation, Empty, Some(0), false, &time, [0, 9], Continue),
            (Continuation, Empty, Some(0), false, &time, [0, 0], Reopen),
        ];
        for (link, fill, behind, is_closed, stop, tip_time, expected) in table {
            let [tip_time, next_tip_time] = tip_time.map(|seconds| Some(seconds * 1_000));
            let behind = behind.map(Duration::from_secs);
            let page = PageFacts {
                link,
                fill,
                behind,
                is_closed,
                had_ended: false,
                tip_time,
                next_tip_time,
                now: Some(9_000),
            };
            assert_eq!(page.next_action(stop.as_ref()), expected, "{page:?}, {stop:?}");
        }
    }

    // H2
    #[test]
    fn an_end_that_lags_counts_when_it_repeats_without_a_record_between() {
        use {PageFill::*, PageLink::*};
        let (end, false_end_while_open) = ((Missing, Empty, true), (Missing, Empty, false));
        let table: [(&[_], _); 7] = [
            (&[end], false),
            (&[end, end], true),
            (&[(Missing, Partial, true), end], true),
            (&[end, (Continuation, Empty, true), end], true),
            (&[end, (Continuation, Partial, true), end], false),
            (&[end, (Missing, Full, true)], false),
            (&[false_end_while_open, false_end_while_open, end], false),
        ];
        for (pages, ends) in table {
            let (mut had_ended, mut last) = (false, AfterPage::Continue);
            for &(link, fill, is_closed) in pages {
                let behind = Some(Duration::from_hours(1));
                let page = PageFacts {
                    link,
                    fill,
                    behind,
                    is_closed,
                    had_ended,
                    tip_time: None,
                    next_tip_time: None,
                    now: None,
                };
                (had_ended, last) = (page.has_ended_now(), page.next_action(None));
            }
            assert_eq!(last == AfterPage::End, ends, "{pages:?}");
        }
    }
}
