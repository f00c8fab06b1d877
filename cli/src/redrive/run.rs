//! What becomes of each dead letter.

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::UNIX_EPOCH,
};

use anyhow::{Error, Result};
use kinesis_stream::{DeadLetter, Delivery, KinesisError, Outgoing};
use tokio::sync::watch;

use super::{
    Options,
    fetch::{Fetched, Fetcher},
    journal::{Id, Journal, Mark},
    outlet::Outlet,
    tally::LetterTally,
};
use crate::{ending, log, stream::Description};

/// The text that dead letters of every format have.
const SIGN: &str = "kinesis-dead-letter";

pub(super) struct Run<'a> {
    options: &'a Options,
    /// When the stream of the letters was created, in Unix milliseconds.
    created: Option<i64>,
    /// Later letters are left to the next run: they may be of records that this one has published.
    began: i64,
    /// None in a dry run.
    outlet: Option<Outlet>,
    fetcher: Fetcher<'a>,
    state: Mutex<RunState>,
    is_stopped: watch::Sender<bool>,
}

struct RunState {
    journal: Journal,
    tally: LetterTally,
    /// How many more records are wanted.
    left: u64,
    failure: Option<Error>,
}

impl<'a> Run<'a> {
    pub(super) fn new(
        options: &'a Options,
        stream: Description,
        journal: Journal,
        outlet: Option<Outlet>,
        fetcher: Fetcher<'a>,
    ) -> Self {
        let left = options.limit.unwrap_or(u64::MAX);
        let state = Mutex::new(RunState { journal, tally: LetterTally::new(options.rejects), left, failure: None });
        let run = Self {
            options,
            created: stream.created,
            began: stream.clock.at_most(),
            outlet,
            fetcher,
            state,
            is_stopped: watch::Sender::new(false),
        };
        if left == 0 {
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
        log::end_early();
        self.is_stopped.send_replace(true);
    }

    /// The counts, and why the run failed, if it did.
    pub(super) fn finish(self) -> (LetterTally, Result<()>) {
        let RunState { journal, tally, failure, .. } = self.state.into_inner().unwrap_or_else(PoisonError::into_inner);
        (tally, failure.map_or(Ok(()), Err).and(journal.close()))
    }

    pub(super) async fn handle(&self, delivery: &Delivery) {
        let arrived_at = delivery.arrived_at().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        if *self.is_stopped.borrow()
            || arrived_at.is_some_and(|time| time.as_millis() > self.began.unsigned_abs().into())
        {
            return;
        }
        let place = format!("{}:{}", delivery.shard(), delivery.sequence_number());
        match DeadLetter::try_from(delivery).inspect(|letter| self.state().tally.add_consumer(letter)) {
            Ok(letter) if self.options.filter.selects(&letter) => {
                if let Err(failure) = self.redrive(&letter, &place).await {
                    self.fail(failure.context(format!("stopped at the dead letter {place}")));
                }
            }
            Ok(_) => self.state().tally.not_selected += 1,
            Err(error) if looks_like_letter(delivery) => self.state().tally.rejects.add(&format!("{place}: {error}")),
            Err(_) => self.state().tally.other_records += 1,
        }
    }

    async fn redrive(&self, letter: &DeadLetter, place: &str) -> Result<()> {
        let target = self.options.to.as_deref().unwrap_or_else(|| letter.record().stream());
        let id = Id::of(letter.record(), target, self.created);
        let (true, Some(outlet)) = (self.claim(letter, id)?, &self.outlet) else { return Ok(()) };
        let record = if letter.has_payload() { Some(letter.original()) } else { self.fetch(letter, id, place).await? };
        let Some(record) = record else { return Ok(()) };
        let sent = outlet.publish(target, record).await;
        let state = &mut *self.state();
        match sent {
            Ok(()) => {
                state.tally.of(letter).note_published();
                state.journal.mark(id, Mark::Published)
            }
            Err(cause @ (KinesisError::Invalid { .. } | KinesisError::Refused { .. })) => {
                state.tally.rejects.add(&format!("{place}: {}", ending::text(&cause.into())));
                state.journal.mark(id, Mark::Refused)
            }
            Err(cause @ (KinesisError::Stream { .. } | KinesisError::Denied { .. })) => {
                state.journal.mark(id, Mark::Refused).and(Err(cause.into()))
            }
            // The service may have stored it.
            Err(cause) => Err(cause.into()),
        }
    }

    /// The record of a letter that lacks its payload. Without it, the journal notes that nothing was sent.
    async fn fetch(&self, letter: &DeadLetter, id: Id, place: &str) -> Result<Option<Outgoing>> {
        let named = letter.record();
        let fetched = self.fetcher.fetch(named).await;
        let state = &mut *self.state();
        if !matches!(fetched, Ok(Fetched::Record(_))) {
            state.journal.mark(id, Mark::Refused)?;
        }
        let (stream, shard, number) = (named.stream(), named.shard(), named.extended_sequence_number());
        let cause = match fetched? {
            Fetched::Record(record) => return Ok(Some(record)),
            Fetched::Expired => format!("has expired from {stream}"),
            Fetched::NoStream => format!("is in the stream {stream}, which does not exist in this account and region"),
            Fetched::NewerStream => format!("is older than the stream {stream}, so it was in another one of that name"),
        };
        let problem = format!("{place}: the letter has no payload, and its record {shard}:{number} {cause}");
        state.tally.rejects.add(&problem);
        Ok(None)
    }

    /// Counts the letter. Returns whether its record is to be published.
    fn claim(&self, letter: &DeadLetter, id: Id) -> Result<bool> {
        let state = &mut *self.state();
        let (is_new, was_in_flight) = (state.journal.is_due(id), state.journal.was_in_flight(id));
        state.tally.of(letter).note_letter(is_new);
        if is_new {
            state.journal.mark(id, Mark::Sending)?;
            state.tally.without_payload += u64::from(!letter.has_payload() && self.outlet.is_none());
            state.tally.in_doubt += u64::from(was_in_flight);
            state.left -= 1;
            if state.left == 0 {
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
    delivery.headers().iter().any(|(name, _)| name.starts_with(SIGN))
        || String::from_utf8_lossy(delivery.payload()).contains(SIGN)
}
