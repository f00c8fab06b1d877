//! The steps of the reader and its pages.

use std::sync::{Arc, atomic::Ordering};

use tokio::{select, time::Instant};

use crate::{
    budget::records_that_fit,
    error::{KinesisError, service::StoreError},
    kinesis::ListedShard,
    position::Checkpoint,
    state::{
        page::Page,
        progress::tracker::Ticket,
        shard::{
            counts::ShardCounts,
            inner::{GenerationOver, Shard},
        },
    },
};

impl Shard {
    /// Waits until the bounds and the lease allow one more delivery.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: it changes nothing.
    pub(crate) async fn room(&self, generation: u64) -> Result<(), GenerationOver> {
        loop {
            // Both futures see each `notify_waiters` from now on, also before their first poll.
            let own = self.room.notified();
            let any = self.context.returned_bytes.any_capacity_freed();
            if self.try_room(generation, Instant::now())? {
                return Ok(());
            }
            select! {
                () = own => {}
                () = any => {}
            }
        }
    }

    /// Whether a record may be delivered now.
    pub(crate) fn try_room(&self, generation: u64, now: Instant) -> Result<bool, GenerationOver> {
        self.write(|inner| {
            self.notice_suspension(inner, now);
            let is_in_time = inner.delivering(generation).ok_or(GenerationOver)?.is_in_time(now);
            Ok(is_in_time && self.has_room(&inner.tracker))
        })
    }

    /// The most records that the next read may ask for, so that its page fits a small `max_buffered_bytes`.
    pub(crate) fn records_that_fit(&self) -> u32 {
        let (records, bytes) = self.write(|inner| inner.counts.last_page);
        records_that_fit(self.context.settings.max_buffered_bytes, records, bytes)
    }

    /// The mean bytes of a record on the last page of this shard, or else of any shard.
    pub(crate) fn record_bytes(&self) -> Option<usize> {
        let own = mean(self.write(|inner| inner.counts.last_page));
        own.or_else(|| Some(self.context.gauges.record_bytes.load(Ordering::Relaxed)).filter(|bytes| *bytes > 0))
    }

    /// Notes a page that was not taken in, of at most so many records.
    pub(crate) fn note_refused_page(&self, records: u32, bytes: usize) {
        self.write(|inner| inner.counts.last_page = (records.into(), bytes as u64));
    }

    /// Notes a page that the stream is about to get.
    pub(crate) fn expect_page(&self, page: &Page) {
        self.context.gauges.record_bytes.store(mean(page.size()).unwrap_or(0), Ordering::Relaxed);
        self.write(|inner| {
            inner.tracker.expect(page.generation(), page.len(), page.arrived_at());
            inner.counts.last_page = page.size();
        });
    }

    /// Counts the records of a page as unread, before the stream gets the page.
    pub(crate) fn fetched(&self, generation: u64, records: usize) -> Result<(), GenerationOver> {
        self.write(|inner| {
            inner.current(generation).ok_or(GenerationOver)?.fetched(records);
            inner.counts.records += records as u64;
            Ok(())
        })
    }

    /// Notes that the service has no more records of this shard, and its children.
    pub(crate) fn at_end(&self, generation: u64, children: Vec<ListedShard>) {
        self.check_end_of_acks(generation);
        self.write_and_wake(|inner| {
            if let Some(term) = inner.current(generation) {
                term.at_end();
                inner.succession.children = children;
            }
        });
    }

    /// Notes that the shard was read up to its tip and reading stops there, with nothing unread before this time.
    pub(crate) fn at_tip(&self, generation: u64, time: Option<i64>) {
        self.check_end_of_acks(generation);
        self.write(|inner| {
            if let Some(term) = inner.current(generation) {
                term.at_tip(time);
            }
        });
        self.context.wakeups.pass_now();
    }

    /// Notes that a listing shows the shard as closed.
    pub(crate) fn set_closed(&self) {
        self.write(|inner| inner.service.is_closed = true);
    }

    /// Notes whether the service says that the shard does not exist.
    pub(crate) fn set_not_found(&self, is_not_found: bool) {
        self.write(|inner| inner.service.is_not_found = is_not_found);
    }

    /// Notes that the position of the reader is lost, and that it continues at the oldest record. The row is to hold
    /// that, so that the next reader does not lose the old position once more (H7).
    pub(crate) fn restart(&self, generation: u64) {
        self.write_and_wake(|inner| {
            if let Some(term) = inner.term.as_mut().filter(|_| generation == inner.tracker.generation()) {
                term.restart_at(Checkpoint::Since(0), &inner.tracker, &self.context.settings);
            }
        });
    }

