//! What becomes of each dead letter.

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::UNIX_EPOCH,
};

use anyhow::{Error, Result};
use kinesis_stream::{DeadLetter, Delivery, KinesisError, Outgoing};
use tokio::sync::watch;

use super::{
    RedriveOptions,
    fetch::{FetchOutcome, Fetcher},
    publisher::RedrivePublisher,
    redrive_log::{RedriveId, RedriveLog, RedriveStatus},
    stats::RedriveStats,
};
use crate::{cli_error, log, stream_client::StreamInfo};

/// The text that dead letters of every format have.
const DEAD_LETTER_MARKER: &str = "kinesis-dead-letter";

pub(super) struct RedriveRun<'a> {
    options: &'a RedriveOptions,
    /// When the stream of the letters was created, in Unix milliseconds.
    stream_created: Option<i64>,
    /// Later letters are left to the next run: they may be of records that this one has published.
    started_at: i64,
    /// None in a dry run.
    publisher: Option<RedrivePublisher>,
    fetcher: Fetcher<'a>,
    state: Mutex<RunState>,
    is_stopped: watch::Sender<bool>,
}

struct RunState {
    log: RedriveLog,
    stats: RedriveStats,
    /// How many more records are wanted.
    remaining: u64,
    failure: Option<Error>,
}

impl<'a> RedriveRun<'a> {
    pub(super) fn new(
        options: &'a RedriveOptions,
        stream: StreamInfo,
        log: RedriveLog,
        publisher: Option<RedrivePublisher>,
        fetcher: Fetcher<'a>,
    ) -> Self {
        let remaining = options.limit.unwrap_or(u64::MAX);
        let state = Mutex::new(RunState { log, stats: RedriveStats::new(options.rejects), remaining, failure: None });
        let run = Self {
            options,
            stream_created: stream.created,
            started_at: stream.clock.now_upper_bound(),
            publisher,
            fetcher,
            state,
            is_stopped: watch::Sender::new(false),
        };
        if remaining == 0 {
            run.stop();
        }
        run
    }

    /// Ready once no more letters are wanted.
    pub(super) async fn stopped(&self) {
        drop(self.is_stopped.subscribe().wait_for(|is_stopped| *is_stopped).await);
    }

    /// Stops the run. A later record of a key must not overtake one that failed.
    pub(super) fn fail(&self, failure: Error) {
        self.state().failure.get_or_insert(failure);
        self.stop();
    }

    fn stop(&self) {
        log::suppress_unread_warnings();
        self.is_stopped.send_replace(true);
    }

    /// The counts, and why the run failed, if it did.
    pub(super) fn finish(self) -> (RedriveStats, Result<()>) {
        let RunState { log, stats, failure, .. } = self.state.into_inner().unwrap_or_else(PoisonError::into_inner);
        (stats, failure.map_or(Ok(()), Err).and(log.close()))
    }

    pub(super) async fn handle(&self, delivery: &Delivery) {
        let arrived_at = delivery.arrived_at().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        if *self.is_stopped.borrow()
            || arrived_at.is_some_and(|time| time.as_millis() > self.started_at.unsigned_abs().into())
        {
            return;
        }
        let location = format!("{}:{}", delivery.shard(), delivery.sequence_number());
        match DeadLetter::try_from(delivery).inspect(|letter| self.state().stats.add_consumer(letter)) {
            Ok(letter) if self.options.filter.matches(&letter) => {
                if let Err(failure) = self.redrive(&letter, &location).await {
                    self.fail(failure.context(format!("stopped at the dead letter {location}")));
                }
            }
            Ok(_) => self.state().stats.not_selected += 1,
            Err(error) if looks_like_letter(delivery) => {
                self.state().stats.rejects.add(&format!("{location}: {error}"));
            }
            Err(_) => self.state().stats.other_records += 1,
        }
    }

    async fn redrive(&self, letter: &DeadLetter, location: &str) -> Result<()> {
        let target = self.options.to.as_deref().unwrap_or_else(|| letter.record().stream());
        let id = RedriveId::new(letter.record(), target, self.stream_created);
        let (true, Some(publisher)) = (self.claim(letter, id)?, &self.publisher) else { return Ok(()) };
        let record =
            if letter.has_payload() { Some(letter.original()) } else { self.fetch(letter, id, location).await? };
        let Some(record) = record else { return Ok(()) };
        let sent = publisher.publish(target, record).await;
        let state = &mut *self.state();
        match sent {
            Ok(()) => {
                state.stats.counts_mut(letter).record_published();
                state.log.append(id, RedriveStatus::Published)
            }
            Err(cause @ (KinesisError::Invalid { .. } | KinesisError::Refused { .. })) => {
                state.stats.rejects.add(&format!("{location}: {}", cli_error::format_chain(&cause.into())));
                state.log.append(id, RedriveStatus::Refused)
            }
            Err(cause @ (KinesisError::Stream { .. } | KinesisError::Denied { .. })) => {
                state.log.append(id, RedriveStatus::Refused).and(Err(cause.into()))
            }
            // The service may have stored it.
            Err(cause) => Err(cause.into()),
        }
    }

    /// The record of a letter that lacks its payload. Without it, the journal notes that nothing was sent.
    async fn fetch(&self, letter: &DeadLetter, id: RedriveId, location: &str) -> Result<Option<Outgoing>> {
        let original = letter.record();
        let fetched = self.fetcher.fetch(original).await;
        let state = &mut *self.state();
        if !matches!(fetched, Ok(FetchOutcome::Record(_))) {
            state.log.append(id, RedriveStatus::Refused)?;
        }
        let (stream, shard, number) = (original.stream(), original.shard(), original.extended_sequence_number());
        let cause = match fetched? {
            FetchOutcome::Record(record) => return Ok(Some(record)),
            FetchOutcome::Expired => format!("has expired from {stream}"),
            FetchOutcome::NoStream => {
                format!("is in the stream {stream}, which does not exist in this account and region")
            }
            FetchOutcome::NewerStream => {
                format!("is older than the stream {stream}, so it was in another one of that name")
            }
        };
        let problem = format!("{location}: the letter has no payload, and its record {shard}:{number} {cause}");
        state.stats.rejects.add(&problem);
        Ok(None)
    }

    /// Counts the letter. Returns whether its record is to be published.
    fn claim(&self, letter: &DeadLetter, id: RedriveId) -> Result<bool> {
        let state = &mut *self.state();
        let (is_new, was_in_flight) = (state.log.needs_publish(id), state.log.was_in_flight(id));
        state.stats.counts_mut(letter).record_letter(is_new);
        if is_new {
            state.log.append(id, RedriveStatus::Sending)?;
            state.stats.without_payload += u64::from(!letter.has_payload() && self.publisher.is_none());
            state.stats.in_doubt += u64::from(was_in_flight);
            state.remaining -= 1;
            if state.remaining == 0 {
                self.stop();
            }
        }
        Ok(is_new)
    }

    fn state(&self) -> MutexGuard<'_, RunState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn looks_like_letter(delivery: &Delivery) -> bool {
    delivery.headers().iter().any(|(name, _)| name.starts_with(DEAD_LETTER_MARKER))
        || String::from_utf8_lossy(delivery.payload()).contains(DEAD_LETTER_MARKER)
}
