//! Stops a consumer that appends records to a file again and again, and checks what is redelivered.

use std::{
    collections::HashMap,
    ffi::OsString,
    fs,
    io::{self, IsTerminal},
    num::NonZeroUsize,
    path::Path,
    time::Duration,
};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use serde_json::Value;
use tokio::{
    select,
    sync::watch,
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;

use super::{Breach, Failure, Journal, Ledger, Signal, kill_until_done};

/// If nothing is settled for this long, the consumer is stuck.
const PATIENCE: Duration = Duration::from_secs(30);

/// The state of a record that is in the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Written {
    /// Not settled yet, or settled while an earlier record of its shard was still open.
    Open,
    /// Covered by a stored checkpoint. It must not be redelivered.
    Stored,
    /// Open when its consumer was stopped, or its lease superseded. It may be redelivered.
    Returned,
}

#[derive(Debug, Default)]
struct Books {
    /// By their lines.
    records: HashMap<String, Written>,
    /// How many lines the file should have.
    lines: usize,
    /// How many records the current consumer has settled.
    settled: usize,
    returned: usize,
    /// Redelivered records that had not been returned.
    unexpected: usize,
}

impl Books {
    fn enter(&mut self, entry: &Value) {
        let line = entry["payload"].as_str().unwrap_or_default().trim_end();
        let state = match (entry["event"].as_str(), entry["commit"].as_str()) {
            (Some("done"), _) => return self.written(line),
            (Some("settled"), Some("stored")) => Written::Stored,
            (Some("settled"), Some("deferred")) => Written::Open,
            (Some("settled"), _) => Written::Returned,
            _ => return,
        };
        self.records.insert(line.to_owned(), state);
        self.returned += usize::from(state == Written::Returned);
        self.settled += 1;
    }

    fn written(&mut self, line: &str) {
        let before = self.records.insert(line.to_owned(), Written::Open);
        self.unexpected += usize::from(before.is_some_and(|before| before != Written::Returned));
        self.lines += 1;
    }

    fn stopped(&mut self) {
        for state in self.records.values_mut().filter(|state| **state == Written::Open) {
            *state = Written::Returned;
            self.returned += 1;
        }
        self.settled = 0;
    }

    /// Never once a promise was broken, because endless redeliveries would stop the consumer without end.
    fn is_due(&self, after: NonZeroUsize) -> bool {
        self.settled >= after.get() && self.unexpected == 0
    }

    fn check(&self, lines: usize) -> Result<(), Failure> {
        match self.unexpected {
            0 if self.lines == lines => Ok(()),
            0 => Err(format!("{} lines were reported, but the file has {lines}", self.lines).into()),
            unexpected => Err(format!("{unexpected} redelivered records had not been in flight").into()),
        }
    }
}

/// Follows the [`Journal`] of a consumer that writes each payload as a line, notes it as `done`, and commits it.
#[derive(Debug)]
pub struct Redeliveries<'a> {
    file: &'a Path,
    /// Its ids are the payloads.
    expected: Ledger,
    /// Cancelled when the consumer is to shut down gracefully.
    stop: &'a CancellationToken,
    books: watch::Sender<Books>,
}

impl<'a> Redeliveries<'a> {
    /// For a consumer that writes these payloads to this empty file, and shuts down at `stop`.
    #[must_use]
    pub fn new(file: &'a Path, expected: Ledger, stop: &'a CancellationToken) -> Self {
        Self { file, expected, stop, books: watch::Sender::default() }
    }

    /// Calls `consume` until a call returns, and drops each one that has settled `after` records. Then checks the file.
    pub async fn with_restarts(
        &self,
        after: Option<NonZeroUsize>,
        mut consume: impl AsyncFnMut(&Journal) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let (books, mut changes) = (self.books.clone(), self.books.subscribe());
        let journal = Journal::to(move |entry| books.send_modify(|books| books.enter(&entry)));
        let is_due = |books: &Books| after.is_some_and(|after| books.is_due(after)) && !self.stop.is_cancelled();
        let restarting = async {
            let mut restarts = 0;
            loop {
                select! {
                    biased;
                    ended = consume(&journal) => return ended.map(|()| restarts),
                    () = async { drop(changes.wait_for(is_due).await) } => restarts += 1,
                }
                self.books.send_modify(Books::stopped);
            }
        };
        self.judge("restarts", restarting).await
    }

