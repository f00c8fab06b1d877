//! The merge of all shards: the `unfold` of each shard, and the page that is being delivered.
//!
//! **Shards take turns** (B10). A turn lasts for one page, so a fast pipeline gets long runs of one shard. It ends
//! earlier if the shard reaches a bound, or after [`TURN_DURATION`] if another shard has a page. The rest of the page is then
//! set aside, and comes back through the `unfold` of its shard.
//!
//! **Shards that finish their pages go first,** as sparse flows do in FQ-CoDel. A quiet shard then does not wait for
//! the turns of all that lag. They go first only for the time of one turn, so those that lag get about half the time.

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

use super::error_records::ErrorRecords;
use crate::{
    delivery::Delivery,
    error::KinesisError,
    reading::read_ahead::PageStream,
    state::{
        page::{Page, page_entry::PageEntry},
        shard::{AfterDiscard, ClockReading, DeliveryDecision, Shard},
    },
};

/// What a subscription yields.
pub(super) type Item = Result<Delivery, KinesisError>;

/// How long a shard keeps others waiting, from the first record of its turn.
const TURN_DURATION: Duration = Duration::from_millis(100);

/// The page whose records are being delivered.
struct ShardTurn {
    shard: Arc<Shard>,
    page: Page,
    /// The later pages of the shard. They are not polled meanwhile, and then queue behind the shards that wait.
    later_pages: PageStream,
    /// None before the first record.
    ends_at: Option<Instant>,
    delivered: usize,
}

/// Shards that do not have the turn, in the order in which they get a page.
#[derive(Default)]
struct ShardTurnQueue(FuturesUnordered<StreamFuture<PageStream>>);

impl ShardTurnQueue {
    fn push(&mut self, pages: PageStream) {
        self.0.push(pages.into_future());
    }

    /// The turn of the next shard that has a page. Shards without further pages are dropped.
    fn poll_turn(&mut self, cx: &mut Context<'_>) -> Option<ShardTurn> {
        while let Poll::Ready(Some((next, later_pages))) = self.0.poll_next_unpin(cx) {
            if let Some((shard, page)) = next {
                return Some(ShardTurn { shard, page, later_pages, ends_at: None, delivered: 0 });
            }
        }
        None
    }
}

