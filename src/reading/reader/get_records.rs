//! One GetRecords call: how many records it asks for, and how long it may take.

use std::sync::{Arc, atomic::Ordering};

use tokio::time::{Duration, Instant};
use tracing::Instrument;

use super::{
    ITERATOR_TTL, LATE_READ_THRESHOLD, ReadCursor, ReadStep, ShardReader, await_with_grant,
    response::{ReadResponse, response_lag},
};
use crate::{
    budget::Forecast,
    config::limits::{DEFAULT_READ_RECORDS, MAX_READ_RECORDS},
    error::service::FailureKind,
    kinesis::{FetchedPage, body::with_body_admission},
    reading::{
        pacing::ReadOutcome,
        read_size::{ReadSize, held_bytes},
        read_source::ReadSource,
    },
    state::{shard::ShardCounts, traces},
};

/// Users filter logs by target, so the target does not follow the path of this module.
const LOG_TARGET: &str = "kinesis_stream::reading::reader::call";

/// How often the number of records of a read is halved at most: 10,000 records become one.
const MAX_HALVINGS: u32 = MAX_READ_RECORDS.ilog2();

impl ShardReader {
    /// Makes one GetRecords call.
    pub(super) async fn get_records(&mut self, mut iterator: String) -> ReadStep {
        self.catch_up.wait_for_turn(self.forecast, &self.shard).await;
        let forecast = self
            .refused_bytes
            .map_or_else(|| self.read_size().forecast(), |page_bytes| Forecast::Behind { page_bytes });
        let mut grant = self.context.budget.admit(forecast).await;
        if self.shard.can_deliver(self.opening.generation, Instant::now()) != Ok(true) {
            // The shard reached a bound while the read waited.
            return ReadStep::Retry;
        }
        if self.iterator_issued_at.elapsed() >= ITERATOR_TTL {
            // It expired while the read waited for room. A new one keeps the turn.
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
        self.shard.update_counts(|counts| counts.on_call_sent(sent_at, true));
        let span = traces::receive(&self.shard, self.opening.epoch);
        // The read after a refusal is never refused. That read has reserved all that it may bring, unless the budget
        // has cut the reservation.
        let (extra_reservation, was_refused) =
            (Arc::new(grant.extra_reservation()), self.refused_bytes.take().is_some());
        let admits = move |bytes| extra_reservation.try_reserve(bytes) || was_refused;
        let call =
            with_body_admission(admits.clone(), self.context.service.read(&self.context.stream, &iterator, limit));
        let response = match await_with_grant(Some(&mut grant), call).instrument(span.clone()).await {
            Err(bytes) => return self.discard_oversized_response(limit, bytes),
            // Not every response states its length.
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
                // The next page may fit into the timeout.
                if failure.kind() == FailureKind::Unreachable && sent_at.elapsed() >= LATE_READ_THRESHOLD {
                    self.update_halvings(|halvings| (halvings + 1).min(MAX_HALVINGS));
                }
                self.handle_failure(failure, sent_at)
            }
        }
    }

    /// Leaves a response out for which the memory has no room (A5). The iterator stays, and the next read asks for
    /// fewer records and waits for room for all these bytes.
    fn discard_oversized_response(&mut self, limit: u32, bytes: usize) -> ReadStep {
        tracing::debug!( target: LOG_TARGET, bytes, "a response is far larger than expected, so it is read again once there is room");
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

    /// Changes how many records the next reads ask for. Only the reader of a shard does.
    fn update_halvings(&self, change: impl FnOnce(u32) -> u32) {
        let halvings = &self.shard.read_limit_halvings;
        halvings.store(change(halvings.load(Ordering::Relaxed)), Ordering::Relaxed);
    }

    /// Warns of a shard that falls behind at the full pace of its reads, if these ask for fewer records than the
    /// setting allows.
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
