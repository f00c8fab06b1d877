//! One GetRecords call: how many records it asks for, and how long it may take.

use std::sync::{Arc, atomic::Ordering};

use tokio::time::{Duration, Instant};
use tracing::Instrument;

use super::{
    Cursor, ITERATOR_LIFE, LATE_AFTER, ReadStep, Reader, holding,
    response::{Arrival, behind},
};
use crate::{
    budget::Forecast,
    config::limits::{DEFAULT_READ_RECORDS, MAX_READ_RECORDS},
    error::service::FailureKind,
    kinesis::{FetchedPage, body::with_body_admission},
    reading::{
        pacing::ReadOutcome,
        place::Place,
        read_size::{ReadSize, held_bytes},
    },
    state::{shard::ShardCounts, traces},
};

/// How often the number of records of a read is halved at most: 10,000 records become one.
const MOST_HALVINGS: u32 = MAX_READ_RECORDS.ilog2();

impl Reader {
    /// Makes one GetRecords call.
    pub(super) async fn read(&mut self, mut iterator: String) -> ReadStep {
        self.catch_up.wait(self.forecast, &self.shard).await;
        let forecast =
            self.refused_bytes.map_or_else(|| self.size().forecast(), |page_bytes| Forecast::Behind { page_bytes });
        let mut grant = self.context.budget.admit(forecast).await;
        if self.shard.can_deliver(self.opening.generation, Instant::now()) != Ok(true) {
            // The shard reached a bound while the read waited.
            return ReadStep::Again;
        }
        if self.placed_at.elapsed() >= ITERATOR_LIFE {
            // It expired while the read waited for room. A new one keeps the turn.
            self.cursor = Cursor::Lost;
            self.context.wakeups.request_stream_check();
            let step = holding(Some(&mut grant), self.find_place()).await;
            let Cursor::At(Place::Iterator(new)) = &self.cursor else { return step };
            iterator.clone_from(new);
        }
        let limit = self.size().records(grant.byte_cap());
        let sent_at = Instant::now();
        self.pace.read_sent(sent_at);
        self.told = self.context.service_clock.last_reported();
        self.shard.update_counts(|counts| counts.on_call_sent(sent_at, true));
        let span = traces::receive(&self.shard, self.opening.epoch);
        // The read after a refusal is never refused. That read has reserved all that it may bring, unless the budget
        // has cut the reservation.
        let (leeway, was_refused) = (Arc::new(grant.extra_reservation()), self.refused_bytes.take().is_some());
        let admits = move |bytes| leeway.try_reserve(bytes) || was_refused;
        let call =
            with_body_admission(admits.clone(), self.context.service.read(&self.context.stream, &iterator, limit));
        let response = match holding(Some(&mut grant), call).instrument(span.clone()).await {
            Err(bytes) => return self.read_again_with_room(limit, bytes),
            // Not every response states its length.
            Ok(Ok(fetched)) if !admits(held_bytes(&fetched.records)) => {
                return self.read_again_with_room(limit, held_bytes(&fetched.records));
            }
            Ok(response) => response,
        };
        traces::record_receive_result(&span, &response);
        self.context.meter.record_read(sent_at.elapsed(), response.is_ok());
        match response {
            Ok(fetched) => {
                if sent_at.elapsed() < LATE_AFTER {
                    self.change_halvings(|halvings| halvings.saturating_sub(1));
                }
                self.check_slow_reads(&fetched, limit);
                self.catch_up.count(fetched.records.bytes());
                grant.mark_ready(held_bytes(&fetched.records));
                drop(admits);
                self.received(Arrival::fetched(fetched, limit, sent_at), Some(grant)).await
            }
            Err(failure) => {
                drop(grant);
                // The next page may fit into the timeout.
                if failure.kind() == FailureKind::Unreachable && sent_at.elapsed() >= LATE_AFTER {
                    self.change_halvings(|halvings| (halvings + 1).min(MOST_HALVINGS));
                }
                self.handle_failure(failure, sent_at)
            }
        }
    }

    /// Leaves a response out for which the memory has no room (A5). The iterator stays, and the next read asks for
    /// fewer records and waits for room for all these bytes.
    fn read_again_with_room(&mut self, limit: u32, bytes: usize) -> ReadStep {
        tracing::debug!(bytes, "a response is far larger than expected, so it is read again once there is room");
        self.shard.record_refused_page(limit, bytes);
        self.shard.update_counts(ShardCounts::clear_unanswered);
        self.forecast = Forecast::Behind { page_bytes: bytes };
        self.refused_bytes = Some(bytes);
        self.read_done(Some(limit), ReadOutcome::Page { bytes, lag: Some(Duration::ZERO) });
        ReadStep::Again
    }

    fn size(&self) -> ReadSize {
        ReadSize {
            forecast: self.forecast,
            record_bytes: self.shard.mean_record_bytes(),
            share: self.context.budget.page_share(),
            reads_per_second: self.context.settings.reads_per_second,
            round_trip: self.pace.round_trip(),
            limit: self.context.read_limit(),
            fit: self.shard.records_that_fit(),
            halvings: self.shard.read_limit_halvings.load(Ordering::Relaxed),
        }
    }

    /// Changes how many records the next reads ask for. Only the reader of a shard does.
    fn change_halvings(&self, change: impl FnOnce(u32) -> u32) {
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
        let behind = behind(fetched);
        if self.slow_reads.falls_behind(Instant::now(), behind.filter(|_| is_full), settings.reads_per_second) {
            self.context.warn_of_small_reads(&self.shard.id, behind.unwrap_or_default());
        }
    }
}
