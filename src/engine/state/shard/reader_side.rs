//! The `Shard` methods for the reader and its pages.

use std::sync::{Arc, atomic::Ordering};

use tokio::{select, time::Instant};

use crate::{
    client::kinesis::ListedShard,
    engine::{
        budget::records_that_fit,
        state::{
            page::Page,
            progress::tracker::RecordId,
            shard::{
                counts::ShardCounts,
                inner::{GenerationOver, Shard},
            },
        },
    },
    error::{KinesisError, service::StoreError},
    position::Checkpoint,
};

impl Shard {
    /// Waits until the bounds and the lease allow another delivery. Fails once `generation` no longer delivers records.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: it changes nothing.
    pub(crate) async fn wait_for_capacity(&self, generation: u64) -> Result<(), GenerationOver> {
        loop {
            // Create both futures before the check. They receive every later `notify_waiters`, even before their first
            // poll.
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

    /// Returns whether a new record may be delivered now: the lease is valid, and the shard has capacity. Fails if
    /// `generation` no longer delivers records.
    pub(crate) fn can_deliver(&self, generation: u64, now: Instant) -> Result<bool, GenerationOver> {
        self.with_lock(|inner| {
            self.check_host_suspension(inner, now);
            let is_lease_valid = inner.delivering_term(generation).ok_or(GenerationOver)?.timer.is_valid_at(now);
            Ok(is_lease_valid && self.has_capacity(&inner.tracker))
        })
    }

    /// Returns the record limit for the next read, so that its page fits into a small `max_buffered_bytes`. The
    /// estimate is based on the last page.
    pub(crate) fn records_that_fit(&self) -> u32 {
        let (records, bytes) = self.with_lock(|inner| inner.counts.last_page);
        records_that_fit(self.context.settings.max_buffered_bytes, records, bytes)
    }

    /// Returns the mean record size in this shard's last page. Falls back to the last page of any shard.
    pub(crate) fn mean_record_bytes(&self) -> Option<usize> {
        let own = mean_bytes(self.with_lock(|inner| inner.counts.last_page));
        own.or_else(|| Some(self.context.gauges.mean_record_bytes.load(Ordering::Relaxed)).filter(|bytes| *bytes > 0))
    }

    /// Records the size of a response that was discarded as too large, for the size estimate of the next read.
    /// `records` is an upper bound on the records in the response.
    pub(crate) fn record_refused_page(&self, records: u32, bytes: usize) {
        self.with_lock(|inner| inner.counts.last_page = (records.into(), bytes as u64));
    }

    /// Records a page in the lag tracking and the size estimates, before the stream gets the page.
    pub(crate) fn on_page_read(&self, page: &Page) {
        self.context.gauges.mean_record_bytes.store(mean_bytes(page.size()).unwrap_or(0), Ordering::Relaxed);
        self.with_lock(|inner| {
            inner.tracker.on_page_read(page.generation(), page.len(), page.arrived_at());
            inner.counts.last_page = page.size();
        });
    }

    /// Counts the `records` records of a page as undelivered, before the stream gets the page.
    pub(crate) fn on_fetched(&self, generation: u64, records: usize) -> Result<(), GenerationOver> {
        self.with_lock(|inner| {
            inner.current_term(generation).ok_or(GenerationOver)?.on_fetched(records);
            inner.counts.records += records as u64;
            Ok(())
        })
    }

    /// Records that Kinesis has no more records for this shard, and stores the shard's `children`.
    pub(crate) fn mark_at_end(&self, generation: u64, children: Vec<ListedShard>) {
        self.discard_unmatched_acks(generation);
        self.with_lock_and_wake(|inner| {
            if let Some(term) = inner.current_term(generation) {
                term.mark_at_end();
                inner.successors.children = children;
            }
        });
    }

    /// Records that a bounded read has reached its stop, which is the shard's tip or the `stop_at` time, with no unread
    /// record before `time`. Also wakes the coordinator, which decides whether the whole read has finished.
    pub(crate) fn mark_at_tip(&self, generation: u64, time: Option<i64>) {
        self.discard_unmatched_acks(generation);
        self.with_lock(|inner| {
            if let Some(term) = inner.current_term(generation) {
                term.mark_at_tip(time);
            }
        });
        self.context.wakeups.request_pass();
    }

    pub(crate) fn set_closed(&self) {
        self.with_lock(|inner| inner.service.is_closed = true);
    }

    pub(crate) fn set_not_found(&self, is_not_found: bool) {
        self.with_lock(|inner| inner.service.is_not_found = is_not_found);
    }

    /// Records that the reader's position is lost, and that the reader continues at the oldest record.
    ///
    /// The new start is written to the lease row, so that the next reader does not run into the lost position again
    /// (H7).
    pub(crate) fn restart_at_oldest(&self, generation: u64) {
        self.with_lock_and_wake(|inner| {
            if let Some(term) = inner.term.as_mut().filter(|_| generation == inner.tracker.generation()) {
                term.restart_at(Checkpoint::Since(0), &inner.tracker, &self.context.settings);
            }
        });
    }

    /// Waits until the lease row holds the start that [`restart_at_oldest`](Self::restart_at_oldest) has set, or until
    /// the generation has ended.
    pub(crate) async fn wait_restart_stored(&self, generation: u64) {
        if let Some(progress) = self.with_lock(|inner| inner.current_term(generation).map(|term| term.progress())) {
            progress.wait_for(|stored| stored.is_start_stored.then_some(())).await;
        }
    }

    /// Returns the id that the next record to be read will get, or `None` if `generation` has ended.
    pub(crate) fn next_record_id(&self, generation: u64) -> Option<RecordId> {
        let next = self.with_lock(|inner| Some(inner.term.as_ref()?.next_record_id(&inner.tracker)));
        next.filter(|next| next.generation() == generation)
    }

    /// Waits until this record and all earlier records are settled, or until its generation has ended. The reader uses
    /// this to delay a loss error until the shard has made progress.
    pub(crate) async fn wait_settled_through(&self, record_id: RecordId) {
        loop {
            // Every lease renewal triggers this notification, so the condition is checked periodically.
            let changed = self.wait_for_change();
            if self.with_lock(|inner| {
                inner.current_term(record_id.generation()).is_none() || inner.tracker.covers(record_id)
            }) {
                return;
            }
            changed.await;
        }
    }

    /// Records that a read found no record up to the tip, which advances the time-based watermarks (B8). `time` is the
    /// Kinesis time of the read, in Unix milliseconds.
    pub(crate) fn on_idle_read(&self, generation: u64, time: i64) {
        /// A safety margin, because a record becomes readable only some time after its arrival time.
        const MARGIN_MILLIS: i64 = 1_000;
        self.with_lock_and_wake(|inner| {
            inner.tracker.set_read_until(generation, time.saturating_sub(MARGIN_MILLIS));
            // No record is left to retry, so earlier `AckSet` failures are over. Either the sink stored the set
            // although its response was lost, or the set's records are filtered out this time.
            if inner.assignment(generation).allows_delivery() && inner.tracker.is_drained() {
                inner.clear_past_failures();
                inner.clear_crashes_at_tip();
            }
        });
    }

    /// Records that no record arrived between the last record read and `until`, in Unix milliseconds (R14). The lease
    /// row stores this quiet period, so that a later reader need not scan it again.
    pub(crate) fn set_quiet_until(&self, generation: u64, until: i64) {
        self.with_lock(|inner| {
            if let Some(term) = inner.delivering_term(generation) {
                term.checkpointer.set_quiet(Some(until));
            }
        });
    }

    /// Waits until the checkpoint in the lease row names a record (R13). If the checkpoint is only a time, it is
    /// replaced with `first`, the position of the first record read.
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

    /// Parks the remainder of a page in the shard until it can be delivered. The stream calls this when the shard
    /// cannot deliver more or its turn is over. Drops the page if its generation no longer delivers records.
    pub(crate) fn park_page(&self, mut page: Page) {
        page.park();
        self.with_lock(|inner| {
            if inner.assignment(page.generation()).allows_delivery() {
                inner.parked_page = Some(page);
            }
        });
    }

    pub(crate) fn has_parked_page(&self) -> bool {
        self.with_lock(|inner| inner.parked_page.is_some())
    }

    /// Takes the parked page out of the shard.
    ///
    /// The page's bytes still count as parked in the budget. A page that needs many turns prevents other shards from
    /// reading just like a page that cannot be delivered (B10).
    pub(crate) fn take_parked_page(&self) -> Option<Page> {
        self.with_lock(|inner| inner.parked_page.take())
    }

    pub(crate) fn update_counts(&self, update: impl FnOnce(&mut ShardCounts)) {
        self.with_lock(|inner| update(&mut inner.counts));
    }

    pub(crate) fn report_store_failure(&self, action: &'static str, source: StoreError) {
        self.context.log_store_failure(Some(&self.id), action, &source);
        let (stream, shard) = (Arc::clone(&self.context.stream), Some(self.id.clone()));
        let error = KinesisError::Store { stream, shard, action, source };
        self.record_write_failure(&error);
        self.report(error);
    }

    pub(crate) fn report(&self, error: KinesisError) {
        self.update_counts(|counts| counts.last_error = Some((error.clone(), Instant::now())));
        self.context.report(Some(self.id.clone()), error);
    }
}

fn mean_bytes((records, bytes): (u64, u64)) -> Option<usize> {
    usize::try_from(bytes.checked_div(records)?).ok()
}
