//! What a consumer did, as one JSON object a line: `ready` once it has subscribed, `begun`, `done` and `settled` for
//! each record, `error` for each error of the stream, and `closed` at the end.

use std::{
    error::Error,
    fmt,
    io::{self, Write},
    process,
    sync::Arc,
};

use kinesis_stream::{CloseReport, Commit, Delivery, ShardId};
use serde_json::{Value, json};

use crate::chain;

type Pen = Arc<dyn Fn(Value) + Send + Sync>;

/// Notes what happens, for checks. The default one is off.
#[derive(Clone, Default)]
pub struct Journal(Option<Pen>);

/// Notes what happens to one record.
#[derive(Debug)]
pub struct Steps(Journal, Value);

impl Journal {
    /// Hands each line to a function.
    pub fn to(pen: impl Fn(Value) + Send + Sync + 'static) -> Self {
        Self(Some(Arc::new(pen)))
    }

    /// Prints each line with this `owner`, in one write, so that several workers can share a pipe.
    #[must_use]
    pub fn printed(owner: String) -> Self {
        Self::to(move |mut line| {
            line["owner"] = owner.as_str().into();
            if io::stdout().lock().write_all(format!("{line}\n").as_bytes()).is_err() {
                // The reader closed the pipe, as in `worker | head`.
                process::exit(1);
            }
        })
    }

    /// The consumer has subscribed, and has its status page here.
    pub fn ready(&self, page: &str) {
        self.note("ready", json!({ "page": page }));
    }

    /// The notes about a record.
    #[must_use]
    pub fn about(&self, delivery: &Delivery<impl AsRef<[u8]>>) -> Steps {
        let record = self.0.as_ref().map(|_| {
            json!({
                "shard": delivery.shard().as_str(),
                "number": delivery.sequence_number().as_str(),
                "key": delivery.partition_key(),
                "payload": String::from_utf8_lossy(delivery.payload().as_ref()),
                "epoch": delivery.epoch(),
                "attempt": delivery.attempt(),
            })
        });
        Steps(self.clone(), record.unwrap_or_default())
    }

    /// Something went wrong.
    pub fn error(&self, error: &(dyn Error + 'static)) {
        self.note("error", json!({ "error": chain(error) }));
    }

    /// The subscription is closed.
    pub fn closed(&self, report: &CloseReport) {
        let open: Vec<_> = report.open.iter().map(|open| (open.shard.as_str(), open.deliveries)).collect();
        let unsaved: Vec<_> = report.unsaved.iter().map(ShardId::as_str).collect();
        self.note("closed", json!({ "open": open, "unsaved": unsaved }));
    }

    pub(super) fn note(&self, event: &str, mut line: Value) {
        if let Some(pen) = &self.0 {
            line["event"] = event.into();
            pen(line);
        }
    }
}

impl Steps {
    /// The work begins.
    pub fn begun(&self) {
        self.0.note("begun", self.1.clone());
    }

    /// The work has had its effect.
    pub fn done(&self) {
        self.0.note("done", self.1.clone());
    }

    /// The commit has returned.
    pub fn settled(mut self, commit: Commit) {
        self.1["commit"] = format!("{commit:?}").to_lowercase().into();
        self.0.note("settled", self.1);
    }
}

impl fmt::Debug for Journal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Journal").field("is_on", &self.0.is_some()).finish()
    }
}
