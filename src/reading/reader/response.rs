//! What a reader does with the records of a response or an event: where it goes on, and how the page is prepared.

use std::pin::pin;

use tokio::time::{Duration, Instant, timeout};

use super::{CheckpointLoss, Cursor, LATE_AFTER, ReadStep, Reader};
use crate::{
    budget::ReadGrant,
    config::settings::AggregateMode,
    error::{service::Action, work::SubscriptionWork},
    kinesis::{FetchedPage, PageRecords},
    position::{Checkpoint, Origin},
    reading::{
        giving_up::FailedCalls,
        next::{Fill, Link, Next, PageFacts},
        pacing::ReadOutcome,
        place::Place,
        quiet::QuietStretch,
        read_size::held_bytes,
        settled_record::{remove_settled, settled_user_records},
        shard_end::UnconfirmedEnds,
    },
    state::{
        page::{HeldBytes, Page},
        shard::{GenerationOver, ShardCounts},
    },
    types::{extended_sequence_number::ExtendedSequenceNumber, id::SequenceNumber},
};

/// What one read, or one event of a subscription, brought.
pub(super) struct Arrival {
    pub(super) records: PageRecords,
    /// Where the next records come from.
    pub(super) next: Cursor,
    /// How far it is behind the tip.
    pub(super) behind: Option<Duration>,
    /// The most records that the read asked for. None for an event.
    pub(super) limit: Option<u32>,
    /// When the read was sent. For an event, when its subscription began.
    pub(super) asked_at: Instant,
}

impl Arrival {
    pub(super) fn fetched(fetched: FetchedPage, limit: u32, asked_at: Instant) -> Self {
        let behind = behind(&fetched);
        let FetchedPage { records, next_iterator: next, children, .. } = fetched;
        let next = next.map_or_else(|| Cursor::End(children), |iterator| Cursor::At(Place::Iterator(iterator)));
        Self { records, next, behind, limit: Some(limit), asked_at }
    }
}

impl Reader {
    /// Takes up what arrived. The grant is for its records.
    pub(super) async fn received(&mut self, arrival: Arrival, grant: Option<ReadGrant>) -> ReadStep {
        let may_show_expiry = !arrival.records.is_empty() || !self.read_since_placed;
        if may_show_expiry && !self.check_continuity(&arrival).await {
            self.shard.update_counts(ShardCounts::clear_unanswered);
            self.last_subscription.began = arrival.limit.is_none().then_some(arrival.asked_at);
            let lag = Some(arrival.behind.unwrap_or_default());
            self.read_done(arrival.limit, ReadOutcome::Page { bytes: arrival.records.bytes(), lag });
            return ReadStep::Again;
        }
        let (facts, Arrival { mut records, next, behind, limit, asked_at }) = self.cut_at_stop(arrival);
        let stop = self.context.stop_point.get();
        let (is_at_tip, has_read_all) = (facts.is_at_tip(), facts.has_read_all(stop));
        self.has_ended = facts.has_ended_now();
        self.cursor = match facts.next(stop) {
            Next::Continue | Next::End => next,
            Next::Stop => Cursor::Tip(facts.stops_at(stop)),
            Next::Reopen if facts.link == Link::Place => {
                self.last_subscription.began = Some(asked_at);
                Cursor::Lost
            }
            Next::Reopen if records.is_empty() => {
                return self.doubt_end(limit.map_or(Action::SubscribeToShard, |_| Action::GetRecords));
            }
            Next::Reopen => Cursor::Lost,
        };
        self.note_good_read();
        let (bytes, held_bytes) = (records.bytes(), held_bytes(&records));
        let last = records.last_sequence_number().map(SequenceNumber::from);
        remove_settled(&mut records, &self.resume);
        self.shard.update_counts(|counts| counts.record_read(Instant::now(), records.bytes(), behind));
        if limit.is_some() {
            self.context.budget.record_response(self.forecast, held_bytes);
            self.forecast = self.forecast.after_response(held_bytes, is_at_tip, Instant::now());
        }
        let (Some(last), Some(mut grant)) = (last, grant) else {
            self.read_done(limit, behind.filter(|_| !is_at_tip).map_or(ReadOutcome::Empty, ReadOutcome::Gap));
            if is_at_tip {
                self.shard.discard_unmatched_acks(self.opening.generation);
            }
            self.note_idle(&facts);
            self.suspect_position(behind).await;
            return ReadStep::Again;
        };
        let lag = if has_read_all { None } else { Some(behind.unwrap_or_default()) };
        self.read_done(limit, ReadOutcome::Page { bytes, lag });
        let settled = settled_user_records(&records, &self.resume);
        (self.resume, self.quiet) = (Origin::After(last), QuietStretch::default());
        self.read_since_placed = true;
        let Some(first) = records.sequence_number(0).map(SequenceNumber::from) else {
            return ReadStep::Again;
        };
        if !self.has_read && self.refuses_first(records.positions().next().and_then(|(_, arrived_at)| arrived_at)) {
            return ReadStep::Stopped;
        }
        grant.mark_ready(held_bytes);
        let held = HeldBytes::new(&self.shard.bytes_held, held_bytes);
        let records = records.with_owned(HeldBytes::new(&self.context.gauges.page_bytes, held_bytes));
        let mut page = self.split(Page::new(self.opening.generation, records, grant, held), settled).await;
        let prepared = {
            let mut preparing = pin!(self.prepare(first, settled, page.len()));
            if let Ok(prepared) = timeout(LATE_AFTER, &mut preparing).await {
                prepared
            } else {
                // Its lease row cannot be written. That must not keep other shards from reading.
                page.park();
                let prepared = preparing.await;
                page.unpark();
                prepared
            }
        };
        match prepared {
            Ok(()) => ReadStep::Page(Box::new(page)),
            Err(GenerationOver) => ReadStep::Stopped,
        }
    }

