//! How a reader takes pushed events, and how it continues when a subscription ends, fails or is refused.

use std::{
    mem,
    ops::ControlFlow::{self, Break, Continue},
};

use tokio::time::{Duration, Instant, sleep_until};

use super::{Cursor, ReadStep, Reader, holding, response::Arrival};
use crate::{
    budget::{AdmissionPosition, ReadGrant},
    error::{
        chain::ErrorChain,
        service::{Action, FailureKind, ServiceFailure},
    },
    kinesis::FanOutEvent,
    reading::{
        consumer,
        feed::SILENT,
        giving_up::FailedCalls,
        pacing::ReadOutcome,
        place::Place,
        read_size::held_bytes,
        refusals::{LEAST_LIFE, Refusal, Refusals},
        small_events,
    },
    state::shard::ShardCounts,
    types::id::SequenceNumber,
    util::backoff::exponential_backoff,
};

/// The pause after a subscription that was refused: the service allows one such call a second for each shard.
const PAUSE: Duration = Duration::from_secs(1);

/// The service ends a subscription after this time.
const LONGEST_SILENCE: Duration = Duration::from_mins(5);

/// What a reader remembers from one subscription to the next.
#[derive(Debug, Default)]
pub(super) struct LastSubscription {
    /// The continuation of the last event that was taken up. The next subscription starts after it.
    pub(super) continuation: Option<SequenceNumber>,
    pub(super) began: Option<Instant>,
    pub(super) refusals: Refusals,
    /// Subscriptions in a row that were silent until they were dropped.
    silences: u32,
    /// The reader's place in the queue for room, until an event has brought records.
    turn: Option<AdmissionPosition>,
}

impl Reader {
    /// How long the next subscription may be silent. On a slow line a large event takes long, and a subscription that
    /// is dropped in the middle of it would never get any further.
    pub(super) fn patience(&self) -> Duration {
        exponential_backoff(SILENT, LONGEST_SILENCE, self.last_subscription.silences.saturating_add(1))
    }

    /// Waits until the service accepts another subscription, if the last one was short.
    pub(super) async fn outlive_last_subscription(&mut self) {
        if let Some(began) = self.last_subscription.began.take() {
            sleep_until(began + LEAST_LIFE).await;
        }
    }

    /// Takes the next event of the subscription.
    pub(super) async fn next_event(&mut self) -> ReadStep {
        let sent_at = Instant::now();
        let has_waited = matches!(&self.cursor, Cursor::At(Place::Feed(feed)) if feed.has_next());
        let mut grant = match self.room_for_event().await {
            Continue(grant) => grant,
            Break(step) => return step,
        };
        self.shard.update_counts(|counts| counts.on_call_sent(Instant::now(), true));
        let Cursor::At(Place::Feed(feed)) = &mut self.cursor else { return ReadStep::Again };
        let event = holding(grant.as_mut(), feed.next()).await;
        let (began, had_events) = (feed.began(), feed.had_events());
        match event {
            Some(Ok(mut pushed)) => {
                self.shard.update_counts(ShardCounts::clear_unanswered);
                self.note_heartbeat(&pushed, sent_at);
                let grant = self.fill_page(&mut pushed, grant, has_waited).await;
                self.pushed(pushed, began, grant).await
            }
            ended => {
                drop(grant);
                self.cursor = Cursor::Lost;
                self.last_subscription.began = Some(began);
                if !had_events && began.elapsed() >= SILENT {
                    self.last_subscription.silences = self.last_subscription.silences.saturating_add(1);
                }
                match ended {
                    Some(Err(failure)) if had_events => self.interrupted(failure, sent_at),
                    // The service may begin a response and then refuse the subscription in it.
                    Some(Err(failure)) => self.not_opened(failure, sent_at).await,
                    _ => ReadStep::Again,
                }
            }
        }
    }

    /// Waits for the next event, and for room if it is large (A5). A subscription may be dropped during that wait. The
    /// reader then keeps the room while it subscribes again, or else it might never get a turn that it can use.
    async fn room_for_event(&mut self) -> ControlFlow<ReadStep, Option<ReadGrant>> {
        let mut held = None;
        loop {
            let Cursor::At(Place::Feed(feed)) = &mut self.cursor else { return Break(ReadStep::Again) };
            self.shard.update_counts(|counts| counts.on_call_sent(Instant::now(), true));
            let Some(bytes) = holding(held.as_mut(), feed.announced()).await else { return Continue(held) };
            self.shard.update_counts(ShardCounts::clear_unanswered);
            let mut grant = self.admit(bytes, held).await;
            if self.shard.can_deliver(self.opening.generation, Instant::now()) != Ok(true) {
                // The shard reached a bound while the event waited.
                return Break(ReadStep::Again);
            }
            if !matches!(&self.cursor, Cursor::At(Place::Feed(feed)) if feed.has_stalled()) {
                return Continue(Some(grant));
            }
            self.cursor = Cursor::Lost;
            match holding(Some(&mut grant), self.find_place()).await {
                ReadStep::Again => held = Some(grant),
                step => return Break(step),
            }
        }
    }

    /// Waits for room for so many bytes, in place of the room that it holds.
    async fn admit(&mut self, bytes: usize, held: Option<ReadGrant>) -> ReadGrant {
        let turn = *self.last_subscription.turn.get_or_insert_with(|| self.context.budget.next_queue_position());
        small_events::admit(&self.context, turn, bytes, held).await
    }

