//! How a reader takes pushed events, and how it continues when a subscription ends, fails or is refused.

use std::{
    mem,
    ops::ControlFlow::{self, Break, Continue},
};

use tokio::time::{Duration, Instant, sleep_until};

use super::{ReadCursor, ReadStep, ShardReader, await_with_grant, response::ReadResponse};
use crate::{
    budget::{AdmissionPosition, ReadGrant},
    error::{
        chain::ErrorChain,
        service::{Action, FailureKind, ServiceFailure},
    },
    kinesis::FanOutEvent,
    reading::{
        consumer,
        feed::INITIAL_SILENCE_TIMEOUT,
        giving_up::ReadFailureStreak,
        pacing::ReadOutcome,
        read_size::held_bytes,
        read_source::ReadSource,
        refusals::{MIN_RESUBSCRIBE_INTERVAL, SubscribeRefusalKind, SubscribeRefusals},
        small_events,
    },
    state::shard::ShardCounts,
    types::id::SequenceNumber,
    util::backoff::exponential_backoff,
};

/// Users filter logs by target, so the target does not follow the path of this module.
const LOG_TARGET: &str = "kinesis_stream::reading::reader::pushed";

/// The pause after a subscription that was refused: the service allows one such call a second for each shard.
const RESUBSCRIBE_DELAY: Duration = Duration::from_secs(1);

/// The service ends a subscription after this time.
const MAX_SILENCE_TIMEOUT: Duration = Duration::from_mins(5);

/// What a reader remembers from one subscription to the next.
#[derive(Debug, Default)]
pub(super) struct FanOutReaderState {
    /// The continuation of the last event that was taken up. The next subscription starts after it.
    pub(super) continuation: Option<SequenceNumber>,
    pub(super) last_subscribed_at: Option<Instant>,
    pub(super) refusals: SubscribeRefusals,
    /// Subscriptions in a row that were silent until they were dropped.
    silence_timeouts: u32,
    /// The reader's place in the queue for room, until an event has brought records.
    queue_position: Option<AdmissionPosition>,
}

impl ShardReader {
    /// How long the next subscription may be silent. On a slow line a large event takes long, and a subscription that
    /// is dropped in the middle of it would never get any further.
    pub(super) fn silence_timeout(&self) -> Duration {
        exponential_backoff(
            INITIAL_SILENCE_TIMEOUT,
            MAX_SILENCE_TIMEOUT,
            self.fan_out.silence_timeouts.saturating_add(1),
        )
    }

    /// Waits until the service accepts another subscription, if the last one was short.
    pub(super) async fn wait_until_resubscribable(&mut self) {
        if let Some(subscribed_at) = self.fan_out.last_subscribed_at.take() {
            sleep_until(subscribed_at + MIN_RESUBSCRIBE_INTERVAL).await;
        }
    }

    /// Takes the next event of the subscription.
    pub(super) async fn next_event(&mut self) -> ReadStep {
        let sent_at = Instant::now();
        let was_queued = matches!(&self.cursor, ReadCursor::Open(ReadSource::Feed(feed)) if feed.has_next());
        let mut grant = match self.reserve_next_event().await {
            Continue(grant) => grant,
            Break(step) => return step,
        };
        self.shard.update_counts(|counts| counts.on_call_sent(Instant::now(), true));
        let ReadCursor::Open(ReadSource::Feed(feed)) = &mut self.cursor else { return ReadStep::Retry };
        let event = await_with_grant(grant.as_mut(), feed.next()).await;
        let (subscribed_at, had_events) = (feed.started_at(), feed.had_events());
        match event {
            Some(Ok(mut pushed)) => {
                self.shard.update_counts(ShardCounts::clear_unanswered);
                self.record_heartbeat(&pushed, sent_at);
                let grant = self.fill_page(&mut pushed, grant, was_queued).await;
                self.on_event(pushed, subscribed_at, grant).await
            }
            ended => {
                drop(grant);
                self.cursor = ReadCursor::Unopened;
                self.fan_out.last_subscribed_at = Some(subscribed_at);
                if !had_events && subscribed_at.elapsed() >= INITIAL_SILENCE_TIMEOUT {
                    self.fan_out.silence_timeouts = self.fan_out.silence_timeouts.saturating_add(1);
                }
                match ended {
                    Some(Err(failure)) if had_events => self.on_feed_error(failure, sent_at),
                    // The service may begin a response and then refuse the subscription in it.
                    Some(Err(failure)) => self.on_open_failure(failure, sent_at).await,
                    _ => ReadStep::Retry,
                }
            }
        }
    }

