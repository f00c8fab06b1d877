//! Handles each dead letter of a redrive: filters, deduplicates, publishes and counts it.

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

/// A string that occurs in dead letters of every format.
const DEAD_LETTER_MARKER: &str = "kinesis-dead-letter";

/// The state of one `redrive` invocation, shared by the dead letters that are handled concurrently.
pub(super) struct RedriveRun<'a> {
    options: &'a RedriveOptions,
    /// The creation time of the dead letter stream, in Unix milliseconds.
    stream_created: Option<i64>,
    /// When the run started, in Unix milliseconds. Later dead letters are left to the next run, because they may be for
    /// records that this run has published.
    started_at: i64,
    /// `None` in a dry run.
    publisher: Option<RedrivePublisher>,
    fetcher: Fetcher<'a>,
    state: Mutex<RunState>,
    is_stopped: watch::Sender<bool>,
}

struct RunState {
    log: RedriveLog,
    stats: RedriveStats,
    /// How many more records to take before `--limit` is reached.
    remaining: u64,
    failure: Option<Error>,
}

impl<'a> RedriveRun<'a> {
    /// Creates the state of one `redrive` invocation on the dead-letter stream `stream`. `publisher` is `None` in a dry
    /// run. With `--limit 0`, the run starts out stopped.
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

    /// Completes when the run has stopped, because it failed or reached `--limit`.
    pub(super) async fn stopped(&self) {
        drop(self.is_stopped.subscribe().wait_for(|is_stopped| *is_stopped).await);
    }

    /// Stops the run, and keeps the first failure. The run cannot continue, because a later record of the same key must
    /// not overtake the failed record.
    pub(super) fn fail(&self, failure: Error) {
        self.state().failure.get_or_insert(failure);
        self.stop();
    }

    fn stop(&self) {
        log::suppress_unread_warnings();
        self.is_stopped.send_replace(true);
    }

    /// Closes the redrive log. Returns the statistics, and the run's first failure, if any.
    pub(super) fn finish(self) -> (RedriveStats, Result<()>) {
        let RunState { log, stats, failure, .. } = self.state.into_inner().unwrap_or_else(PoisonError::into_inner);
        (stats, failure.map_or(Ok(()), Err).and(log.close()))
    }

    /// Handles one record of the dead letter stream: redrives it if it is a dead letter that matches the filters, and
    /// otherwise only counts it. Ignores it if the run has stopped or the record arrived after the run started.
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

    /// Publishes the original record of `letter`, unless this is a dry run or the record was already handled, and logs
    /// the result. `location` identifies the dead letter in messages.
    ///
    /// A record that is invalid or refused counts as a reject. Any other failure is returned, and stops the run.
    async fn redrive(&self, letter: &DeadLetter, location: &str) -> Result<()> {
        let target = self.options.to.as_deref().unwrap_or_else(|| letter.record().stream());
        let id = RedriveId::new(letter.record(), target, self.stream_created);
        let (true, Some(publisher)) = (self.start_if_pending(letter, id)?, &self.publisher) else { return Ok(()) };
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
                state.log.append(id, RedriveStatus::NotPublished)
            }
            Err(cause @ (KinesisError::Stream { .. } | KinesisError::Denied { .. })) => {
                state.log.append(id, RedriveStatus::NotPublished).and(Err(cause.into()))
            }
            // The service may have stored the record, so its status stays `Sending`.
            Err(cause) => Err(cause.into()),
        }
    }

    /// Fetches the original record of a dead letter that has no payload. Returns `None` and counts a reject if the
    /// record is unavailable.
    ///
    /// If the fetch fails or finds no record, logs the status `RedriveStatus::NotPublished`, so that the next run knows
    /// that nothing was sent.
    async fn fetch(&self, letter: &DeadLetter, id: RedriveId, location: &str) -> Result<Option<Outgoing>> {
        let original = letter.record();
        let fetched = self.fetcher.fetch(original).await;
        let state = &mut *self.state();
        if !matches!(fetched, Ok(FetchOutcome::Record(_))) {
            state.log.append(id, RedriveStatus::NotPublished)?;
        }
        let (stream, shard, number) = (original.stream(), original.shard(), original.extended_sequence_number());
        let cause = match fetched? {
            FetchOutcome::Record(record) => return Ok(Some(record)),
            FetchOutcome::Expired => format!("has expired from {stream}"),
            FetchOutcome::NoStream => {
                format!("is in the stream {stream}, which does not exist in this account and region")
            }
            FetchOutcome::StreamNewerThanRecord => {
                format!("is older than the stream {stream}, so it was in another one of that name")
            }
        };
        let problem = format!("{location}: the letter has no payload, and its record {shard}:{number} {cause}");
        state.stats.rejects.add(&problem);
        Ok(None)
    }

    /// Counts the dead letter, and returns whether its record still needs to be published. If so, logs the record as
    /// `Sending` and counts it towards `--limit`. The log entry comes before the publish call, so that a second letter
    /// for the same record is skipped, and the next run can warn about duplicates after a crash.
    fn start_if_pending(&self, letter: &DeadLetter, id: RedriveId) -> Result<bool> {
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

/// Returns whether a record that failed to parse seems to be a dead letter, as opposed to an unrelated record.
fn looks_like_letter(delivery: &Delivery) -> bool {
    delivery.headers().iter().any(|(name, _)| name.starts_with(DEAD_LETTER_MARKER))
        || String::from_utf8_lossy(delivery.payload()).contains(DEAD_LETTER_MARKER)
}
