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
        progress::tracker::RecordId,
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
    pub(crate) async fn wait_for_capacity(&self, generation: u64) -> Result<(), GenerationOver> {
        loop {
            // Both futures see each `notify_waiters` from now on, also before their first poll.
            let own_capacity = self.capacity_notify.notified();
            let shared_capacity = self.context.returned_bytes.any_capacity_freed();
            if self.can_deliver(generation, Instant::now())? {
                return Ok(());
            }
            select! {
                () = own_capacity => {}
                () = shared_capacity => {}
            }
        }
    }

    /// Whether a record may be delivered now.
    pub(crate) fn can_deliver(&self, generation: u64, now: Instant) -> Result<bool, GenerationOver> {
        self.with_lock(|inner| {
            self.check_host_suspension(inner, now);
            let is_lease_valid = inner.delivering_term(generation).ok_or(GenerationOver)?.is_valid_at(now);
            Ok(is_lease_valid && self.has_capacity(&inner.tracker))
        })
    }

    /// The most records that the next read may ask for, so that its page fits a small `max_buffered_bytes`.
    pub(crate) fn records_that_fit(&self) -> u32 {
        let (records, bytes) = self.with_lock(|inner| inner.counts.last_page);
        records_that_fit(self.context.settings.max_buffered_bytes, records, bytes)
    }

    /// The mean bytes of a record on the last page of this shard, or else of any shard.
    pub(crate) fn mean_record_bytes(&self) -> Option<usize> {
        let own = mean_bytes(self.with_lock(|inner| inner.counts.last_page));
        own.or_else(|| Some(self.context.gauges.mean_record_bytes.load(Ordering::Relaxed)).filter(|bytes| *bytes > 0))
    }

    /// Notes a page that was not taken in, of at most so many records.
    pub(crate) fn record_refused_page(&self, records: u32, bytes: usize) {
        self.with_lock(|inner| inner.counts.last_page = (records.into(), bytes as u64));
    }

    /// Notes a page that the stream is about to get.
    pub(crate) fn on_page_read(&self, page: &Page) {
        self.context.gauges.mean_record_bytes.store(mean_bytes(page.size()).unwrap_or(0), Ordering::Relaxed);
        self.with_lock(|inner| {
            inner.tracker.on_page_read(page.generation(), page.len(), page.arrived_at());
            inner.counts.last_page = page.size();
        });
    }

    /// Counts the records of a page as unread, before the stream gets the page.
    pub(crate) fn on_fetched(&self, generation: u64, records: usize) -> Result<(), GenerationOver> {
        self.with_lock(|inner| {
            inner.current_term(generation).ok_or(GenerationOver)?.on_fetched(records);
            inner.counts.records += records as u64;
            Ok(())
        })
    }

    /// Notes that the service has no more records of this shard, and its children.
    pub(crate) fn mark_at_end(&self, generation: u64, children: Vec<ListedShard>) {
        self.discard_unmatched_acks(generation);
        self.with_lock_and_wake(|inner| {
            if let Some(term) = inner.current_term(generation) {
                term.mark_at_end();
                inner.successors.children = children;
            }
        });
    }

    /// Notes that the shard was read up to its tip and reading stops there, with nothing unread before this time.
    pub(crate) fn mark_at_tip(&self, generation: u64, time: Option<i64>) {
        self.discard_unmatched_acks(generation);
        self.with_lock(|inner| {
            if let Some(term) = inner.current_term(generation) {
                term.mark_at_tip(time);
            }
        });
        self.context.wakeups.request_pass();
    }

    /// Notes that a listing shows the shard as closed.
    pub(crate) fn set_closed(&self) {
        self.with_lock(|inner| inner.service.is_closed = true);
    }

    /// Notes whether the service says that the shard does not exist.
    pub(crate) fn set_not_found(&self, is_not_found: bool) {
        self.with_lock(|inner| inner.service.is_not_found = is_not_found);
    }

    /// Notes that the position of the reader is lost, and that it continues at the oldest record. The row is to hold
    /// that, so that the next reader does not lose the old position once more (H7).
    pub(crate) fn restart_at_oldest(&self, generation: u64) {
        self.with_lock_and_wake(|inner| {
            if let Some(term) = inner.term.as_mut().filter(|_| generation == inner.tracker.generation()) {
                term.restart_at(Checkpoint::Since(0), &inner.tracker, &self.context.settings);
            }
        });
    }

    /// Waits until the lease row holds the place of a [`restart`](Self::restart_at_oldest), or the generation is over.
    pub(crate) async fn wait_restart_stored(&self, generation: u64) {
        if let Some(progress) = self.with_lock(|inner| inner.current_term(generation).map(|term| term.progress())) {
            progress.wait_for(|stored| stored.is_start_stored.then_some(())).await;
        }
    }

    /// The ticket of the next record that is read. None if the generation is over.
    pub(crate) fn next_record_id(&self, generation: u64) -> Option<RecordId> {
        let next = self.with_lock(|inner| Some(inner.term.as_ref()?.next_record_id(&inner.tracker)));
        next.filter(|next| next.generation() == generation)
    }

    /// Waits until this record and all before it are settled, or its generation is over.
    pub(crate) async fn wait_settled_through(&self, record_id: RecordId) {
        loop {
            // Each renewal is a change.
            let changed = self.wait_for_change();
            if self.with_lock(|inner| {
                inner.current_term(record_id.generation()).is_none() || inner.tracker.covers(record_id)
            }) {
                return;
            }
            changed.await;
        }
    }

    /// Notes that a read at this time of the service found no record up to the tip (B8).
    pub(crate) fn on_idle_read(&self, generation: u64, time: i64) {
        /// A record is not readable at the very time of its arrival.
        const MARGIN_MILLIS: i64 = 1_000;
        self.with_lock(|inner| {
            inner.tracker.set_read_until(generation, time.saturating_sub(MARGIN_MILLIS));
            // The sink has taken a set whose answer was lost, or its records are left out now.
            if inner.assignment(generation).allows_delivery() && inner.tracker.is_drained() {
                inner.clear_past_failures();
            }
        });
    }

    /// Notes until when no record follows those that were read (R14).
    pub(crate) fn set_quiet_until(&self, generation: u64, until: i64) {
        self.with_lock(|inner| {
            if let Some(term) = inner.delivering_term(generation) {
                term.set_quiet_until(until);
            }
        });
    }

    /// Waits until the lease row names a record: its own, or else this one, the first that was read (R13).
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: the renewer stores the checkpoint even if this future is dropped.
    pub(crate) async fn store_first_checkpoint(
        &self,
        generation: u64,
        first: Checkpoint,
    ) -> Result<(), GenerationOver> {
        let progress = self.with_lock_and_wake(|inner| {
            let term = inner.delivering_term(generation).ok_or(GenerationOver)?;
            term.on_first_record(first);
            Ok(term.progress())
        })?;
        progress.wait_for(|stored| stored.is_start_stored.then_some(())).await.ok_or(GenerationOver)
    }

    /// Sets the rest of a page aside until it can be delivered.
    pub(crate) fn park_page(&self, mut page: Page) {
        page.park();
        self.with_lock(|inner| {
            if inner.assignment(page.generation()).allows_delivery() {
                inner.parked_page = Some(page);
            }
        });
    }

    /// Whether the rest of a page is set aside.
    pub(crate) fn has_parked_page(&self) -> bool {
        self.with_lock(|inner| inner.parked_page.is_some())
    }

    /// Takes the page that was set aside. The page stays parked: one that needs many turns keeps other shards from
    /// reading just as one that cannot be delivered does (B10).
    pub(crate) fn take_parked_page(&self) -> Option<Page> {
        self.with_lock(|inner| inner.parked_page.take())
    }

    /// Changes the counters.
    pub(crate) fn update_counts(&self, update: impl FnOnce(&mut ShardCounts)) {
        self.with_lock(|inner| update(&mut inner.counts));
    }

    /// Yields a failure of the lease store that concerns this shard.
    pub(crate) fn report_store_failure(&self, action: &'static str, source: StoreError) {
        self.context.log_store_failure(Some(&self.id), action, &source);
        let (stream, shard) = (Arc::clone(&self.context.stream), Some(self.id.clone()));
        let error = KinesisError::Store { stream, shard, action, source };
        self.record_write_failure(&error);
        self.report(error);
    }

    /// Yields an error about this shard.
    pub(crate) fn report(&self, error: KinesisError) {
        self.update_counts(|counts| counts.last_error = Some((error.clone(), Instant::now())));
        self.context.report(Some(self.id.clone()), error);
    }
}

/// The mean bytes of a record on a page. None for an empty page.
fn mean_bytes((records, bytes): (u64, u64)) -> Option<usize> {
    usize::try_from(bytes.checked_div(records)?).ok()
}
