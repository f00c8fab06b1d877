//! A stream, a table, and the workers on them.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::ExitStatus,
    sync::Arc,
    thread,
};

use kinesis_stream_support::{
    DynamoDb, Harness, Server,
    programs::{Crew, Failure, Journal, Scene, Signal},
    unique,
};
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    task::AbortHandle,
    time::{Duration, timeout},
};

use crate::{
    PATIENCE,
    history::{Entry, History, Recorder},
    postgres::Watched,
    row::{Place, Row},
    source::{STREAM, Source},
    worker,
};

/// Short enough for a test, and long enough for a busy machine.
pub(crate) const TTL: Duration = Duration::from_secs(2);
pub(crate) const RENEW: Duration = Duration::from_millis(500);
const DRAIN: Duration = Duration::from_millis(1_500);

/// Which workers a fleet has, and where their leases are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    DynamoDb,
    Postgres,
    /// On DynamoDB, with `parallel()` on the decoder and on `handle`.
    Parallel,
    /// On DynamoDB. Every second worker is of the last release, and the others may balance by throughput.
    Mixed {
        by_throughput: bool,
    },
}

impl Kind {
    pub(crate) fn is_mixed(self) -> bool {
        matches!(self, Self::Mixed { .. })
    }
}

/// A lease table whose writes go into the history.
#[derive(Debug)]
enum Table {
    DynamoDb { watched: Server, _server: DynamoDb },
    Postgres(Watched),
}

impl Table {
    async fn start(kind: Kind, recorder: &Recorder) -> Self {
        if kind == Kind::Postgres {
            return Self::Postgres(Watched::start(recorder.pen()).await);
        }
        let server = DynamoDb::start();
        Self::DynamoDb { watched: server.watched(recorder.scribe()), _server: server }
    }

    /// The options of a worker. They identify it to the table.
    fn options(&self, writer: &str) -> Vec<(&'static str, String)> {
        match self {
            Self::DynamoDb { watched, .. } => vec![("--dynamodb-endpoint", format!("{}/{writer}", watched.endpoint()))],
            Self::Postgres(watched) => vec![("--postgres", watched.url(writer)), ("--table", watched.table.clone())],
        }
    }
}

/// See the module.
#[derive(Debug)]
pub(crate) struct Fleet {
    pub(crate) kind: Kind,
    pub(crate) source: Arc<Source>,
    pub(crate) recorder: Recorder,
    pub(crate) crew: Crew,
    /// The workers that are of the last release.
    pub(crate) old: Vec<String>,
    pub(crate) work: Duration,
    table: Table,
    folder: PathBuf,
    started: usize,
    pulse: AbortHandle,
    _turn: SemaphorePermit<'static>,
}

/// At most two fleets at a time; more would overload the machine and distort the timing.
static TURNS: Semaphore = Semaphore::const_new(2);

impl Fleet {
    pub(crate) async fn new(name: &str, shards: u32) -> Self {
        Self::of(Kind::DynamoDb, name, shards).await
    }

    pub(crate) async fn of(kind: Kind, name: &str, shards: u32) -> Self {
        worker::program();
        let turn = TURNS.acquire().await.unwrap();
        let recorder = Recorder::start();
        let pen = recorder.pen();
        let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join(unique(name));
        fs::create_dir_all(&folder).unwrap();
        Self {
            kind,
            table: Table::start(kind, &recorder).await,
            source: Arc::new(Source::new(shards).await),
            crew: Crew::noted_in(Journal::to(move |line| pen(&line))),
            old: Vec::new(),
            work: Duration::from_millis(20),
            started: 0,
            pulse: recorder.pulse(),
            recorder,
            folder,
            _turn: turn,
        }
    }

