//! One pipe for everything: the output of the workers, the writes to the table, and the actions of the test. Every
//! writer continues only once its line is in the pipe, so a cause always precedes its effect: the history is in order,
//! even between processes.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    io::{self, BufRead, BufReader, PipeReader, PipeWriter, Write},
    process::Stdio,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    thread,
    time::Duration,
};

use kinesis_stream_support::Written;
use serde_json::{Value, json};
use tokio::{
    sync::watch,
    task::AbortHandle,
    time::{Instant, sleep, timeout_at},
};

use crate::{PATIENCE, row::Row};

/// How often to check that this process gets CPU time, and how late that check may be.
const BEAT: Duration = Duration::from_millis(20);
const STALL: Duration = Duration::from_millis(150);

/// A line, and when it was read.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) at: Instant,
    pub(crate) line: Value,
}

impl Entry {
    pub(crate) fn event(&self) -> &str {
        self.text("event")
    }

    /// A text field, or an empty text.
    pub(crate) fn text(&self, field: &str) -> &str {
        self.line[field].as_str().unwrap_or_default()
    }

    pub(crate) fn epoch(&self) -> u64 {
        self.line["epoch"].as_u64().unwrap()
    }

    pub(crate) fn is(&self, event: &str, owner: &str) -> bool {
        self.event() == event && self.text("owner") == owner
    }

    /// Whether this shows a stall of the machine: this process slept too long, or a call on the table timed out.
    pub(crate) fn is_stall(&self) -> bool {
        let is_timeout = ["no answer within", "not read within"].iter().any(|text| self.text("error").contains(text));
        self.event() == "stall" || self.event() == "error" && is_timeout
    }

    /// The written row, if this is an applied write.
    pub(crate) fn row(&self) -> Option<Row> {
        if self.event() == "wrote" { Row::of(&self.line["row"]) } else { None }
    }
}

/// All entries so far, and the rows that result from them.
#[derive(Debug, Default)]
pub(crate) struct History {
    pub(crate) entries: Vec<Entry>,
    /// The current rows of the table, by shard.
    pub(crate) rows: BTreeMap<String, Row>,
    /// When the machine has last [stalled](Entry::is_stall).
    pub(crate) stalled_at: Option<Instant>,
}

impl History {
    /// How many leases of each shard a worker has held, which it shows by a further write after its take.
    ///
    /// The epoch of a row can be higher. On a busy machine, the table may apply a take after the worker's call has
    /// timed out. The worker never learns of that lease, and takes the shard again.
    pub(crate) fn leases_held(&self) -> BTreeMap<String, usize> {
        let mut takers = BTreeMap::new();
        let mut held = BTreeSet::new();
        for entry in &self.entries {
            let Some(row) = entry.row() else { continue };
            let lease = (entry.text("shard"), row.epoch);
            let writer = entry.text("owner");
            if takers.get(&lease) == Some(&writer) {
                held.insert(lease);
            }
            takers.entry(lease).or_insert(writer);
        }
        let mut counts = BTreeMap::new();
        for (shard, _) in held {
            *counts.entry(shard.to_owned()).or_default() += 1;
        }
        counts
    }

    /// The last message of a worker before it ended.
    pub(crate) fn last_message(&self, owner: &str) -> Option<&Entry> {
        let words = ["closed", "error"];
        self.entries.iter().rev().find(|entry| words.contains(&entry.event()) && entry.text("owner") == owner)
    }
}

/// One line per entry, with the seconds since the first entry.
impl fmt::Display for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for entry in &self.entries {
            let since = entry.at - self.entries[0].at;
            writeln!(f, "{:8.3} {}", since.as_secs_f64(), entry.line)?;
        }
        Ok(())
    }
}

/// Writes to the pipe, and collects the history from it.
#[derive(Debug)]
pub(crate) struct Recorder {
    writer: PipeWriter,
    history: Arc<Mutex<History>>,
    grown: watch::Receiver<()>,
}

impl Recorder {
    pub(crate) fn start() -> Self {
        let (reader, writer) = io::pipe().unwrap();
        let (news, grown) = watch::channel(());
        let history = Arc::default();
        let kept = Arc::clone(&history);
        thread::spawn(move || keep(reader, &kept, &news));
        Self { writer, history, grown }
    }

    /// A writing end of the pipe for a process.
    pub(crate) fn stdout(&self) -> Stdio {
        self.writer.try_clone().unwrap().into()
    }

