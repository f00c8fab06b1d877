//! Receives enhanced fan-out events for a reader, and resubscribes when a subscription ends, fails or is refused.

use std::{
    mem,
    ops::ControlFlow::{self, Break, Continue},
};

use tokio::time::{Duration, Instant, sleep_until};

use super::{ReadCursor, ReadStep, ShardReader, await_with_grant, response::ReadResponse};
use crate::{
    client::kinesis::FanOutEvent,
    engine::{
        budget::{AdmissionPosition, ReadGrant},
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
    },
    error::{
        chain::ErrorChain,
        service::{Action, FailureKind, ServiceFailure},
    },
    types::id::SequenceNumber,
    util::backoff::exponential_backoff,
};

/// The delay after a refused subscription. Kinesis allows one such call per second for each shard.
const RESUBSCRIBE_DELAY: Duration = Duration::from_secs(1);

/// The cap on the silence timeout. Kinesis ends a subscription after this time anyway.
const MAX_SILENCE_TIMEOUT: Duration = Duration::from_mins(5);

/// The reader state that carries over from one fan-out subscription to the next.
#[derive(Debug, Default)]
pub(super) struct FanOutReaderState {
    /// The continuation of the last event that was processed. The next subscription starts after it.
    pub(super) continuation: Option<SequenceNumber>,
    pub(super) last_subscribed_at: Option<Instant>,
    pub(super) refusals: SubscribeRefusals,
    /// The number of consecutive subscriptions that were dropped because they stayed silent.
    silence_timeouts: u32,
    /// The reader's position in the budget's admission queue. It is kept until an event has records or is at the tip.
    queue_position: Option<AdmissionPosition>,
}

impl ShardReader {
    /// Returns how long the next subscription may be silent. The timeout doubles with each consecutive silent
    /// subscription.
    ///
    /// On a slow network, a large event takes a long time to arrive, and a reader that always timed out in the middle
    /// of it would never make progress.
    pub(super) fn silence_timeout(&self) -> Duration {
        exponential_backoff(
            INITIAL_SILENCE_TIMEOUT,
            MAX_SILENCE_TIMEOUT,
            self.fan_out.silence_timeouts.saturating_add(1),
        )
    }

    /// Waits until `MIN_RESUBSCRIBE_INTERVAL` has passed since the last subscription started, because Kinesis refuses a
    /// new subscription before then.
    pub(super) async fn wait_until_resubscribable(&mut self) {
        if let Some(subscribed_at) = self.fan_out.last_subscribed_at.take() {
            sleep_until(subscribed_at + MIN_RESUBSCRIBE_INTERVAL).await;
        }
    }

