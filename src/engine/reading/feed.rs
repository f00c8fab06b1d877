//! One enhanced fan-out subscription to a shard. A task receives its events and passes them to the reader.
//!
//! **A large event is received only when the reader accepts it.** The task announces the event's size and waits.
//! Meanwhile the reader reserves capacity, and the connection applies backpressure to the service. A small event is
//! received immediately. So outside the budget, a shard holds at most two small events, plus the data that its
//! connection buffers.
//!
//! **A subscription that is not drained is dropped.** An unread connection costs memory on both sides, and the service
//! may close it midway. After [`STALL_TIMEOUT`] the task ends, and the reader resubscribes after the last event that it
//! took.
//!
//! **Silence is a failure.** An idle shard sends an event about every five seconds. Neither the SDK nor TCP detects a
//! dead peer, so the task applies a timeout. The timeout only runs while the task is trying to receive.
//!
//! **A subscription that ends without any event is also a failure.** An accepted subscription sends an event within
//! seconds. If a server ended every subscription that way, the reader would otherwise resubscribe forever without
//! reporting an error.

use futures::StreamExt;
use tokio::{
    sync::{mpsc, oneshot},
    time::{Duration, Instant, timeout},
};
use tokio_util::task::AbortOnDropHandle;

use super::read_size::held_bytes;
use crate::{
    client::kinesis::{FanOutEvent, FanOutItem, FanOutStream},
    error::service::{Action, FailureKind, ServiceFailure},
};

/// How long an event may wait for the reader before the subscription is dropped.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The initial timeout for a silent subscription, which spans several heartbeats.
pub(crate) const INITIAL_SILENCE_TIMEOUT: Duration = Duration::from_secs(20);

/// A message from the receiving task to the reader.
#[derive(Debug)]
enum FeedMessage {
    /// The next event is large. The task receives it once the reader sends on `accept`, unless the task has timed out
    /// by then.
    Announced {
        bytes: usize,
        accept: oneshot::Sender<()>,
    },
    Event(Result<FanOutEvent, ServiceFailure>),
}

/// A live fan-out subscription to one shard. Dropping it ends the subscription.
#[derive(Debug)]
pub(crate) struct FanOutFeed {
    events: mpsc::Receiver<FeedMessage>,
    /// A message that was taken from the channel but not yet returned to the reader.
    peeked: Option<FeedMessage>,
    started_at: Instant,
    had_events: bool,
    _task: AbortOnDropHandle<()>,
}

impl FanOutFeed {
    /// Spawns the task that receives `events`. The subscription fails if it is silent for `silence_timeout`.
    pub(crate) fn new(events: FanOutStream, silence_timeout: Duration) -> Self {
        let (buffer, received) = mpsc::channel(1);
        let task = AbortOnDropHandle::new(tokio::spawn(forward_events(events, buffer, silence_timeout)));
        Self { events: received, peeked: None, started_at: Instant::now(), had_events: false, _task: task }
    }

    /// Returns when the service accepted the subscription.
    pub(crate) fn started_at(&self) -> Instant {
        self.started_at
    }

    /// Returns whether [`next`](Self::next) has returned an event.
    pub(crate) fn had_events(&self) -> bool {
        self.had_events
    }

    /// Waits for the next message of the fan-out subscription without consuming it. Returns the event's size on the
    /// wire if the event is large and has only been announced, so that the reader can reserve capacity before receiving
    /// it. Returns `None` for any other message, and if the subscription has ended.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe. Repeated calls return the same result until [`next`](Self::next) is called.
    pub(crate) async fn peek_announced_size(&mut self) -> Option<usize> {
        if self.peeked.is_none() {
            self.peeked = self.events.recv().await;
        }
        if let Some(FeedMessage::Announced { bytes, .. }) = self.peeked { Some(bytes) } else { None }
    }

    /// Returns whether another message is already queued since the reader took the last event. Always `false` before
    /// the first event.
    pub(crate) fn has_next(&self) -> bool {
        self.had_events && (self.peeked.is_some() || !self.events.is_empty())
    }

    /// Waits for the next fan-out event, and returns it if `reserve` accepts its size in bytes. The reader uses this to
    /// append queued events to a page while the budget has capacity.
    ///
    /// Returns `None` for a refused event, a failure or the end of the shard, all of which remain available to
    /// [`next`](Self::next). Also returns `None` if the subscription has ended.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe. If the future is dropped after `reserve` has accepted an announced event, that event later arrives
    /// without an announcement.
    pub(crate) async fn next_if(&mut self, mut reserve: impl FnMut(usize) -> bool) -> Option<FanOutEvent> {
        let announced = self.peek_announced_size().await;
        if let Some(bytes) = announced {
            if self.has_stalled() || !reserve(bytes) {
                return None;
            }
            if let Some(FeedMessage::Announced { accept, .. }) = self.peeked.take() {
                accept.send(()).ok()?;
            }
            self.peek_announced_size().await;
        }
        match self.peeked.take()? {
            FeedMessage::Event(Ok(event))
                if event.continuation.is_some() && (announced.is_some() || reserve(held_bytes(&event.records))) =>
            {
                Some(event)
            }
            other => {
                self.peeked = Some(other);
                None
            }
        }
    }

    /// Returns whether the task dropped the subscription while an announced event was waiting to be accepted.
    pub(crate) fn has_stalled(&self) -> bool {
        matches!(&self.peeked, Some(FeedMessage::Announced { accept, .. }) if accept.is_closed())
    }