    /// A function that records lines.
    pub(crate) fn pen(&self) -> impl Fn(&Value) + Send + Sync + use<> {
        let writer = self.writer.try_clone().unwrap();
        move |line| enter(&writer, line)
    }

    /// A function that records writes to a DynamoDB table.
    pub(crate) fn scribe(&self) -> impl Fn(Written) + Send + Sync + use<> {
        let pen = self.pen();
        move |written| pen(&line(&written))
    }

    /// Records every stall of the machine, that is, when this process got no CPU time. Then a worker that should take a
    /// shard over probably got none either.
    pub(crate) fn pulse(&self) -> AbortHandle {
        let writer = self.writer.try_clone().unwrap();
        let pulse = async move {
            loop {
                let before = Instant::now();
                sleep(BEAT).await;
                if before.elapsed() > BEAT + STALL {
                    enter(&writer, &json!({ "event": "stall" }));
                }
            }
        };
        tokio::spawn(pulse).abort_handle()
    }

    /// A function that says whether the machine has stalled within this `time`.
    pub(crate) fn stall_watch(&self, time: Duration) -> impl Fn() -> bool + Send + use<> {
        let history = Arc::clone(&self.history);
        move || history.lock().unwrap().stalled_at.is_some_and(|at| at.elapsed() < time)
    }

    pub(crate) fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until `look` finds something in the history.
    pub(crate) async fn find<T>(&self, what: &str, look: impl Fn(&History) -> Option<T>) -> T {
        self.find_within(PATIENCE, look).await.unwrap_or_else(|| panic!("{what}: not within {PATIENCE:?}"))
    }

    /// As [`find`](Self::find), but returns `None` after `time`.
    pub(crate) async fn find_within<T>(&self, time: Duration, look: impl Fn(&History) -> Option<T>) -> Option<T> {
        let (end, mut grown) = (Instant::now() + time, self.grown.clone());
        loop {
            grown.mark_unchanged();
            if let Some(found) = look(&self.history()) {
                return Some(found);
            }
            timeout_at(end, grown.changed()).await.ok()?.unwrap();
        }
    }

    /// Waits for the first event of this kind from this worker.
    pub(crate) async fn event(&self, event: &str, owner: &str) -> Entry {
        let first = |history: &History| history.entries.iter().find(|entry| entry.is(event, owner)).cloned();
        self.find(&format!("{event} of {owner}"), first).await
    }
}

/// One write to the pipe. Linux keeps writes of up to 4 KiB atomic, and macOS writes of up to 512 bytes.
fn enter(mut writer: &PipeWriter, line: &Value) {
    writer.write_all(format!("{line}\n").as_bytes()).unwrap();
}

/// The attributes of a DynamoDB item that the tests read. With all attributes, a line can exceed 512 bytes.
fn checked_attributes(item: &Value) -> Value {
    let names = ["checkpoint", "epoch", "leaseCounter", "leaseOwner", "openAtSequenceNumber", "wantedBy", "weight"];
    names.into_iter().filter_map(|name| Some((name, item.get(name)?.clone()))).collect()
}

/// A write as a line. `owner` is the process that wrote, whatever owner id it uses.
fn line(written: &Written) -> Value {
    let values = &written.request["ExpressionAttributeValues"];
    let key = written.request["Key"]["leaseKey"]["S"].as_str().unwrap_or_default();
    let shard = key.rsplit('/').next().unwrap_or_default();
    let mut line = json!({
        "event": if written.outcome.is_ok() { "wrote" } else { "refused" },
        "owner": written.path,
        "shard": shard,
        "saves": values.get(":checkpoint").is_some() && values.get(":takeId").is_none(),
        "if_epoch": values[":if_epoch"]["N"].as_str().and_then(|epoch| epoch.parse::<u64>().ok()),
    });
    match &written.outcome {
        Ok(item) => line["row"] = checked_attributes(item),
        Err(refusal) => line["why"] = refusal["__type"].clone(),
    }
    line
}

/// Collects the history until every writing end of the pipe is closed.
fn keep(reader: PipeReader, history: &Mutex<History>, news: &watch::Sender<()>) {
    for line in BufReader::new(reader).lines() {
        let at = Instant::now();
        let line: Value = serde_json::from_str(&line.unwrap()).expect("every line is JSON");
        let entry = Entry { at, line };
        let mut history = history.lock().unwrap();
        if let Some(row) = entry.row() {
            history.rows.insert(entry.text("shard").to_owned(), row);
        }
        if entry.is_stall() {
            history.stalled_at = Some(at);
        }
        history.entries.push(entry);
        drop(history);
        news.send_replace(());
    }
}
