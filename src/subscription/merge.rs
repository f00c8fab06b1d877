//! The merge of all shards: the `unfold` of each shard in one `SelectAll`, and the page that is being delivered.
//!
//! **Shards are merged page by page.** All records of one read come one after another, unless their shard reaches a
//! bound. The rest of the page is then set aside, and comes back through the `unfold` of its shard.

use std::{
    sync::Arc,
    task::{Context, Poll},
};

use futures::{StreamExt, stream::SelectAll};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;

use super::carried::CarriedRecords;
use crate::{
    delivery::Delivery,
    error::KinesisError,
    reading::read_ahead::Pages,
    state::{
        page::Page,
        page_entry::PageEntry,
        shard::{ClockReading, Permit, Shard},
    },
};

/// What a subscription yields.
pub(super) type Item = Result<Delivery, KinesisError>;

/// See the module.
pub(super) struct Merge {
    /// New shards, from the coordinator.
    opened: UnboundedReceiverStream<Pages>,
    pages: SelectAll<Pages>,
    /// The page whose records are being delivered.
    current: Option<(Arc<Shard>, Page)>,
    pub(super) carried: CarriedRecords,
}

impl Merge {
    pub(super) fn new(opened: mpsc::UnboundedReceiver<Pages>) -> Self {
        Self { opened: opened.into(), pages: SelectAll::new(), current: None, carried: CarriedRecords::default() }
    }

    #[inline]
    pub(super) fn has_page(&self) -> bool {
        self.current.is_some()
    }

    /// Whether every shard that was opened has ended, and is delivered.
    pub(super) fn is_empty(&self) -> bool {
        self.current.is_none() && self.pages.is_empty() && self.carried.is_empty()
    }

    /// Takes the next page of any shard that has one. Call it only without a current page.
    pub(super) fn poll_page(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while let Poll::Ready(Some(pages)) = self.opened.poll_next_unpin(cx) {
            self.pages.push(pages);
        }
        let Poll::Ready(Some(page)) = self.pages.poll_next_unpin(cx) else { return Poll::Pending };
        self.current = Some(page);
        Poll::Ready(())
    }

    /// The next record of the current page. Pending if there is none, if none may be delivered now, or if it is too
    /// old.
    // Not inline: its caller is generic, so it would be compiled in the user's crate, without its callees.
    pub(super) fn poll_record(&mut self, reading: ClockReading) -> Poll<Option<Item>> {
        let Some((shard, page)) = &mut self.current else { return Poll::Pending };
        let position = page.peek();
        let permit = position
            .as_ref()
            .map_or(Permit::Stale, |position| shard.deliver(page.generation(), position, page.arrived_at(), reading));
        let Permit::Granted(ticket, epoch) = permit else {
            if let Some((shard, page)) = self.current.take()
                && permit == Permit::NotNow
            {
                shard.set_aside(page);
            }
            return Poll::Pending;
        };
        let Some(entry) = position.and_then(|position| page.take(position)) else { return Poll::Pending };
        let shard = Arc::clone(shard);
        if page.is_empty() {
            self.current = None;
        }
        match entry {
            PageEntry::Plain(record) => match shard.context.too_old(record.arrived_at, reading.time()) {
                None => Poll::Ready(Some(Ok(Delivery::new(shard, ticket, epoch, record, 1)))),
                Some(becomes) => {
                    let reason = shard.context.expires(&shard.id, becomes, None);
                    Delivery::new(shard, ticket, epoch, record, 1).expire(becomes, reason);
                    Poll::Pending
                }
            },
            PageEntry::Nothing => {
                shard.settle_spent(ticket, None);
                Poll::Pending
            }
            PageEntry::Foreign => {
                shard.count(|counts| counts.foreign_hash_keys += 1);
                shard.settle_spent(ticket, None);
                Poll::Pending
            }
            PageEntry::Aggregated { record, lacks_keys: true } if shard.context.settings.retries.has_dead_letters() => {
                let reason = "the aggregated record lacks the keys of its user records; correct its producer";
                Delivery::new(shard, ticket, epoch, record, 1).reject(reason);
                Poll::Pending
            }
            PageEntry::Aggregated { record, lacks_keys } => {
                let (stream, shard_id) = (Arc::from(&*shard.context.stream), shard.id.clone());
                self.carried.carry(Arc::clone(&shard), ticket, None, &stream);
                let partition_key = record.partition_key().map(Arc::from);
                let error = KinesisError::AggregatedRecord {
                    stream,
                    shard: shard_id,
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

    /// Sets the rest of the current page aside, so that another shard has its turn.
    pub(super) fn set_aside(&mut self) {
        if let Some((shard, page)) = self.current.take() {
            shard.set_aside(page);
        }
    }

    /// Discards all pages, and aborts the reads.
    pub(super) fn clear(&mut self) {
        self.current = None;
        self.pages.clear();
    }
}
