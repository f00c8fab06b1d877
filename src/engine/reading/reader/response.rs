//! Processes a GetRecords response or a fan-out event: advances the reader's cursor, and prepares the page for
//! delivery.

use std::pin::pin;

use tokio::time::{Duration, Instant, timeout};

use super::{CheckpointLoss, LATE_READ_THRESHOLD, ReadCursor, ReadStep, ShardReader};
use crate::{
    client::kinesis::{FetchedPage, PageRecords},
    config::settings::AggregateMode,
    engine::{
        budget::ReadGrant,
        reading::{
            giving_up::ReadFailureStreak,
            pacing::ReadOutcome,
            page_facts::{AfterPage, PageFacts, PageFill, PageLink},
            quiet::QuietStretch,
            read_size::held_bytes,
            read_source::ReadSource,
            settled_record::{remove_settled, settled_user_records},
            shard_end::UnconfirmedEnds,
        },
        state::{
            page::Page,
            shard::{GenerationOver, ShardCounts},
        },
    },
    error::{service::Action, work::SubscriptionWork},
    position::{Checkpoint, Origin},
    types::{extended_sequence_number::ExtendedSequenceNumber, id::SequenceNumber},
    util::count_guard::CountGuard,
};

/// The contents of one GetRecords response or one fan-out event.
pub(super) struct ReadResponse {
    pub(super) records: PageRecords,
    /// Where the next records come from.
    pub(super) next: ReadCursor,
    /// How far the response is behind the tip.
    pub(super) response_lag: Option<Duration>,
    /// The record limit of the read, or `None` for a fan-out event.
    pub(super) limit: Option<u32>,
    /// When the read was sent or, for an event, when its subscription started.
    pub(super) requested_at: Instant,
}

impl ReadResponse {
    /// A missing next iterator becomes `ReadCursor::End`, which `on_response` still has to confirm as the end of the
    /// shard.
    pub(super) fn from_fetched(fetched: FetchedPage, limit: u32, requested_at: Instant) -> Self {
        let behind = response_lag(&fetched);
        let FetchedPage { records, next_iterator: next, children, .. } = fetched;
        let next =
            next.map_or_else(|| ReadCursor::End(children), |iterator| ReadCursor::Open(ReadSource::Iterator(iterator)));
        Self { records, next, response_lag: behind, limit: Some(limit), requested_at }
    }
}