    /// Returns the next fan-out event. If only the size of a large event was announced so far, first lets the receiving
    /// task fetch it. Returns `None` once the subscription has ended, either after its five minutes or because it was
    /// not drained.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: an event leaves the buffer only when this method returns it.
    pub(crate) async fn next(&mut self) -> Option<Result<FanOutEvent, ServiceFailure>> {
        loop {
            self.peek_announced_size().await;
            match self.peeked.take()? {
                FeedMessage::Announced { accept, .. } => accept.send(()).ok()?,
                FeedMessage::Event(event) => {
                    self.had_events |= event.is_ok();
                    return Some(event);
                }
            }
        }
    }
}

/// Forwards events to `buffer` until the subscription ends, fails, is silent for `silence_timeout`, or is not drained
/// within [`STALL_TIMEOUT`]. After announcing a large event, waits for the reader to accept it.
async fn forward_events(mut events: FanOutStream, buffer: mpsc::Sender<FeedMessage>, silence_timeout: Duration) {
    let mut had_events = false;
    while let Ok(Ok(permit)) = timeout(STALL_TIMEOUT, buffer.reserve()).await {
        let event = match timeout(silence_timeout, events.next()).await {
            Ok(Some(Ok(FanOutItem::Announced(bytes)))) => {
                let (accept, accepted) = oneshot::channel();
                permit.send(FeedMessage::Announced { bytes, accept });
                let Ok(Ok(())) = timeout(STALL_TIMEOUT, accepted).await else { return };
                continue;
            }
            Ok(Some(Ok(FanOutItem::Event(event)))) => Ok(event),
            Ok(Some(Err(failure))) => Err(failure),
            Ok(None) if had_events => return,
            Ok(None) => Err(connection_lost("the subscription ended before its first event".to_owned())),
            Err(_) => Err(connection_lost(format!("the subscription was silent for {silence_timeout:?}"))),
        };
        had_events = true;
        let is_last = event.is_err();
        permit.send(FeedMessage::Event(event));
        if is_last {
            return;
        }
    }
}

/// Builds the failure for a subscription whose peer is gone. It is marked as a lost connection, so the reader
/// reconnects as it does after a broken connection.
fn connection_lost(detail: String) -> ServiceFailure {
    ServiceFailure::new(Action::SubscribeToShard, FailureKind::Unreachable, detail).with_lost_connection()
}

#[cfg(test)]
mod tests {
    use futures::stream;

    use super::*;
    use crate::client::kinesis::PageRecords;

    fn event(number: usize) -> FanOutItem {
        let continuation = Some(number.to_string().as_str().into());
        FanOutItem::Event(FanOutEvent {
            records: PageRecords::default(),
            continuation,
            millis_behind: 0,
            children: Vec::new(),
        })
    }

    async fn next(feed: &mut FanOutFeed) -> String {
        match feed.next().await {
            Some(Ok(event)) => event.continuation.unwrap().to_string(),
            Some(Err(failure)) => failure.to_string(),
            None => "over".to_owned(),
        }
    }

    // R11
    #[tokio::test(start_paused = true)]
    async fn a_feed_that_is_not_drained_is_dropped_after_the_event_that_it_holds() {
        let mut feed = FanOutFeed::new(stream::iter((0..).map(event).map(Ok)).boxed(), INITIAL_SILENCE_TIMEOUT);
        assert_eq!(next(&mut feed).await, "0");
        tokio::time::sleep(STALL_TIMEOUT.saturating_sub(Duration::from_millis(2))).await;
        assert_eq!((next(&mut feed).await, next(&mut feed).await), ("1".to_owned(), "2".to_owned()));
        tokio::time::sleep(STALL_TIMEOUT + Duration::from_millis(2)).await;
        assert_eq!((next(&mut feed).await, next(&mut feed).await), ("3".to_owned(), "over".to_owned()));
    }

    // R11
    #[tokio::test(start_paused = true)]
    async fn an_announced_event_is_received_when_it_is_asked_for_unless_it_has_waited_too_long() {
        let events = (0..).flat_map(|number| [FanOutItem::Announced(7), event(number)]);
        let mut feed = FanOutFeed::new(stream::iter(events.map(Ok)).boxed(), INITIAL_SILENCE_TIMEOUT);
        assert_eq!((feed.peek_announced_size().await, feed.has_stalled()), (Some(7), false));
        assert_eq!(next(&mut feed).await, "0");
        tokio::time::sleep(STALL_TIMEOUT + Duration::from_millis(2)).await;
        assert_eq!((feed.peek_announced_size().await, feed.has_stalled()), (Some(7), true));
        assert_eq!(next(&mut feed).await, "over");
    }

    // R11
    #[tokio::test(start_paused = true)]
    async fn a_silent_feed_fails_and_a_slow_reader_is_no_silence() {
        let mut feed = FanOutFeed::new(
            stream::iter((0..2).map(event).map(Ok)).chain(stream::pending()).boxed(),
            INITIAL_SILENCE_TIMEOUT,
        );
        assert_eq!(next(&mut feed).await, "0");
        assert_eq!(next(&mut feed).await, "1");
        let begun = Instant::now();
        let text = "kinesis:SubscribeToShard failed: the subscription was silent for 20s";
        assert_eq!(
            (next(&mut feed).await.as_str(), begun.elapsed().as_secs()),
            (text, INITIAL_SILENCE_TIMEOUT.as_secs())
        );
        assert_eq!(next(&mut feed).await, "over");
    }

    // R11
    #[tokio::test]
    async fn a_feed_that_ends_before_its_first_event_fails() {
        let mut feed = FanOutFeed::new(stream::empty().boxed(), INITIAL_SILENCE_TIMEOUT);
        let text = "kinesis:SubscribeToShard failed: the subscription ended before its first event";
        assert_eq!((next(&mut feed).await.as_str(), feed.had_events()), (text, false));
        assert_eq!(next(&mut feed).await, "over");
    }
}
