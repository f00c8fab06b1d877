//! Makes one GetRecords call: chooses its record limit, reserves capacity for it, and handles slow or oversized
//! responses.

use std::sync::{Arc, atomic::Ordering};

use tokio::time::{Duration, Instant};
use tracing::Instrument;

use super::{
    ITERATOR_TTL, LATE_READ_THRESHOLD, ReadCursor, ReadStep, ShardReader, await_with_grant,
    response::{ReadResponse, response_lag},
};
use crate::{
    client::kinesis::{FetchedPage, body::with_body_admission},
    config::limits::{DEFAULT_READ_RECORDS, MAX_READ_RECORDS},
    engine::{
        budget::Forecast,
        reading::{
            pacing::ReadOutcome,
            read_size::{ReadSize, held_bytes},
            read_source::ReadSource,
        },
        state::{shard::ShardCounts, traces},
    },
    error::service::FailureKind,
};

/// The maximum number of times that a read's record limit is halved. It reduces 10,000 records to one.
const MAX_HALVINGS: u32 = MAX_READ_RECORDS.ilog2();

impl ShardReader {
    /// A response that is too large for the budget is discarded and read again. A timeout halves the record limit of
    /// later reads, and each timely response undoes one halving.
    pub(super) async fn get_records(&mut self, mut iterator: String) -> ReadStep {
        self.catch_up.wait_for_turn(self.forecast, &self.shard).await;
        let forecast = self
            .refused_bytes
            .map_or_else(|| self.read_size().forecast(), |page_bytes| Forecast::Behind { page_bytes });
        let mut grant = self.context.budget.admit(forecast).await;
        if self.shard.can_deliver(self.opening.generation, Instant::now()) != Ok(true) {
            // The shard reached a bound while the read was waiting for admission.
            return ReadStep::Retry;
        }
        if self.iterator_issued_at.elapsed() >= ITERATOR_TTL {
            // The iterator has expired, or is about to, after the wait for capacity. Keep the grant while fetching a
            // new iterator.
            self.cursor = ReadCursor::Unopened;
            self.context.wakeups.request_stream_check();
            let step = await_with_grant(Some(&mut grant), self.reopen()).await;
            let ReadCursor::Open(ReadSource::Iterator(new)) = &self.cursor else { return step };
            iterator.clone_from(new);
        }
        let limit = self.read_size().record_limit(grant.byte_cap());
        let sent_at = Instant::now();
        self.pacer.on_read_sent(sent_at);
        self.service_time_at_request = self.context.service_clock.last_reported();
        self.estimate_at_request = self.context.service_clock.lower_bound(sent_at);
        self.shard.update_counts(|counts| counts.on_call_sent(sent_at, true));
        let span = traces::receive(&self.shard, self.opening.epoch);
        // The retry of a discarded response is never discarded. It has reserved all the bytes that it may return,
        // unless the budget capped the reservation.
        let (extra_reservation, was_refused) =
            (Arc::new(grant.extra_reservation()), self.refused_bytes.take().is_some());
        let admits = move |bytes| extra_reservation.try_reserve(bytes) || was_refused;
        let call =
            with_body_admission(admits.clone(), self.context.service.read(&self.context.stream, &iterator, limit));
        let response = match await_with_grant(Some(&mut grant), call).instrument(span.clone()).await {
            Err(bytes) => return self.discard_oversized_response(limit, bytes),
            // Not every response states its length in advance, so check the received size too.
            Ok(Ok(fetched)) if !admits(held_bytes(&fetched.records)) => {
                return self.discard_oversized_response(limit, held_bytes(&fetched.records));
            }
            Ok(response) => response,
        };
        traces::record_receive_result(&span, &response);
        self.context.meter.record_read(sent_at.elapsed(), response.is_ok());
        match response {
            Ok(fetched) => {
                if sent_at.elapsed() < LATE_READ_THRESHOLD {
                    self.update_halvings(|halvings| halvings.saturating_sub(1));
                }
                self.check_slow_reads(&fetched, limit);
                self.catch_up.record_bytes(fetched.records.bytes());
                grant.mark_ready(held_bytes(&fetched.records));
                drop(admits);
                self.on_response(ReadResponse::from_fetched(fetched, limit, sent_at), Some(grant)).await
            }
            Err(failure) => {
                drop(grant);
                // A smaller page may arrive within the timeout.
                if failure.kind() == FailureKind::Unreachable && sent_at.elapsed() >= LATE_READ_THRESHOLD {
                    self.update_halvings(|halvings| (halvings + 1).min(MAX_HALVINGS));
                }
                self.handle_failure(failure, sent_at)
            }
        }
    }

    /// Discards a response of `bytes` for which the budget has no capacity (A5).
    ///
    /// The iterator is kept, so the same records are read again. The next read requests fewer records, and first waits
    /// for capacity for all of `bytes`.
    fn discard_oversized_response(&mut self, limit: u32, bytes: usize) -> ReadStep {
        tracing::debug!(bytes, "a response is far larger than expected, so it is read again once there is room");
        self.shard.record_refused_page(limit, bytes);
        self.shard.update_counts(ShardCounts::clear_unanswered);
        self.forecast = Forecast::Behind { page_bytes: bytes };
        self.refused_bytes = Some(bytes);
        self.record_read_outcome(Some(limit), ReadOutcome::Page { bytes, lag: Some(Duration::ZERO) });
        ReadStep::Retry
    }

    fn read_size(&self) -> ReadSize {
        ReadSize {
            forecast: self.forecast,
            record_bytes: self.shard.mean_record_bytes(),
            budget_share: self.context.budget.page_share(),
            reads_per_second: self.context.settings.reads_per_second,
            round_trip: self.pacer.round_trip(),
            limit: self.context.read_limit(),
            max_records_in_budget: self.shard.records_that_fit(),
            halvings: self.shard.read_limit_halvings.load(Ordering::Relaxed),
        }
    }

    /// Applies `change` to the number of times that the record limit is halved. Only the shard's reader writes this
    /// value, so a separate load and store are safe.
    fn update_halvings(&self, change: impl FnOnce(u32) -> u32) {
        let halvings = &self.shard.read_limit_halvings;
        halvings.store(change(halvings.load(Ordering::Relaxed)), Ordering::Relaxed);
    }

    /// Warns if the shard falls behind although it is read at the full rate, because a batch size makes its reads
    /// request fewer records than `read_limit`, or its default, allows.
    fn check_slow_reads(&mut self, fetched: &FetchedPage, limit: u32) {
        let settings = &self.context.settings;
        let is_full = Some(limit) == self.context.read_limit()
            && limit < settings.read_limit.unwrap_or(DEFAULT_READ_RECORDS)
            && fetched.records.len() >= limit as usize;
        let behind = response_lag(fetched);
        if self.slow_reads.falls_behind(Instant::now(), behind.filter(|_| is_full), settings.reads_per_second) {
            self.context.warn_of_small_reads(&self.shard.id, behind.unwrap_or_default());
        }
    }
}