    /// Starts a worker with the owner id `owner`.
    pub(crate) fn join_as(&mut self, name: &str, owner: &str) {
        self.started += 1;
        let seconds = |time: Duration| time.as_secs_f64().to_string();
        let arguments = [
            ("--stream", STREAM.to_owned()),
            ("--endpoint", self.source.kinesis.endpoint()),
            ("--owner", owner.to_owned()),
            ("--work", seconds(self.work)),
            ("--ttl", seconds(TTL)),
            ("--renew", seconds(RENEW)),
            ("--drain", seconds(DRAIN)),
            ("--poll", "0.1".to_owned()),
            ("--list", "1".to_owned()),
        ];
        let is_old = self.kind.is_mixed() && self.started % 2 == 1;
        let mut command = worker::command(is_old, self.recorder.stdout(), &self.folder.join(format!("{name}.log")));
        for (option, value) in arguments.into_iter().chain(self.table.options(name)) {
            command.args([option, &value]);
        }
        if is_old {
            self.old.push(name.to_owned());
        } else if self.kind == (Kind::Mixed { by_throughput: true }) {
            command.arg("--balance-by-throughput");
        } else if self.kind == Kind::Parallel {
            command.arg("--parallel").env("TOKIO_WORKER_THREADS", "4");
        }
        self.crew.start(name, &mut command).unwrap();
    }

    /// Starts a worker with a new name, and waits until it reads.
    pub(crate) async fn joined(&mut self) -> String {
        let name = self.crew.next_name();
        self.join_as(&name, &name);
        self.recorder.event("ready", &name).await;
        name
    }

    pub(crate) fn signal(&mut self, name: &str, signal: Signal) {
        self.crew.signal(name, signal).unwrap();
    }

    /// Waits for the end of a worker.
    pub(crate) async fn end(&mut self, name: &str) -> ExitStatus {
        let ended = timeout(PATIENCE, self.crew.process(name).unwrap().end()).await;
        ended.unwrap_or_else(|_| panic!("{name} has not ended in {PATIENCE:?}")).unwrap()
    }

    /// How many unfinished shards each of these workers holds.
    pub(crate) fn shares(&self, owners: &[String]) -> Vec<usize> {
        let history = self.recorder.history();
        let held =
            |owner| history.rows.values().filter(|row| !row.is_ended() && row.owner.as_ref() == Some(owner)).count();
        owners.iter().map(held).collect()
    }

    /// How many unfinished shards none of these workers holds.
    pub(crate) fn unowned(&self, owners: &[String]) -> usize {
        let history = self.recorder.history();
        let is_owned = |row: &&Row| row.owner.as_ref().is_some_and(|owner| owners.contains(owner));
        history.rows.values().filter(|row| !row.is_ended() && !is_owned(row)).count()
    }

    /// Waits until the table covers every record, and holds the end of every closed shard.
    pub(crate) async fn settled(&self) {
        let ends = self.source.ends().await;
        let covers = |history: &History| {
            let lacks =
                |(shard, end): &(&String, &Place)| history.rows.get(*shard).is_none_or(|row| row.place != **end);
            let open: Vec<_> = ends.iter().filter(lacks).collect();
            open.is_empty().then_some(())
        };
        if self.recorder.find_within(PATIENCE, covers).await.is_none() {
            let rows = self.recorder.history().rows.clone();
            panic!("not settled in {PATIENCE:?}: the ends are {ends:#?}, the rows {rows:#?}");
        }
    }

    pub(crate) fn entries(&self) -> Vec<Entry> {
        self.recorder.history().entries.clone()
    }
}

impl Scene for Fleet {
    fn crew(&mut self) -> &mut Crew {
        &mut self.crew
    }

    fn stream(&self) -> (&Harness, &str) {
        (&self.source.kinesis, STREAM)
    }

    async fn reinforce(&mut self) -> Result<String, Failure> {
        Ok(self.joined().await)
    }
}

impl Drop for Fleet {
    fn drop(&mut self) {
        self.pulse.abort();
        self.crew = Crew::default();
        // Keep the files of a seed that was set explicitly.
        if thread::panicking() || env::var_os("KINESIS_STREAM_SEEDS").is_some_and(|seeds| seeds != "all") {
            drop(fs::write(self.folder.join("history"), self.recorder.history().to_string()));
            eprintln!("the history and the logs of the workers are in {}", self.folder.display());
        } else {
            drop(fs::remove_dir_all(&self.folder));
        }
    }
}
