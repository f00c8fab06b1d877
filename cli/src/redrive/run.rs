//! Handles each dead letter of a redrive: filters and deduplicates it, publishes or dismisses it, and counts it.

use std::sync::{Mutex, MutexGuard, PoisonError};

use anyhow::{Error, Result};
use jiff::Timestamp;
use kinesis_stream::{DeadLetter, Delivery, KinesisError, Outgoing};
use tokio::sync::{Semaphore, watch};

use super::{
    RedriveOptions,
    fetch::{FetchOutcome, Fetcher},
    publisher::RedrivePublisher,
    redrive_log::{RedriveId, RedriveLog, RedriveStatus},
    stats::{LetterState, RedriveStats},
    transform,
};
use crate::{cli_error, log, stream_client::StreamInfo};

/// A string that occurs in dead letters of every format.
const DEAD_LETTER_MARKER: &str = "kinesis-dead-letter";

const MAX_CONCURRENT_COMMANDS: usize = 8;

/// For how many letters a dry run shows the effect of `--transform`.
const MAX_PREVIEWS: u32 = 5;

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
    commands: Semaphore,
    json: bool,
    state: Mutex<RunState>,
    is_stopped: watch::Sender<bool>,
}

struct RunState {
    log: RedriveLog,
    stats: RedriveStats,
    /// How many more records to take before `--limit` is reached.
    remaining: u64,
    previews: u32,
    failure: Option<Error>,
}