    /// Receives and processes the next event of the fan-out subscription. If the subscription has ended or failed,
    /// resets the cursor so that the read loop resubscribes.
    pub(super) async fn next_event(&mut self) -> ReadStep {
        let sent_at = Instant::now();
        let service_time = self.context.service_clock.lower_bound(sent_at);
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
                self.record_heartbeat(&pushed, sent_at, service_time);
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
                    // The service may start a response and then refuse the subscription within it.
                    Some(Err(failure)) => self.on_open_failure(failure, sent_at).await,
                    _ => ReadStep::Retry,
                }
            }
        }
    }

    /// Waits for the next event and, if the event is large, for capacity in the budget (A5).
    ///
    /// Returns `Continue` with the grant, if any, when the event can be received, or `Break` with the step for the read
    /// loop.
    ///
    /// The subscription may be dropped while the reader waits for capacity. The reader then keeps its grant while it
    /// resubscribes, or it might never have a grant and a live subscription at the same time.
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
                // The shard reached a bound while the event was waiting for capacity.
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

    /// Waits until the read budget grants capacity for a fan-out event of `bytes`. The new grant replaces `held_grant`.
    /// Reuses the reader's position in the admission queue, if it has a position, so that a reader that had to
    /// resubscribe does not queue from the back again.
    async fn admit_event(&mut self, bytes: usize, held_grant: Option<ReadGrant>) -> ReadGrant {
        let queue_position =
            *self.fan_out.queue_position.get_or_insert_with(|| self.context.budget.next_queue_position());
        small_events::admit(&self.context, queue_position, bytes, held_grant).await
    }

    /// Returns the read budget's grant for the records of a fan-out `event`, and waits for capacity if `grant` is
    /// `None`. Returns `None` if the event has no records.
    ///
    /// If the event was already queued when the reader came for it (`was_queued`), the small events queued behind it
    /// are appended to `event`, so that they form one page.
    async fn fill_page(
        &mut self,
        event: &mut FanOutEvent,
        grant: Option<ReadGrant>,
        was_queued: bool,
    ) -> Option<ReadGrant> {
        if event.records.is_empty() {
            return None;
        }
        let mut grant = match grant {
            Some(grant) => grant,
            // An unannounced event is already in memory, whether or not the budget has capacity for it.
            None => self.admit_event(held_bytes(&event.records), None).await,
        };
        if was_queued && let ReadCursor::Open(ReadSource::Feed(feed)) = &mut self.cursor {
            let joined = small_events::join_queued(event, feed, &mut grant).await;
            self.shard.update_counts(|counts| counts.reads += joined as u64);
        }
        Some(grant)
    }

    /// Advances the shard's time-based watermarks if `event` is a fresh heartbeat, an empty event at the tip (B8).
    ///
    /// An event for which the reader had to wait cannot have been sitting in a buffer, so it shows the tip as of
    /// `waited_since`. `service_time` is the estimate of the service's time that was taken then.
    fn record_heartbeat(&self, event: &FanOutEvent, waited_since: Instant, service_time: Option<i64>) {
        const MIN_HEARTBEAT_WAIT: Duration = Duration::from_millis(50);
        let is_idle = event.records.is_empty() && event.millis_behind == 0 && event.continuation.is_some();
        let is_fresh = is_idle && waited_since.elapsed() >= MIN_HEARTBEAT_WAIT;
        if let Some(time) = service_time.filter(|_| is_fresh) {
            self.shard.on_idle_read(self.opening.generation, time);
        }
    }

    /// Updates the fan-out state from an event, and processes the event like a read response.
    ///
    /// The event may have been buffered for any time since its subscription started, so it only shows the tip as of
    /// `subscribed_at`.
    async fn on_event(&mut self, event: FanOutEvent, subscribed_at: Instant, grant: Option<ReadGrant>) -> ReadStep {
        let FanOutEvent { records, continuation, millis_behind: behind, children } = event;
        let behind = u64::try_from(behind).ok().map(Duration::from_millis);
        self.fan_out.refusals.on_event();
        self.fan_out.silence_timeouts = 0;
        let next = if continuation.is_some() {
            mem::replace(&mut self.cursor, ReadCursor::Unopened)
        } else {
            // `on_response` checks whether this is really the end of the shard. If not, the next subscription has to
            // wait.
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

    /// Handles an error from a subscription that had already delivered events. The next subscription continues after
    /// the last event.
    ///
    /// The first takeover by another subscriber and a `NotFound` error are expected, and are retried without a report.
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
        tracing::debug!(error = %failure, "the subscription to the shard ended");
        self.schedule_resubscribe()
    }

    /// Handles a failure to get an iterator or to subscribe.
    ///
    /// After a refused subscription, the reader may register the consumer again, retry after a delay, or fall back to
    /// polling. Other failures are handled like failed reads.
    pub(super) async fn on_open_failure(&mut self, failure: ServiceFailure, sent_at: Instant) -> ReadStep {
        // A continuation is not the sequence number of any record, so its refusal says nothing about the checkpoint.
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
            SubscribeRefusalKind::Transient => self.schedule_resubscribe(),
            SubscribeRefusalKind::Persistent if self.may_poll() => self.fall_back_to_polling(&failure),
            _ if failure.kind() == FailureKind::Throttled && failure.action() == Action::SubscribeToShard => {
                self.shard.update_counts(|counts| counts.record_throttle(failure));
                self.schedule_resubscribe()
            }
            // The consumer is gone and cannot be registered again, possibly because the stream has too many consumers.
            _ if failure.kind() == FailureKind::Throttled => self.retry_or_give_up(failure, Instant::now(), false),
            _ => self.handle_failure(failure, sent_at),
        }
    }

    /// Schedules the next attempt to subscribe after [`RESUBSCRIBE_DELAY`], without counting a failure.
    fn schedule_resubscribe(&mut self) -> ReadStep {
        self.pacer.on_read_done(Instant::now(), ReadOutcome::Failed(RESUBSCRIBE_DELAY));
        ReadStep::Retry
    }

    /// Checks whether the fan-out consumer was deregistered, and registers it again if possible. Returns `true` if the
    /// readers have a different consumer or have switched to polling, so that a retry can succeed.
    async fn refresh_consumer(&self) -> Result<bool, ServiceFailure> {
        match self.context.fan_out_consumer.get() {
            Some(used) => consumer::refresh(&self.context, &used).await,
            None => Ok(true),
        }
    }

    pub(super) fn may_poll(&self) -> bool {
        self.context.settings.fan_out.as_ref().is_some_and(|fan_out| fan_out.or_polling)
    }

    /// Switches all readers of the subscription to polling, after Kinesis has persistently refused enhanced fan-out.
    fn fall_back_to_polling(&mut self, failure: &ServiceFailure) -> ReadStep {
        if self.context.fan_out_consumer.switch_to_polling() {
            tracing::warn!(
                error = %ErrorChain(failure),
                "the service keeps refusing enhanced fan-out, so the subscription polls until it ends"
            );
        }
        // Discard the continuation: an iterator must start after a record that was actually read.
        self.fan_out = FanOutReaderState::default();
        self.failure_streak = ReadFailureStreak::default();
        ReadStep::Retry
    }
}