impl ShardReader {
    /// `grant` is the budget reservation for the records. Returns `Retry` if the response is discarded or has nothing
    /// to deliver.
    pub(super) async fn on_response(&mut self, mut response: ReadResponse, grant: Option<ReadGrant>) -> ReadStep {
        let may_show_expiry = !response.records.is_empty() || !self.has_read_since_open;
        if may_show_expiry && !self.check_continuity(&response).await {
            self.shard.update_counts(ShardCounts::clear_unanswered);
            self.fan_out.last_subscribed_at = response.limit.is_none().then_some(response.requested_at);
            let lag = Some(response.response_lag.unwrap_or_default());
            self.record_read_outcome(response.limit, ReadOutcome::Page { bytes: response.records.bytes(), lag });
            return ReadStep::Retry;
        }
        let facts = self.cut_at_stop(&mut response);
        let ReadResponse { mut records, next, response_lag, limit, requested_at } = response;
        let stop = self.context.stop_point.get();
        let (is_at_tip, has_read_all) = (facts.is_at_tip(), facts.has_read_all(stop));
        self.has_ended = facts.has_ended_now();
        self.cursor = match facts.next_action(stop) {
            AfterPage::Continue | AfterPage::EndOfShard => next,
            AfterPage::StopBoundedRead => {
                let last_arrival = || records.positions().next_back().and_then(|(_, arrived_at)| arrived_at);
                ReadCursor::AtStopPoint(facts.stop_time(stop).or_else(last_arrival))
            }
            AfterPage::Reopen if facts.link == PageLink::Continuation => {
                self.fan_out.last_subscribed_at = Some(requested_at);
                ReadCursor::Unopened
            }
            AfterPage::Reopen if records.is_empty() => {
                return self.on_unconfirmed_end(limit.map_or(Action::SubscribeToShard, |_| Action::GetRecords));
            }
            AfterPage::Reopen => ReadCursor::Unopened,
        };
        self.on_read_success();
        let (bytes, held_bytes) = (records.bytes(), held_bytes(&records));
        let last = records.last_sequence_number().map(SequenceNumber::from);
        remove_settled(&mut records, &self.resume_at);
        self.shard.update_counts(|counts| counts.record_read(Instant::now(), records.bytes(), response_lag));
        if limit.is_some() {
            self.context.budget.record_response(self.forecast, held_bytes);
            self.forecast = self.forecast.after_response(held_bytes, is_at_tip, Instant::now());
        }
        let (Some(last), Some(mut grant)) = (last, grant) else {
            self.record_read_outcome(
                limit,
                response_lag.filter(|_| !is_at_tip).map_or(ReadOutcome::Empty, ReadOutcome::EmptyBehind),
            );
            if is_at_tip {
                self.shard.discard_unmatched_acks(self.opening.generation);
            }
            self.record_idle(&facts);
            self.check_stuck_iterator(response_lag).await;
            return ReadStep::Retry;
        };
        let lag = if has_read_all { None } else { Some(response_lag.unwrap_or_default()) };
        self.record_read_outcome(limit, ReadOutcome::Page { bytes, lag });
        let settled = settled_user_records(&records, &self.resume_at);
        (self.resume_at, self.quiet) = (Origin::After(last), QuietStretch::default());
        self.has_read_since_open = true;
        let Some(first) = records.sequence_number(0).map(SequenceNumber::from) else {
            return ReadStep::Retry;
        };
        if !self.has_read
            && self.fail_if_start_ambiguous(records.positions().next().and_then(|(_, arrived_at)| arrived_at))
        {
            return ReadStep::Stopped;
        }
        grant.mark_ready(held_bytes);
        let held = CountGuard::new(&self.shard.bytes_held, held_bytes);
        let records = records.with_owned(CountGuard::new(&self.context.gauges.page_bytes, held_bytes));
        let mut page = self.deaggregate(Page::new(self.opening.generation, records, grant, held), settled).await;
        let prepared = {
            let mut preparing = pin!(self.prepare_delivery(first, settled, page.len()));
            if let Ok(prepared) = timeout(LATE_READ_THRESHOLD, &mut preparing).await {
                prepared
            } else {
                // The lease row cannot be written. Park the page, so that it does not keep other shards from reading.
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

    /// Records, after an empty response at the tip, that the shard had no further records at that time. This advances
    /// the time-based watermarks (B8) and the quiet mark, from which a later iterator can start instead of scanning the
    /// empty stretch again (R14).
    fn record_idle(&mut self, facts: &PageFacts) {
        if facts.behind != Some(Duration::ZERO) {
            return;
        }
        // Skip this at the end of the shard, because any records from that time are in its children.
        if let Some(time) =
            facts.tip_time.filter(|_| matches!(self.cursor, ReadCursor::Open(_) | ReadCursor::AtStopPoint(_)))
        {
            self.shard.on_idle_read(self.opening.generation, time);
            self.expired_position.record_tip(time);
        }
        let service_time = self.service_time_at_request.filter(|_| facts.fill == PageFill::Empty);
        if let Some(until) = service_time.and_then(|service_time| self.quiet.record_empty_read(service_time)) {
            self.shard.set_quiet_until(self.opening.generation, until);
        }
    }

    fn on_read_success(&mut self) {
        (self.failure_streak, self.expired_iterators, self.iterator_issued_at) =
            (ReadFailureStreak::default(), 0, Instant::now());
        self.unconfirmed_ends = UnconfirmedEnds::default();
        self.context.read_health.on_read_success();
        self.context.on_work_succeeded(SubscriptionWork::ReadShards);
        self.shard.set_not_found(false);
    }

    /// Removes the records beyond the stop point of a bounded read, if any. Returns the facts from which every reader,
    /// bounded or not, decides whether to continue, reopen, stop or end.
    fn cut_at_stop(&self, response: &mut ReadResponse) -> PageFacts {
        let ReadResponse { records, next, response_lag: behind, limit, .. } = response;
        let fill =
            match self.context.stop_point.get().and_then(|stop| stop.cut_index(&self.shard.id, records.positions())) {
                Some(kept) => {
                    records.truncate(kept);
                    PageFill::CutAtStop
                }
                None if records.is_empty() => PageFill::Empty,
                None if limit.is_some_and(|limit| records.len() >= limit as usize) => PageFill::Full,
                None => PageFill::Partial,
            };
        let link = match next {
            ReadCursor::End(children) if children.is_empty() => PageLink::Missing,
            ReadCursor::End(_) => PageLink::Children,
            ReadCursor::Open(_) | ReadCursor::Unopened | ReadCursor::AtStopPoint(_) => PageLink::Continuation,
        };
        // A later calibration can move the clock back by a second, but other instances compare the stop time of this
        // read with their start.
        let tip_time = self.estimate_at_request.max(self.context.job.start.get().map(|start| start.at));
        let now = self.context.service_clock.lower_bound(Instant::now());
        let (next_tip_time, is_closed) = (if limit.is_some() { now } else { tip_time }, self.shard.view().is_closed());
        PageFacts { link, fill, behind: *behind, is_closed, had_ended: self.has_ended, tip_time, next_tip_time, now }
    }

    /// Unpacks the page's aggregated records as the `aggregates` setting specifies (R12). `settled` is the number of
    /// user records to skip in the first record, because the checkpoint already covers them.
    async fn deaggregate(&mut self, page: Page, settled: u64) -> Page {
        match self.context.settings.aggregates {
            AggregateMode::YieldError => page,
            AggregateMode::Deliver => page.deaggregated(settled, None),
            AggregateMode::DiscardForeign => {
                let (context, hash_range) = (&self.context, self.shard.view().hash_keys());
                let hash_key_filter = context
                    .key_distribution
                    .hash_key_filter(&*context.service, &context.stream, &page, hash_range)
                    .await;
                page.deaggregated(settled, hash_key_filter)
            }
        }
    }

    /// Reports a successful read to the pacer. Does nothing for a fan-out event (`limit` is `None`), because pushed
    /// events are not paced.
    pub(super) fn record_read_outcome(&mut self, limit: Option<u32>, outcome: ReadOutcome) {
        if limit.is_some() {
            self.pacer.on_read_done(Instant::now(), outcome);
        }
    }

    /// Prepares the shard for a page of `count` records, before any of them is delivered.
    ///
    /// For the first page of a generation, also waits until the lease row has a durable start position, so that a
    /// restart after a crash begins at the same record (R13). `first` is the page's first sequence number, and
    /// `settled` is the number of its user records that are already settled.
    async fn prepare_delivery(
        &mut self,
        first: SequenceNumber,
        settled: u64,
        count: usize,
    ) -> Result<(), GenerationOver> {
        self.shard.on_fetched(self.opening.generation, count)?;
        if !self.has_read {
            // After a loss, do not store the oldest record's sequence number: that record is about to expire, and the
            // next start would lose its checkpoint again.
            let checkpoint = match self.checkpoint_loss {
                CheckpointLoss::None => Checkpoint::before(&ExtendedSequenceNumber::new(first, settled)),
                CheckpointLoss::Unreported(_) | CheckpointLoss::Reported => Checkpoint::Since(0),
            };
            self.shard.store_first_checkpoint(self.opening.generation, checkpoint).await?;
            self.has_read = true;
        }
        Ok(())
    }
}

pub(super) fn response_lag(fetched: &FetchedPage) -> Option<Duration> {
    fetched.millis_behind.and_then(|millis| u64::try_from(millis).ok()).map(Duration::from_millis)
}