impl<'a> RedriveRun<'a> {
    /// `publisher` is `None` in a dry run. With `--limit 0`, the run starts out stopped.
    pub(super) fn new(
        options: &'a RedriveOptions,
        stream: StreamInfo,
        log: RedriveLog,
        (publisher, fetcher): (Option<RedrivePublisher>, Fetcher<'a>),
        json: bool,
    ) -> Self {
        let remaining = options.limit.unwrap_or(u64::MAX);
        let state = Mutex::new(RunState {
            log,
            stats: RedriveStats::new(options.rejects),
            remaining,
            previews: 0,
            failure: None,
        });
        let run = Self {
            options,
            stream_created: stream.created,
            started_at: stream.clock.now_upper_bound(),
            publisher,
            fetcher,
            commands: Semaphore::new(MAX_CONCURRENT_COMMANDS),
            json,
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

    pub(super) fn finish(self) -> (RedriveStats, Result<()>) {
        let RunState { log, stats, failure, .. } = self.state.into_inner().unwrap_or_else(PoisonError::into_inner);
        (stats, failure.map_or(Ok(()), Err).and(log.close()))
    }

    /// Handles one record of the dead letter stream: redrives it if it is a dead letter that matches the filters, and
    /// otherwise only counts it. Ignores it if the run has stopped or the record arrived after the run started.
    pub(super) async fn handle(&self, delivery: &Delivery) {
        let arrived_at = delivery.arrived_at().and_then(|time| Some(Timestamp::try_from(time).ok()?.as_millisecond()));
        if *self.is_stopped.borrow() || arrived_at > Some(self.started_at) {
            return;
        }
        let location = format!("{}:{}", delivery.shard(), delivery.extended_sequence_number());
        match DeadLetter::try_from(delivery).inspect(|letter| self.state().stats.add_consumer(letter)) {
            Ok(letter) if self.options.filter.matches(&letter) => {
                if let Err(failure) = self.redrive(&letter, &location, arrived_at).await {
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

    /// Counts a selected letter and, if it is pending, does with it what the options say. `location` identifies the
    /// letter in messages, and `arrived_at` is when it was written, in Unix milliseconds.
    async fn redrive(&self, letter: &DeadLetter, location: &str, arrived_at: Option<i64>) -> Result<()> {
        let target = self.options.to.as_deref().unwrap_or_else(|| letter.record().stream());
        let id = RedriveId::new(letter.record(), target, self.stream_created);
        let dismissal = || RedriveId::for_dismissal(letter.record(), location, self.stream_created);
        if self.claim(letter, (id, dismissal), arrived_at) != LetterState::Pending {
            return Ok(());
        }
        match &self.publisher {
            None => self.preview(letter, location).await,
            Some(_) if self.options.dismiss => {
                let state = &mut *self.state();
                state.log.append(dismissal(), RedriveStatus::Dismissed)?;
                state.stats.counts_mut(letter).record_dismissed();
                Ok(())
            }
            Some(publisher) => self.publish(publisher, letter, location, (target, id)).await,
        }
    }

    /// Shows the payload before and after `--transform`, for the first few letters of a dry run.
    async fn preview(&self, letter: &DeadLetter, location: &str) -> Result<()> {
        if self.options.transform.is_none() || self.state().previews == MAX_PREVIEWS {
            return Ok(());
        }
        self.state().previews += 1;
        let Some(before) = self.original(letter, location).await? else { return Ok(()) };
        let Some(after) = self.transformed(before.clone(), location).await? else { return Ok(()) };
        Ok(transform::print_preview(location, before.payload(), after.payload(), self.json)?)
    }

    /// Publishes the record of `letter` to `target`, and logs the result under `id`.
    ///
    /// A record that is invalid or refused counts as a reject. Any other failure is returned, and stops the run.
    async fn publish(
        &self,
        publisher: &RedrivePublisher,
        letter: &DeadLetter,
        location: &str,
        (target, id): (&str, RedriveId),
    ) -> Result<()> {
        let Some(record) = self.original(letter, location).await? else { return Ok(()) };
        let Some(record) = self.transformed(record, location).await? else { return Ok(()) };
        // Log before the call, so that the next run can warn about duplicates after a crash.
        self.state().log.append(id, RedriveStatus::Sending)?;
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

    /// Passes the record through `--transform`, if that is given. Returns `None` and counts a reject if the command
    /// fails. Starts no command once the run has failed, and returns `None` then too.
    async fn transformed(&self, record: Outgoing, location: &str) -> Result<Option<Outgoing>> {
        let Some(command) = &self.options.transform else { return Ok(Some(record)) };
        let _permit = self.commands.acquire().await?;
        if self.state().failure.is_some() {
            return Ok(None);
        }
        let changed = transform::apply(command, &record).await;
        Ok(changed.map_err(|problem| self.state().stats.rejects.add(&format!("{location}: {problem}"))).ok())
    }

    /// Returns the original record of a dead letter, which is fetched if the letter has no payload. Returns `None` and
    /// counts a reject if the record is unavailable.
    async fn original(&self, letter: &DeadLetter, location: &str) -> Result<Option<Outgoing>> {
        if letter.has_payload() {
            return Ok(Some(letter.original()));
        }
        let original = letter.record();
        let (stream, shard, number) = (original.stream(), original.shard(), original.extended_sequence_number());
        let cause = match self.fetcher.fetch(original).await? {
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
        self.state().stats.rejects.add(&problem);
        Ok(None)
    }

    /// Counts the dead letter, and returns its state. A pending letter counts towards `--limit`. Unless the run
    /// dismisses letters, a second letter for the same record is then no longer pending.
    fn claim(
        &self,
        letter: &DeadLetter,
        (id, dismissal): (RedriveId, impl FnOnce() -> RedriveId),
        arrived_at: Option<i64>,
    ) -> LetterState {
        let state = &mut *self.state();
        let found = if !state.log.needs_publish(id) {
            LetterState::DoneBefore
        } else if state.log.was_dismissed(dismissal) {
            LetterState::Dismissed
        } else if self.options.dismiss || state.log.claim(id) {
            LetterState::Pending
        } else {
            LetterState::DoneBefore
        };
        state.stats.counts_mut(letter).record_letter(found);
        if found == LetterState::Pending {
            state.stats.oldest_pending = state.stats.oldest_pending.into_iter().chain(arrived_at).min();
            if !self.options.dismiss {
                state.stats.without_payload += u64::from(!letter.has_payload() && self.publisher.is_none());
                state.stats.in_doubt += u64::from(state.log.was_in_flight(id));
            }
            state.remaining -= 1;
            if state.remaining == 0 {
                self.stop();
            }
        }
        found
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