    /// The same with processes of this program that print their journal, and are killed.
    pub async fn with_kills(&self, after: NonZeroUsize, arguments: &[OsString]) -> Result<(), Failure> {
        let killing = kill_until_done(arguments, async |consumer, _| {
            let (mut is_killed, mut is_closed) = (false, false);
            loop {
                select! {
                    line = consumer.line() => {
                        let Some(line) = line? else { break };
                        let entry = serde_json::from_str(&line)?;
                        self.books.send_modify(|books| books.enter(&entry));
                    }
                    () = self.stop.cancelled(), if !is_closed => {
                        is_closed = true;
                        consumer.signal(if cfg!(unix) { Signal::Close } else { Signal::Kill })?;
                    }
                }
                if !is_killed && !is_closed && self.books.borrow().is_due(after) {
                    is_killed = true;
                    consumer.signal(Signal::Kill)?;
                }
            }
            if is_killed {
                // It could not report its last writes. The file has them.
                let unreported = self.lines()?.into_iter().skip(self.books.borrow().lines);
                self.books.send_modify(|books| unreported.for_each(|line| books.written(&line)));
                self.books.send_modify(Books::stopped);
            }
            Ok(())
        });
        self.judge("kills", killing).await
    }

    /// The whole lines of the file.
    fn lines(&self) -> io::Result<Vec<String>> {
        let bytes = fs::read(self.file)?;
        let text = String::from_utf8_lossy(&bytes);
        Ok(text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n')).map(str::to_owned).collect())
    }

    /// Runs a job that returns its number of stops, prints the result, and fails if a promise was broken.
    async fn judge(&self, stops: &str, job: impl Future<Output = Result<u32, Failure>>) -> Result<(), Failure> {
        let begun = Instant::now();
        let ended = select! {
            ended = job => ended,
            () = self.show_until_stuck() => Err(format!("nothing was settled for {PATIENCE:?}").into()),
        };
        let (lines, books) = (self.lines()?, self.books.borrow());
        let audit = self.expected.audit(&lines);
        println!("\n{audit}\n{} written in {:.1?} to {}", lines.len(), begun.elapsed(), self.file.display());
        let (count, returned, repeats) = (ended?, books.returned, audit.count(Breach::Repeated));
        println!(
            "{count} {stops}, with {returned} records written but not settled; {repeats} of them were redelivered"
        );
        books.check(lines.len())?;
        if self.stop.is_cancelled() {
            audit.check(&[Breach::Repeated, Breach::Lost])?;
            return Err("interrupted, and shut down gracefully".into());
        }
        audit.check(&[Breach::Repeated])?;
        println!("every event arrived, in the order of its key");
        Ok(())
    }

    /// Shows the progress: a bar if stdout is a terminal, otherwise a line a second.
    async fn show_until_stuck(&self) {
        let all = self.expected.ids().len() as u64;
        let style = ProgressStyle::with_template("{bar:20} {msg}").unwrap_or_else(|_| ProgressStyle::default_bar());
        let bar = ProgressBar::with_draw_target(Some(all), ProgressDrawTarget::stdout()).with_style(style);
        let (begun, mut changes) = (Instant::now(), self.books.subscribe());
        let mut last_news = begun;
        while last_news.elapsed() < PATIENCE {
            sleep(Duration::from_millis(if io::stdout().is_terminal() { 100 } else { 1_000 })).await;
            let books = changes.borrow_and_update();
            if books.has_changed() {
                last_news = Instant::now();
            }
            let written = books.records.len() as u64;
            let rate = u128::from(written) * 1_000 / begun.elapsed().as_millis().max(1);
            let text = format!("{rate} records/s; {written} of {all} written");
            if bar.is_hidden() {
                println!("{text}");
            }
            bar.set_position(written);
            bar.set_message(text);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Whether the consumer may write its record for the second time after these steps.
    fn may_repeat(steps: &str) -> bool {
        let mut books = Books::default();
        for step in format!("done {steps} done").split_whitespace() {
            match step {
                "done" => books.enter(&json!({ "event": "done", "payload": "quake\n" })),
                "stopped" => books.stopped(),
                commit => books.enter(&json!({ "event": "settled", "commit": commit, "payload": "quake\n" })),
            }
        }
        assert!(books.check(3).is_err(), "a line that nobody reported");
        books.check(2).is_ok()
    }

    #[test]
    fn only_a_record_that_was_open_at_a_stop_or_superseded_may_be_redelivered() {
        for steps in ["stopped", "deferred stopped", "superseded"] {
            assert!(may_repeat(steps), "{steps}");
        }
        for steps in ["", "deferred", "stored", "stored stopped"] {
            assert!(!may_repeat(steps), "{steps}");
        }
    }
}
