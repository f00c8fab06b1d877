//! Merges the page streams of all shards into one stream of records.
//!
//! **Shards take turns** (B10). A turn lasts for one page, so a fast pipeline gets long runs of records from one shard.
//! A turn ends early if the shard reaches a limit, or after [`TURN_DURATION`] if another shard has a page. The rest of
//! the page is then parked in its shard, and comes back through the shard's `PageStream`.
//!
//! **Shards that finish their pages have priority,** like sparse flows in FQ-CoDel, so a quiet shard does not wait for
//! the turns of all lagging shards. The priority lasts for only one `TURN_DURATION` at a time, so lagging shards get
//! about half the time.

use std::{
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use futures::{
    StreamExt,
    stream::{FuturesUnordered, StreamFuture},
};
use tokio::{sync::mpsc, time::Instant};
use tokio_stream::wrappers::UnboundedReceiverStream;

use crate::{
    delivery::Delivery,
    engine::{
        reading::read_ahead::PageStream,
        state::{
            page::{Page, page_entry::PageEntry},
            shard::{ClockReading, DeliveryDecision, Shard, UnresolvedCause},
        },
    },
    error::KinesisError,
};

pub(super) type Item = Result<Delivery, KinesisError>;

/// How long a shard may keep other shards waiting, measured from the first record of its turn.
const TURN_DURATION: Duration = Duration::from_millis(100);

/// One shard's turn: the page whose records are being delivered.
struct ShardTurn {
    shard: Arc<Shard>,
    page: Page,
    /// The shard's later pages. This stream is not polled during the turn, and is queued behind the waiting shards
    /// afterwards.
    later_pages: PageStream,
    /// When the turn expires. `None` before the first record.
    ends_at: Option<Instant>,
    delivered: usize,
}

/// The page streams of shards that wait for a turn. They are served in the order in which their pages become ready.
#[derive(Default)]
struct ShardTurnQueue(FuturesUnordered<StreamFuture<PageStream>>);

impl ShardTurnQueue {
    fn push(&mut self, pages: PageStream) {
        self.0.push(pages.into_future());
    }

    fn poll_turn(&mut self, cx: &mut Context<'_>) -> Option<ShardTurn> {
        while let Poll::Ready(Some((next, later_pages))) = self.0.poll_next_unpin(cx) {
            if let Some((shard, page)) = next {
                return Some(ShardTurn { shard, page, later_pages, ends_at: None, delivered: 0 });
            }
        }
        None
    }
}

/// Yields the records of all shards, one turn at a time. Each record gets a `RecordId` from its shard.
pub(super) struct Merge {
    /// The page streams of newly opened shards, sent by the coordinator.
    opened: UnboundedReceiverStream<PageStream>,
    /// The shards that are new, or that finished their page in their last turn.
    page_finished: ShardTurnQueue,
    /// The shards whose last turn ended early, and that have the rest of a page parked.
    page_unfinished: ShardTurnQueue,
    /// The time until which `page_finished` has priority. `None` if the last turn came from `page_unfinished`.
    finished_first_until: Option<Instant>,
    current: Option<ShardTurn>,
    /// The number of records delivered in the last turn that ended by parking its page. Reset to zero when a turn is
    /// extended, so that it is extended only once.
    last_turn_records: usize,
}

impl Merge {
    pub(super) fn new(opened: mpsc::UnboundedReceiver<PageStream>) -> Self {
        Self {
            opened: opened.into(),
            page_finished: ShardTurnQueue::default(),
            page_unfinished: ShardTurnQueue::default(),
            finished_first_until: None,
            current: None,
            last_turn_records: 0,
        }
    }

    #[inline]
    pub(super) fn has_page(&self) -> bool {
        self.current.is_some()
    }

    /// Returns whether every shard's page stream has ended and is fully delivered. A bounded read can end only then.
    pub(super) fn is_empty(&self) -> bool {
        self.current.is_none() && self.page_finished.0.is_empty() && self.page_unfinished.0.is_empty()
    }

    /// Gives the turn to the next shard that has a page ready, and parks the rest of the current page. Returns
    /// `Pending` if no shard is ready, in which case the current turn continues.
    pub(super) fn poll_page(&mut self, now: Instant, cx: &mut Context<'_>) -> Poll<()> {
        while let Poll::Ready(Some(pages)) = self.opened.poll_next_unpin(cx) {
            self.page_finished.push(pages);
        }
        let next = if self.finished_first_until.is_none_or(|until| now < until) {
            self.poll_finished(now, cx).or_else(|| self.poll_unfinished(cx))
        } else {
            self.poll_unfinished(cx).or_else(|| self.poll_finished(now, cx))
        };
        let Some(next) = next else { return Poll::Pending };
        self.park_current_page();
        self.current = Some(next);
        Poll::Ready(())
    }

    fn poll_finished(&mut self, now: Instant, cx: &mut Context<'_>) -> Option<ShardTurn> {
        let turn = self.page_finished.poll_turn(cx)?;
        self.finished_first_until.get_or_insert(now + TURN_DURATION);
        Some(turn)
    }

    fn poll_unfinished(&mut self, cx: &mut Context<'_>) -> Option<ShardTurn> {
        let turn = self.page_unfinished.poll_turn(cx)?;
        self.finished_first_until = None;
        Some(turn)
    }

    /// Starts the timer of a new turn, or switches to a waiting shard if the current turn has expired, so that one
    /// shard's page does not keep the other shards waiting. Call this before each record.
    #[inline]
    pub(super) fn rotate_if_due(&mut self, now: Instant, cx: &mut Context<'_>) {
        if self.current.as_ref().is_some_and(|turn| turn.ends_at.is_none_or(|at| at <= now)) {
            self.start_or_rotate_turn(now, cx);
        }
    }

    /// The slow path of `rotate_if_due`. If the current turn has expired, switches to a waiting shard or extends the
    /// turn. Then sets the deadline of whichever turn is current.
    #[cold]
    fn start_or_rotate_turn(&mut self, now: Instant, cx: &mut Context<'_>) {
        if let Some(turn) = self.current.as_ref().filter(|turn| turn.ends_at.is_some()) {
            // If calls finish in bursts, the same shard may start each of its turns with only one slot free, and
            // deliver few records. So extend the turn once if, with the rest of its page, it delivers no more records
            // than the previous interrupted turn did.
            if turn.delivered + turn.page.len() <= self.last_turn_records {
                self.last_turn_records = 0;
            } else {
                _ = self.poll_page(now, cx);
            }
        }
        if let Some(turn) = &mut self.current {
            turn.ends_at = Some(now + TURN_DURATION);
        }
    }

    /// Takes the next record from the current page, and returns it as a delivery or inside an error.
    ///
    /// Returns `Pending` without registering a waker if there is no record, if the shard cannot deliver right now, or
    /// if the record was handled internally, for example because it is too old.
    // Not `#[inline]`: the caller is generic, so this function would be compiled in the user's crate, without its
    // callees.
    pub(super) fn poll_record(&mut self, reading: ClockReading) -> Poll<Option<Item>> {
        let Some(ShardTurn { shard, page, delivered, .. }) = &mut self.current else { return Poll::Pending };
        let position = page.peek();
        let decision = position.as_ref().map_or(DeliveryDecision::Stale, |position| {
            shard.deliver(page.generation(), position, page.arrived_at(), reading)
        });
        let DeliveryDecision::Granted(record_id, epoch) = decision else {
            self.on_delivery_denied(decision);
            return Poll::Pending;
        };
        let Some(entry) = position.and_then(|position| page.take(position)) else { return Poll::Pending };
        *delivered += 1;
        let shard = Arc::clone(shard);
        if page.is_empty() {
            self.end_turn();
        }
        match entry {
            PageEntry::Plain(record) => match shard.context.check_max_age(record.arrived_at, reading.time()) {
                None => Poll::Ready(Some(Ok(Delivery::new(shard, record_id, epoch, record, 1)))),
                Some(action) => {
                    let reason = shard.context.report_too_old(&shard.id, action, None);
                    Delivery::new(shard, record_id, epoch, record, 1).expire(action, reason);
                    Poll::Pending
                }
            },
            PageEntry::EmptyAggregate => {
                shard.settle_given_up(record_id, None);
                Poll::Pending
            }
            PageEntry::OutsideHashRange => {
                shard.update_counts(|counts| counts.foreign_hash_keys += 1);
                shard.settle_given_up(record_id, None);
                Poll::Pending
            }
            PageEntry::Aggregated { record, lacks_keys: true } if shard.context.settings.retries.has_dead_letters() => {
                let reason = "the aggregated record has a key of over 1024 bytes, or lacks the keys of its user \
                              records; correct its producer";
                Delivery::new(shard, record_id, epoch, record, 1).reject(reason);
                Poll::Pending
            }
            PageEntry::Aggregated { record, lacks_keys } => {
                let cause = if lacks_keys { UnresolvedCause::NoDeadLetter } else { UnresolvedCause::RefusedAggregate };
                shard.leave_unresolved(record_id, None, cause);
                let partition_key = record.partition_key().map(Arc::from);
                let error = KinesisError::AggregatedRecord {
                    stream: Arc::clone(&shard.context.stream),
                    shard: shard.id.clone(),
                    sequence_number: record.sequence_number,
                    partition_key,
                    data: record.payload,
                    lacks_keys,
                };
                shard.context.count_error(&error);
                Poll::Ready(Some(Err(error)))
            }
        }
    }

    #[cold]
    fn on_delivery_denied(&mut self, decision: DeliveryDecision) {
        let Some(ShardTurn { shard, page, .. }) = &mut self.current else { return };
        match decision {
            DeliveryDecision::NotNow => self.park_current_page(),
            DeliveryDecision::AckMarkMismatch => {
                shard.discard_acks(page.generation(), "the shard has other records, as after an expiry");
            }
            DeliveryDecision::AlreadyAcked => {
                drop(page.peek().and_then(|position| page.take(position)));
                if page.is_empty() {
                    self.end_turn();
                }
            }
            DeliveryDecision::EndsProgram { record_id, epoch, attempts } => {
                if let Some(PageEntry::Plain(record) | PageEntry::Aggregated { record, .. }) =
                    page.peek().and_then(|position| page.take(position))
                {
                    let reason = format!("the program ended while it handled the record, in {attempts} attempts");
                    Delivery::new(Arc::clone(shard), record_id, epoch, record, attempts).reject(reason);
                } else {
                    shard.settle_given_up(record_id, None);
                }
                if page.is_empty() {
                    self.end_turn();
                }
            }
            DeliveryDecision::Stale | DeliveryDecision::Granted(..) => self.end_turn(),
        }
    }

    /// Ends the current turn early. The rest of the page is parked in its shard, and delivered in a later turn.
    #[cold]
    pub(super) fn park_current_page(&mut self) {
        if let Some(ShardTurn { shard, page, later_pages, delivered, .. }) = self.current.take() {
            self.last_turn_records = delivered;
            shard.park_page(page);
            self.page_unfinished.push(later_pages);
        }
    }

    /// Ends the current turn and drops its page, which is empty or stale. The shard is queued for its next page.
    #[cold]
    fn end_turn(&mut self) {
        if let Some(ShardTurn { later_pages, .. }) = self.current.take() {
            self.page_finished.push(later_pages);
        }
    }

    /// Discards all pages, and aborts the reads. The subscription calls this when its stream ends.
    pub(super) fn clear(&mut self) {
        self.current = None;
        self.page_finished.0.clear();
        self.page_unfinished.0.clear();
    }
}