    /// Advances the watermark (B8) and the quiet stretch (R14) after an empty response at the tip.
    fn note_idle(&mut self, facts: &PageFacts) {
        if facts.behind != Some(Duration::ZERO) {
            return;
        }
        // After the end of a shard, the records of that time are in its children.
        if let Some(time) = facts.shows.filter(|_| matches!(self.cursor, Cursor::At(_) | Cursor::Tip(_))) {
            self.shard.on_idle_read(self.opening.generation, time);
            self.expired_position.at_tip(time);
        }
        let told = self.told.filter(|_| facts.fill == Fill::Empty);
        if let Some(until) = told.and_then(|told| self.quiet.found_empty(told)) {
            self.shard.set_quiet_until(self.opening.generation, until);
        }
    }

    /// Ends every run of failures.
    fn note_good_read(&mut self) {
        (self.failed_calls, self.expired, self.placed_at) = (FailedCalls::default(), 0, Instant::now());
        self.unconfirmed_ends = UnconfirmedEnds::default();
        self.context.read_health.on_read_success();
        self.context.on_work_succeeded(SubscriptionWork::ReadShards);
        self.shard.set_not_found(false);
    }

    /// What is known about the page, and the page without the records from the stop on.
    fn cut_at_stop(&self, mut arrival: Arrival) -> (PageFacts, Arrival) {
        let Arrival { records, next, behind, limit, asked_at } = &mut arrival;
        let fill =
            match self.context.stop_point.get().and_then(|stop| stop.cut_index(&self.shard.id, records.positions())) {
                Some(kept) => {
                    records.truncate(kept);
                    Fill::Cut
                }
                None if records.is_empty() => Fill::Empty,
                None if limit.is_some_and(|limit| records.len() >= limit as usize) => Fill::Full,
                None => Fill::Partial,
            };
        let link = match next {
            Cursor::End(children) if children.is_empty() => Link::Missing,
            Cursor::End(_) => Link::Children,
            Cursor::At(_) | Cursor::Lost | Cursor::Tip(_) => Link::Place,
        };
        let clock = &self.context.service_clock;
        let (shows, now) = (clock.lower_bound(*asked_at), clock.lower_bound(Instant::now()));
        let (next_shows, is_closed) = (if limit.is_some() { now } else { shows }, self.shard.view().is_closed());
        (
            PageFacts { link, fill, behind: *behind, is_closed, has_ended: self.has_ended, shows, next_shows, now },
            arrival,
        )
    }

    /// The page as the settings want aggregated records, without the settled user records of its first record (R12).
    async fn split(&mut self, page: Page, settled: u64) -> Page {
        match self.context.settings.aggregates {
            AggregateMode::YieldError => page,
            AggregateMode::Deliver => page.deaggregated(settled, None),
            AggregateMode::DiscardForeign => {
                let (context, of_shard) = (&self.context, self.shard.view().hash_keys());
                let own =
                    context.distribution.hash_key_filter(&*context.service, &context.stream, &page, of_shard).await;
                page.deaggregated(settled, own)
            }
        }
    }

    /// Notes a good read. Only calls are paced: pushed events come when they come.
    pub(super) fn read_done(&mut self, limit: Option<u32>, outcome: ReadOutcome) {
        if limit.is_some() {
            self.pace.read_done(Instant::now(), outcome);
        }
    }

    /// Prepares the shard for the records of a page, before any of them is delivered (R13).
    async fn prepare(&mut self, first: SequenceNumber, settled: u64, count: usize) -> Result<(), GenerationOver> {
        self.shard.on_fetched(self.opening.generation, count)?;
        if !self.has_read {
            // The oldest record is about to expire, and the next start would lose its checkpoint once more.
            let place = match self.loss {
                CheckpointLoss::None => Checkpoint::before(&ExtendedSequenceNumber::new(first, settled)),
                CheckpointLoss::Unreported(_) | CheckpointLoss::Reported => Checkpoint::Since(0),
            };
            self.shard.store_first_checkpoint(self.opening.generation, place).await?;
            self.has_read = true;
        }
        Ok(())
    }
}

/// How far a response is behind the tip of its shard.
pub(super) fn behind(fetched: &FetchedPage) -> Option<Duration> {
    fetched.millis_behind.and_then(|millis| u64::try_from(millis).ok()).map(Duration::from_millis)
}