    /// Waits for the next event, and for room if it is large (A5). A subscription may be dropped during that wait. The
    /// reader then keeps the room while it subscribes again, or else it might never get a turn that it can use.
    async fn reserve_next_event(&mut self) -> ControlFlow<ReadStep, Option<ReadGrant>> {
        let mut held_grant = None;
        loop {
            let ReadCursor::Open(ReadSource::Feed(feed)) = &mut self.cursor else { return Break(ReadStep::Retry) };
            self.shard.update_counts(|counts| counts.on_call_sent(Instant::now(), true));
            let Some(bytes) = await_with_grant(held_grant.as_mut(), feed.peek_announced_size()).await else {
                return Continue(held_grant);
            };
            self.shard.update_counts(ShardCounts::clear_unanswered);
            let mut grant = self.admit_event(bytes, held_grant).await;
            if self.shard.can_deliver(self.opening.generation, Instant::now()) != Ok(true) {
                // The shard reached a bound while the event waited.
                return Break(ReadStep::Retry);
            }
            if !matches!(&self.cursor, ReadCursor::Open(ReadSource::Feed(feed)) if feed.has_stalled()) {
                return Continue(Some(grant));
            }
            self.cursor = ReadCursor::Unopened;
            match await_with_grant(Some(&mut grant), self.reopen()).await {
                ReadStep::Retry => held_grant = Some(grant),
                step => return Break(step),
            }
        }
    }

    /// Waits for room for so many bytes, in place of the room that it holds.
    async fn admit_event(&mut self, bytes: usize, held_grant: Option<ReadGrant>) -> ReadGrant {
        let queue_position =
            *self.fan_out.queue_position.get_or_insert_with(|| self.context.budget.next_queue_position());
        small_events::admit(&self.context, queue_position, bytes, held_grant).await
    }

    /// The room for the records of an event, if it has any. An event that `has_waited` for the reader gets those of
    /// the events behind it, too.
    async fn fill_page(
        &mut self,
        pushed: &mut FanOutEvent,
        grant: Option<ReadGrant>,
        was_queued: bool,
    ) -> Option<ReadGrant> {
        if pushed.records.is_empty() {
            return None;
        }
        let mut grant = match grant {
            Some(grant) => grant,
            // An event without an announcement is here whether there is room for it or not.
            None => self.admit_event(held_bytes(&pushed.records), None).await,
        };
        if was_queued && let ReadCursor::Open(ReadSource::Feed(feed)) = &mut self.cursor {
            let joined = small_events::join_queued(pushed, feed, &mut grant).await;
            self.shard.update_counts(|counts| counts.reads += joined as u64);
        }
        Some(grant)
    }

    /// An empty event for which the reader had to wait lay in no buffer. It shows the tip of the time at which the wait
    /// began (B8).
    fn record_heartbeat(&self, pushed: &FanOutEvent, waited_since: Instant) {
        const MIN_HEARTBEAT_WAIT: Duration = Duration::from_millis(50);
        let is_idle = pushed.records.is_empty() && pushed.millis_behind == 0 && pushed.continuation.is_some();
        let is_fresh = is_idle && waited_since.elapsed() >= MIN_HEARTBEAT_WAIT;
        if let Some(time) = self.context.service_clock.lower_bound(waited_since).filter(|_| is_fresh) {
            self.shard.on_idle_read(self.opening.generation, time);
        }
    }