    /// The room for the records of an event, if it has any. An event that `has_waited` for the reader gets those of
    /// the events behind it, too.
    async fn fill_page(
        &mut self,
        pushed: &mut FanOutEvent,
        grant: Option<ReadGrant>,
        has_waited: bool,
    ) -> Option<ReadGrant> {
        if pushed.records.is_empty() {
            return None;
        }
        let mut grant = match grant {
            Some(grant) => grant,
            // An event without an announcement is here whether there is room for it or not.
            None => self.admit(held_bytes(&pushed.records), None).await,
        };
        if has_waited && let Cursor::At(Place::Feed(feed)) = &mut self.cursor {
            let joined = small_events::join_queued(pushed, feed, &mut grant).await;
            self.shard.update_counts(|counts| counts.reads += joined as u64);
        }
        Some(grant)
    }

    /// An empty event for which the reader had to wait lay in no buffer. It shows the tip of the time at which the wait
    /// began (B8).
    fn note_heartbeat(&self, pushed: &FanOutEvent, waited_since: Instant) {
        const LEAST_WAIT: Duration = Duration::from_millis(50);
        let is_idle = pushed.records.is_empty() && pushed.millis_behind == 0 && pushed.continuation.is_some();
        let is_fresh = is_idle && waited_since.elapsed() >= LEAST_WAIT;
        if let Some(time) = self.context.service_clock.lower_bound(waited_since).filter(|_| is_fresh) {
            self.shard.on_idle_read(self.opening.generation, time);
        }
    }

    /// Takes up an event of a subscription that began at this time. The event may have waited here since any time
    /// after that, so it shows the tip of that time.
    async fn pushed(&mut self, pushed: FanOutEvent, began: Instant, grant: Option<ReadGrant>) -> ReadStep {
        let FanOutEvent { records, continuation, millis_behind: behind, children } = pushed;
        let behind = u64::try_from(behind).ok().map(Duration::from_millis);
        self.last_subscription.refusals.over();
        self.last_subscription.silences = 0;
        let next = if continuation.is_some() {
            mem::replace(&mut self.cursor, Cursor::Lost)
        } else {
            // `received` checks whether this is the end. If it is not, the next subscription has to wait.
            self.last_subscription.began = Some(Instant::now());
            Cursor::End(children)
        };
        self.last_subscription.continuation = continuation;
        if !records.is_empty() || behind.is_some_and(|behind| behind.is_zero()) {
            self.last_subscription.turn = None;
        }
        self.received(Arrival { records, next, behind, limit: None, asked_at: began }, grant).await
    }

    /// Handles an error after events. The next subscription continues after the last event.
    fn interrupted(&mut self, failure: ServiceFailure, sent_at: Instant) -> ReadStep {
        let is_expected = match failure.kind() {
            FailureKind::NotReady => self.last_subscription.refusals.taken_over(),
            // The next subscription shows whether the consumer, the shard or the stream is gone.
            FailureKind::NotFound => true,
            _ => false,
        };
        if !is_expected {
            return self.handle_failure(failure, sent_at);
        }
        tracing::debug!(error = %failure, "the subscription to the shard ended");
        self.pace.read_done(Instant::now(), ReadOutcome::Failed(PAUSE));
        ReadStep::Again
    }

    /// Handles a failure to find a place.
    pub(super) async fn not_opened(&mut self, failure: ServiceFailure, sent_at: Instant) -> ReadStep {
        // The number of a continuation is that of no record, so its refusal says nothing about the checkpoint.
        if failure.kind() == FailureKind::InvalidPosition && self.last_subscription.continuation.take().is_some() {
            return self.subscribe_again();
        }
        if failure.action() != Action::SubscribeToShard {
            return self.handle_failure(failure, sent_at);
        }
        let failure = match failure.kind() {
            FailureKind::NotFound => match self.look_for_consumer().await {
                Ok(true) => return self.subscribe_again(),
                Ok(false) => failure,
                Err(failure) => failure,
            },
            _ => failure,
        };
        match self.last_subscription.refusals.refused(failure.kind(), Instant::now()) {
            Refusal::Expected => self.subscribe_again(),
            Refusal::Lasting if self.may_poll() => self.poll_instead(&failure),
            _ if failure.kind() == FailureKind::Throttled && failure.action() == Action::SubscribeToShard => {
                self.shard.update_counts(|counts| counts.record_throttle(failure));
                self.subscribe_again()
            }
            // The consumer is gone, and cannot be registered again: the stream may have too many.
            _ if failure.kind() == FailureKind::Throttled => self.failed(failure, Instant::now(), false),
            _ => self.handle_failure(failure, sent_at),
        }
    }

    fn subscribe_again(&mut self) -> ReadStep {
        self.pace.read_done(Instant::now(), ReadOutcome::Failed(PAUSE));
        ReadStep::Again
    }

    /// Whether the readers have another consumer now, because theirs was deregistered.
    async fn look_for_consumer(&self) -> Result<bool, ServiceFailure> {
        match self.context.fan_out_consumer.get() {
            Some(used) => consumer::replaced(&self.context, &used).await,
            None => Ok(true),
        }
    }

    pub(super) fn may_poll(&self) -> bool {
        self.context.settings.fan_out.as_ref().is_some_and(|fan_out| fan_out.or_polling)
    }

    /// Has all readers of the subscription poll from now on.
    fn poll_instead(&mut self, failure: &ServiceFailure) -> ReadStep {
        if self.context.fan_out_consumer.switch_to_polling() {
            tracing::warn!(
                error = %ErrorChain(failure),
                "the service keeps refusing enhanced fan-out, so the subscription polls until it ends"
            );
        }
        // An iterator starts after a record that was read.
        self.last_subscription = LastSubscription::default();
        self.failed_calls = FailedCalls::default();
        ReadStep::Again
    }
}
