//! Decides what a reader does after a page (H2, Z3). The logic is pure, and is the same for polling and enhanced
//! fan-out.
//!
//! **A stored shard end is final,** so storing it wrongly loses all later records. Kinesis names the child shards in
//! its last response, but most emulators do not. Without children, the end is accepted only if a listing shows the
//! shard as closed, and the page is either at the tip or is empty and repeats an earlier end. The second case is needed
//! because the last page of a shard that closed long ago may report a lag. Until the end is confirmed, the reader
//! reopens the shard.
//!
//! Source: <https://docs.aws.amazon.com/kinesis/latest/APIReference/API_GetRecords.html>.

use std::time::Duration;

use crate::position::stop::StopPoint;

/// How a response or event points to the records that follow it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PageLink {
    /// The page has a next iterator or a continuation sequence number.
    Continuation,
    /// The page ends the shard and names its child shards.
    Children,
    /// The page has neither a continuation nor children, which may or may not mean the end of the shard.
    Missing,
}

/// How full a page is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PageFill {
    Empty,
    Partial,
    /// The page has as many records as were requested. More records may follow regardless of the reported lag: some
    /// servers compute the lag from arrival times, which are equal for all records of one put request.
    Full,
    /// The page was truncated at the stop point of a bounded read.
    CutAtStop,
}

/// The facts about a page that determine the reader's next action.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PageFacts {
    pub(crate) link: PageLink,
    pub(crate) fill: PageFill,
    pub(crate) behind: Option<Duration>,
    /// Whether a listing shows the shard as closed.
    pub(crate) is_closed: bool,
    /// Whether an earlier page ended the closed shard without naming children, and no record has followed since.
    pub(crate) had_ended: bool,
    /// The service time as of which this page shows the tip: when its read was sent, or when its fan-out subscription
    /// started.
    pub(crate) tip_time: Option<i64>,
    /// The service time as of which the next page will show the tip. For events of the same fan-out subscription, this
    /// is no later than `tip_time`.
    pub(crate) next_tip_time: Option<i64>,
    /// The current service time.
    pub(crate) now: Option<i64>,
}

/// The reader's next action after a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AfterPage {
    /// The reader continues with the next iterator or the current fan-out subscription.
    Continue,
    /// The reader needs a new iterator or subscription.
    Reopen,
    /// A bounded read has finished with this shard.
    StopBoundedRead,
    /// The shard has no more records.
    EndOfShard,
}

impl PageFacts {
    /// Returns whether the page reaches the newest record. If the service reports no lag value, only an empty page
    /// counts.
    pub(crate) fn is_at_tip(&self) -> bool {
        self.behind.map_or(self.fill == PageFill::Empty, |behind| behind.is_zero())
    }

    /// Returns whether an immediate further read would show nothing new. If so, the reader waits before its next poll,
    /// and a bounded read may stop at this page.
    ///
    /// That is not the case after a full page, at the tip of a closed shard (the next read shows its end), or if `stop`
    /// needs an empty response to confirm the tip.
    pub(crate) fn has_read_all(&self, stop: Option<&StopPoint>) -> bool {
        let must_confirm = |stop: &StopPoint| stop.needs_empty_response() && stop.stops_at_tip(self.tip_time);
        let is_open = self.link != PageLink::Missing && !self.is_closed;
        let may_have_more =
            self.fill == PageFill::Full || self.fill == PageFill::Partial && stop.is_some_and(must_confirm);
        self.is_at_tip() && is_open && !may_have_more
    }

    /// Returns the time before which all records have been read, for a bounded read that stops with this page. Returns
    /// `None` if that time is unknown. The time is recorded so that the next bounded read does not take the expiry of
    /// earlier records for a loss.
    pub(crate) fn stop_time(&self, stop: Option<&StopPoint>) -> Option<i64> {
        match stop {
            Some(StopPoint::Time(end)) => Some(*end),
            _ if self.fill == PageFill::CutAtStop => None,
            _ => self.tip_time,
        }
    }

    /// Returns the value of [`had_ended`](Self::had_ended) for the next page.
    pub(crate) fn has_ended_now(&self) -> bool {
        self.link == PageLink::Missing && self.is_closed || self.is_empty_after_end()
    }

    fn is_empty_after_end(&self) -> bool {
        self.had_ended && self.fill == PageFill::Empty
    }

    /// Decides whether the reader continues, reopens the shard, stops at `stop`, or has reached the end of the shard.
    ///
    /// An end without children is accepted only if the shard is listed as closed, and the page is at the tip or is
    /// empty and repeats an earlier end; otherwise the reader reopens. It also reopens a fan-out subscription that
    /// started before a stop time which has since passed, because that subscription's events cannot show a late enough
    /// tip.
    pub(crate) fn next_action(&self, stop: Option<&StopPoint>) -> AfterPage {
        let stops_at = |time| stop.is_some_and(|stop| stop.stops_at_tip(time));
        match self.link {
            _ if self.fill == PageFill::CutAtStop => AfterPage::StopBoundedRead,
            PageLink::Children => AfterPage::EndOfShard,
            PageLink::Missing if self.is_closed && (self.is_at_tip() || self.is_empty_after_end()) => {
                AfterPage::EndOfShard
            }
            PageLink::Continuation if self.has_read_all(stop) && stops_at(self.tip_time) => AfterPage::StopBoundedRead,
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
            (Children, Partial, Some(60), false, &None, [9, 9], EndOfShard),
            (Missing, Empty, Some(0), true, &None, [9, 9], EndOfShard),
            (Missing, Empty, None, true, &None, [9, 9], EndOfShard),
            (Missing, Full, Some(0), true, &None, [9, 9], EndOfShard),
            (Missing, Empty, Some(3_600), true, &None, [9, 9], Reopen),
            (Missing, Partial, None, true, &None, [9, 9], Reopen),
            (Missing, Empty, Some(0), false, &None, [9, 9], Reopen),
            (Missing, Empty, Some(0), false, &tip, [9, 9], Reopen),
            (Continuation, Partial, Some(0), false, &tip, [9, 9], StopBoundedRead),
            (Continuation, Empty, None, false, &tip, [9, 9], StopBoundedRead),
            (Continuation, Empty, Some(60), false, &tip, [9, 9], Continue),
            (Continuation, Full, Some(0), false, &tip, [9, 9], Continue),
            (Continuation, Empty, Some(0), true, &tip, [9, 9], Continue),
            (Children, CutAtStop, Some(0), true, &time, [9, 9], StopBoundedRead),
            (Continuation, Empty, Some(0), false, &time, [9, 9], StopBoundedRead),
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
            assert_eq!(last == AfterPage::EndOfShard, ends, "{pages:?}");
        }
    }
}