    /// Takes up an event of a subscription that began at this time. The event may have waited here since any time
    /// after that, so it shows the tip of that time.
    async fn on_event(&mut self, pushed: FanOutEvent, subscribed_at: Instant, grant: Option<ReadGrant>) -> ReadStep {
        let FanOutEvent { records, continuation, millis_behind: behind, children } = pushed;
        let behind = u64::try_from(behind).ok().map(Duration::from_millis);
        self.fan_out.refusals.on_event();
        self.fan_out.silence_timeouts = 0;
        let next = if continuation.is_some() {
            mem::replace(&mut self.cursor, ReadCursor::Unopened)
        } else {
            // `received` checks whether this is the end. If it is not, the next subscription has to wait.
            self.fan_out.last_subscribed_at = Some(Instant::now());
            ReadCursor::End(children)
        };
        self.fan_out.continuation = continuation;
        if !records.is_empty() || behind.is_some_and(|behind| behind.is_zero()) {
            self.fan_out.queue_position = None;
        }
        self.on_response(
            ReadResponse { records, next, response_lag: behind, limit: None, requested_at: subscribed_at },
            grant,
        )
        .await
    }

    /// Handles an error after events. The next subscription continues after the last event.
    fn on_feed_error(&mut self, failure: ServiceFailure, sent_at: Instant) -> ReadStep {
        let is_expected = match failure.kind() {
            FailureKind::NotReady => self.fan_out.refusals.on_takeover(),
            // The next subscription shows whether the consumer, the shard or the stream is gone.
            FailureKind::NotFound => true,
            _ => false,
        };
        if !is_expected {
            return self.handle_failure(failure, sent_at);
        }
        tracing::debug!( target: LOG_TARGET, error = %failure, "the subscription to the shard ended");
        self.pacer.on_read_done(Instant::now(), ReadOutcome::Failed(RESUBSCRIBE_DELAY));
        ReadStep::Retry
    }

    /// Handles a failure to find a place.
    pub(super) async fn on_open_failure(&mut self, failure: ServiceFailure, sent_at: Instant) -> ReadStep {
        // The number of a continuation is that of no record, so its refusal says nothing about the checkpoint.
        if failure.kind() == FailureKind::InvalidPosition && self.fan_out.continuation.take().is_some() {
            return self.schedule_resubscribe();
        }
        if failure.action() != Action::SubscribeToShard {
            return self.handle_failure(failure, sent_at);
        }
        let failure = match failure.kind() {
            FailureKind::NotFound => match self.refresh_consumer().await {
                Ok(true) => return self.schedule_resubscribe(),
                Ok(false) => failure,
                Err(failure) => failure,
            },
            _ => failure,
        };
        match self.fan_out.refusals.on_refusal(failure.kind(), Instant::now()) {
            SubscribeRefusalKind::Expected => self.schedule_resubscribe(),
            SubscribeRefusalKind::Persistent if self.may_poll() => self.fall_back_to_polling(&failure),
            _ if failure.kind() == FailureKind::Throttled && failure.action() == Action::SubscribeToShard => {
                self.shard.update_counts(|counts| counts.record_throttle(failure));
                self.schedule_resubscribe()
            }
            // The consumer is gone, and cannot be registered again: the stream may have too many.
            _ if failure.kind() == FailureKind::Throttled => self.retry_or_give_up(failure, Instant::now(), false),
            _ => self.handle_failure(failure, sent_at),
        }
    }

    fn schedule_resubscribe(&mut self) -> ReadStep {
        self.pacer.on_read_done(Instant::now(), ReadOutcome::Failed(RESUBSCRIBE_DELAY));
        ReadStep::Retry
    }

    /// Whether the readers have another consumer now, because theirs was deregistered.
    async fn refresh_consumer(&self) -> Result<bool, ServiceFailure> {
        match self.context.fan_out_consumer.get() {
            Some(used) => consumer::refresh(&self.context, &used).await,
            None => Ok(true),
        }
    }

    pub(super) fn may_poll(&self) -> bool {
        self.context.settings.fan_out.as_ref().is_some_and(|fan_out| fan_out.or_polling)
    }

    /// Has all readers of the subscription poll from now on.
    fn fall_back_to_polling(&mut self, failure: &ServiceFailure) -> ReadStep {
        if self.context.fan_out_consumer.switch_to_polling() {
            tracing::warn!( target: LOG_TARGET,
                error = %ErrorChain(failure),
                "the service keeps refusing enhanced fan-out, so the subscription polls until it ends"
            );
        }
        // An iterator starts after a record that was read.
        self.fan_out = FanOutReaderState::default();
        self.failure_streak = ReadFailureStreak::default();
        ReadStep::Retry
    }
}