/// Yields the records of all shards, one turn at a time, each with a ticket from its shard.
pub(super) struct Merge {
    /// New shards, from the coordinator.
    opened: UnboundedReceiverStream<PageStream>,
    /// The shards whose last turn has ended with their page, and those that have the rest of a page set aside.
    page_finished: ShardTurnQueue,
    page_unfinished: ShardTurnQueue,
    /// Until when the `finished` shards go first. None while the last turn was that of an `unfinished` one.
    finished_first_until: Option<Instant>,
    current: Option<ShardTurn>,
    /// How many records were delivered in the last turn that has set its page aside. Zero once a turn was extended.
    last_turn_records: usize,
    pub(super) error_records: ErrorRecords,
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
            error_records: ErrorRecords::default(),
        }
    }

    #[inline]
    pub(super) fn has_page(&self) -> bool {
        self.current.is_some()
    }

    /// Whether every shard that was opened has ended, and is delivered.
    pub(super) fn is_empty(&self) -> bool {
        self.current.is_none()
            && self.page_finished.0.is_empty()
            && self.page_unfinished.0.is_empty()
            && self.error_records.is_empty()
    }

    /// Gives the turn to the next shard that has a page. Without such a shard, the current turn goes on.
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
        self.set_aside();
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

    /// Ends a turn whose time is over, if another shard waits. Call it before each record.
    #[inline]
    pub(super) fn rotate_if_due(&mut self, now: Instant, cx: &mut Context<'_>) {
        if self.current.as_ref().is_some_and(|turn| turn.ends_at.is_none_or(|at| at <= now)) {
            self.start_turn(now, cx);
        }
    }

    #[cold]
    fn start_turn(&mut self, now: Instant, cx: &mut Context<'_>) {
        if let Some(turn) = self.current.as_ref().filter(|turn| turn.ends_at.is_some()) {
            // Where calls end in bursts, the same shard may begin each of its turns with the last free slot. So a page
            // that asks for no more than the shard before it has got may go on once.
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

    /// The next record of the current page. Pending if there is none, if none may be delivered now, or if it is too
    /// old.
    // Not inline: its caller is generic, so it would be compiled in the user's crate, without its callees.
    pub(super) fn poll_record(&mut self, reading: ClockReading) -> Poll<Option<Item>> {
        let Some(ShardTurn { shard, page, delivered, .. }) = &mut self.current else { return Poll::Pending };
        let position = page.peek();
        let permit = position.as_ref().map_or(DeliveryDecision::Stale, |position| {
            shard.deliver(page.generation(), position, page.arrived_at(), reading)
        });
        let DeliveryDecision::Granted(record_id, epoch) = permit else {
            self.on_permit_denied(permit);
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
            PageEntry::Foreign => {
                shard.update_counts(|counts| counts.foreign_hash_keys += 1);
                shard.settle_given_up(record_id, None);
                Poll::Pending
            }
            PageEntry::Aggregated { record, lacks_keys: true } if shard.context.settings.retries.has_dead_letters() => {
                let reason = "the aggregated record lacks the keys of its user records; correct its producer";
                Delivery::new(shard, record_id, epoch, record, 1).reject(reason);
                Poll::Pending
            }
            PageEntry::Aggregated { record, lacks_keys } => {
                let (stream, shard_id) = (Arc::from(&*shard.context.stream), shard.id.clone());
                let is_skipped = self.error_records.track(Arc::clone(&shard), record_id, None, &stream);
                let partition_key = record.partition_key().map(Arc::from);
                let error = KinesisError::AggregatedRecord {
                    stream,
                    shard: shard_id,
                    sequence_number: record.sequence_number,
                    partition_key,
                    data: record.payload,
                    lacks_keys,
                    is_skipped,
                };
                shard.context.count_error(&error);
                Poll::Ready(Some(Err(error)))
            }
        }
    }

    /// Goes on without delivering the next record.
    #[cold]
    fn on_permit_denied(&mut self, permit: DeliveryDecision) {
        let Some(ShardTurn { shard, page, .. }) = &mut self.current else { return };
        match permit {
            DeliveryDecision::NotNow => self.set_aside(),
            DeliveryDecision::AckMarkMismatch => {
                shard.discard_acks(
                    page.generation(),
                    AfterDiscard::Continue,
                    "the shard has other records, as after an expiry",
                );
            }
            DeliveryDecision::AlreadyAcked => {
                shard.context.breaker.on_skipping_acked_records();
                drop(page.peek().and_then(|position| page.take(position)));
                if page.is_empty() {
                    self.end_turn();
                }
            }
            DeliveryDecision::Stale | DeliveryDecision::Granted(..) => self.end_turn(),
        }
    }

    /// Sets the rest of the current page aside, so that another shard has its turn.
    #[cold]
    pub(super) fn set_aside(&mut self) {
        if let Some(ShardTurn { shard, page, later_pages, delivered, .. }) = self.current.take() {
            self.last_turn_records = delivered;
            shard.park_page(page);
            self.page_unfinished.push(later_pages);
        }
    }

    /// Drops the current page, which is empty or stale.
    #[cold]
    fn end_turn(&mut self) {
        if let Some(ShardTurn { later_pages, .. }) = self.current.take() {
            self.page_finished.push(later_pages);
        }
    }

    /// Discards all pages, and aborts the reads.
    pub(super) fn clear(&mut self) {
        self.current = None;
        self.page_finished.0.clear();
        self.page_unfinished.0.clear();
    }
}
