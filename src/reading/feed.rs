//! One subscription to a shard, as a reader takes its events.
//!
//! **A large event is received only when the reader asks for it.** The task announces its size, and waits; the reader
//! reserves room meanwhile, and the connection holds the service back. A small event is received at once. So besides
//! the budget a shard holds two small events at most, and what its connection buffers.
//!
//! **A subscription that cannot be drained is dropped.** A connection that nobody reads costs memory on both sides, and
//! the service may end it in the middle. After [`STALL_TIMEOUT`] the task ends, and the reader subscribes again after the
//! last event that it took.
//!
//! **Silence is a failure.** An idle shard sends an event about every five seconds. Neither the SDK nor TCP notices a
//! peer that is gone, so the task does. It does not count the time in which it does not receive.
//!
//! **A subscription that ends without an event is a failure, too.** An accepted one sends an event within seconds. A
//! server that only ever ends them would otherwise have the reader subscribe for ever, and nobody would know.

use futures::StreamExt;
use tokio::{
    sync::{mpsc, oneshot},
    time::{Duration, Instant, timeout},
};
use tokio_util::task::AbortOnDropHandle;

use super::read_size::held_bytes;
use crate::{
    error::service::{Action, FailureKind, ServiceFailure},
    kinesis::{FanOutEvent, FanOutItem, FanOutStream},
};

/// How long an event waits for the reader before the subscription is dropped.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a subscription may be silent at first: some heartbeats.
pub(crate) const INITIAL_SILENCE_TIMEOUT: Duration = Duration::from_secs(20);

/// What the task hands to the reader.
#[derive(Debug)]
enum FeedMessage {
    /// The task receives the event once the reader sends. It may have ended by then.
    Announced {
        bytes: usize,
        accept: oneshot::Sender<()>,
    },
    Event(Result<FanOutEvent, ServiceFailure>),
}

/// A live subscription to one shard. Dropping it ends the subscription.
#[derive(Debug)]
pub(crate) struct FanOutFeed {
    events: mpsc::Receiver<FeedMessage>,
    /// What was taken from the task, and not returned yet.
    peeked: Option<FeedMessage>,
    started_at: Instant,
    had_events: bool,
    _task: AbortOnDropHandle<()>,
}

impl FanOutFeed {
    /// Begins to receive. The subscription may be silent for `patience`.
    pub(crate) fn new(events: FanOutStream, silence_timeout: Duration) -> Self {
        let (buffer, received) = mpsc::channel(1);
        let task = AbortOnDropHandle::new(tokio::spawn(forward_events(events, buffer, silence_timeout)));
        Self { events: received, peeked: None, started_at: Instant::now(), had_events: false, _task: task }
    }

    /// When the service accepted the subscription.
    pub(crate) fn started_at(&self) -> Instant {
        self.started_at
    }

    /// Whether [`next`](Self::next) has returned an event.
    pub(crate) fn had_events(&self) -> bool {
        self.had_events
    }

    /// Waits until there is a next event. Returns its bytes on the wire if it is large, and not received yet.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe, and it returns the same until [`next`](Self::next) is called.
    pub(crate) async fn peek_announced_size(&mut self) -> Option<usize> {
        if self.peeked.is_none() {
            self.peeked = self.events.recv().await;
        }
        if let Some(FeedMessage::Announced { bytes, .. }) = self.peeked { Some(bytes) } else { None }
    }

    /// Whether an event has arrived since the reader took the last one.
    pub(crate) fn has_next(&self) -> bool {
        self.had_events && (self.peeked.is_some() || !self.events.is_empty())
    }

    /// The next event, unless it is a failure or the end of the shard, or `reserve` refuses its bytes. Those stay for
    /// [`next`](Self::next).
    ///
    /// # Cancel safety
    ///
    /// Cancel safe. An announced event for which `reserve` was called then arrives without an announcement.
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

    /// Whether the subscription was dropped while its announced event waited.
    pub(crate) fn has_stalled(&self) -> bool {
        matches!(&self.peeked, Some(FeedMessage::Announced { accept, .. }) if accept.is_closed())
    }

    /// The next event. None once the subscription is over: after its five minutes, or because it was not drained.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: an event leaves the buffer only when this returns it.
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

/// Moves events into the buffer until the subscription ends, fails, is silent or is not drained.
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

/// A connection whose peer is gone: like one that broke, it is made anew.
fn connection_lost(detail: String) -> ServiceFailure {
    ServiceFailure::new(Action::SubscribeToShard, FailureKind::Unreachable, detail).with_lost_connection()
}

#[cfg(test)]
mod tests {
    use futures::stream;

    use super::*;
    use crate::kinesis::PageRecords;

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