    /// Waits until the lease row holds the place of a [`restart`](Self::restart), or the generation is over.
    pub(crate) async fn restart_is_stored(&self, generation: u64) {
        if let Some(progress) = self.write(|inner| inner.current(generation).map(|term| term.progress())) {
            progress.wait_for(|stored| stored.has_begun.then_some(())).await;
        }
    }

    /// The ticket of the next record that is read. None if the generation is over.
    pub(crate) fn next_ticket(&self, generation: u64) -> Option<Ticket> {
        let next = self.write(|inner| Some(inner.term.as_ref()?.next_ticket(&inner.tracker)));
        next.filter(|next| next.generation() == generation)
    }

    /// Waits until this record and all before it are settled, or its generation is over.
    pub(crate) async fn passed(&self, ticket: Ticket) {
        loop {
            // Each renewal is a change.
            let changed = self.changed();
            if self.write(|inner| inner.current(ticket.generation()).is_none() || inner.tracker.covers(ticket)) {
                return;
            }
            changed.await;
        }
    }

    /// Notes that a read at this time of the service found no record up to the tip (B8).
    pub(crate) fn idle_at(&self, generation: u64, time: i64) {
        /// A record is not readable at the very time of its arrival.
        const MARGIN_MILLIS: i64 = 1_000;
        self.write(|inner| {
            inner.tracker.read_until(generation, time.saturating_sub(MARGIN_MILLIS));
            // The sink has taken a set whose answer was lost, or its records are left out now.
            if inner.assignment(generation).redelivers() && inner.tracker.is_drained() {
                inner.moved_on();
            }
        });
    }

    /// Notes until when no record follows those that were read (R14).
    pub(crate) fn quiet_until(&self, generation: u64, until: i64) {
        self.write(|inner| {
            if let Some(term) = inner.delivering(generation) {
                term.quiet_until(until);
            }
        });
    }

    /// Waits until the lease row names a record: its own, or else this one, the first that was read (R13).
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: the renewer stores the checkpoint even if this future is dropped.
    pub(crate) async fn store_first(&self, generation: u64, first: Checkpoint) -> Result<(), GenerationOver> {
        let progress = self.write_and_wake(|inner| {
            let term = inner.delivering(generation).ok_or(GenerationOver)?;
            term.found_first(first);
            Ok(term.progress())
        })?;
        progress.wait_for(|stored| stored.has_begun.then_some(())).await.ok_or(GenerationOver)
    }

    /// Sets the rest of a page aside until it can be delivered.
    pub(crate) fn set_aside(&self, mut page: Page) {
        page.park();
        self.write(|inner| {
            if inner.assignment(page.generation()).redelivers() {
                inner.aside = Some(page);
            }
        });
    }

    /// Whether the rest of a page is set aside.
    pub(crate) fn has_aside(&self) -> bool {
        self.write(|inner| inner.aside.is_some())
    }

    /// Takes the page that was set aside. The page stays parked: one that needs many turns keeps other shards from
    /// reading just as one that cannot be delivered does (B10).
    pub(crate) fn take_aside(&self) -> Option<Page> {
        self.write(|inner| inner.aside.take())
    }

    /// Changes the counters.
    pub(crate) fn count(&self, step: impl FnOnce(&mut ShardCounts)) {
        self.write(|inner| step(&mut inner.counts));
    }

    /// Yields a failure of the lease store that concerns this shard.
    pub(crate) fn report_store(&self, action: &'static str, source: StoreError) {
        self.context.log_store_failure(Some(&self.id), action, &source);
        let (stream, shard) = (Arc::clone(&self.context.stream), Some(self.id.clone()));
        let error = KinesisError::Store { stream, shard, action, source };
        self.record_write_failure(&error);
        self.report(error);
    }

    /// Yields an error about this shard.
    pub(crate) fn report(&self, error: KinesisError) {
        self.count(|counts| counts.last_error = Some((error.clone(), Instant::now())));
        self.context.report(Some(self.id.clone()), error);
    }
}

/// The mean bytes of a record on a page. None for an empty page.
fn mean((records, bytes): (u64, u64)) -> Option<usize> {
    usize::try_from(bytes.checked_div(records)?).ok()
}
