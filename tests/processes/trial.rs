//! The fault trial: it breaks something under running workers on purpose, and notes when the log, `/health` and an
//! alert say so.
//!
//! `.ci/run trial` runs it with Prometheus, in eight minutes. All faults begin at the same moment, each under a worker
//! with its own stream and table.

use std::{
    collections::BTreeMap,
    fmt, fs,
    path::{Path, PathBuf},
};

use kinesis_stream_support::{
    AwsError, DynamoDb, Emulator, Faults, Op, Server,
    programs::{Signal, Subprocess},
    unique,
};
use tokio::{
    task::JoinSet,
    time::{Duration, Instant, sleep},
};

use crate::{
    history::Recorder,
    page,
    prometheus::{Prometheus, firing},
    worker,
};

const STREAM: &str = "stream";
const SHARDS: u32 = 2;
/// A record with this text fails, or never ends.
const POISON: &str = "poison";

/// By when every fault has an alert.
const LONGEST: Duration = Duration::from_mins(9);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    TableMissing,
    Denied,
    OneShardThrottled,
    PoisonRecord,
    StuckHandler,
    StreamDeleted,
    TableSlow,
    InstanceKilled,
}

impl Fault {
    const ALL: [Self; 8] = [
        Self::TableMissing,
        Self::Denied,
        Self::OneShardThrottled,
        Self::PoisonRecord,
        Self::StuckHandler,
        Self::StreamDeleted,
        Self::TableSlow,
        Self::InstanceKilled,
    ];

    /// The consumer of this fault, by which its alerts are known.
    fn consumer(self) -> String {
        format!("{self:?}")
    }

    fn options(self) -> &'static [&'static str] {
        match self {
            Self::PoisonRecord => &["--fail-on", POISON, "--dead-letter", "dead"],
            Self::StuckHandler => &["--hang-on", POISON],
            _ => &[],
        }
    }
}

/// A stream, a table, and a worker on them.
struct Site {
    fault: Fault,
    kinesis: Emulator,
    dynamodb: DynamoDb,
    table_faults: Faults,
    _table: Server,
    worker: Subprocess,
    log: PathBuf,
    /// The URL of the worker's pages.
    page: String,
}

/// When something was seen first, and what.
type Sight = Option<(Duration, String)>;

/// What a fault showed.
#[derive(Debug, Default)]
struct Seen {
    log: Sight,
    health: Sight,
    alert: Sight,
}

impl fmt::Display for Seen {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for sight in [&self.log, &self.health, &self.alert] {
            match sight {
                Some((after, what)) => write!(f, " {} s: {what} |", after.as_secs())?,
                None => f.write_str(" - |")?,
            }
        }
        Ok(())
    }
}

impl Site {
    async fn new(fault: Fault, recorder: &Recorder, folder: &Path) -> Self {
        let (kinesis, dynamodb, table_faults) = (Emulator::start(), DynamoDb::start(), Faults::default());
        kinesis.create_stream(STREAM, SHARDS).await;
        let (table, name) = (dynamodb.faulty(&table_faults), fault.consumer());
        let options = [
            ("--stream", STREAM),
            ("--endpoint", &kinesis.endpoint()),
            ("--dynamodb-endpoint", &table.endpoint()),
            ("--consumer", &name),
            ("--owner", &name),
        ];
        let options = options.into_iter().flat_map(|(option, value)| [option, value]);
        let log = folder.join(format!("{name}.log"));
        let worker =
            Subprocess::start(worker::command(false, recorder.stdout(), &log).args(options).args(fault.options()))
                .unwrap();
        let page = recorder.event("ready", &name).await.text("page").to_owned();
        Self { fault, kinesis, dynamodb, table_faults, _table: table, worker, log, page }
    }

    async fn strike(&mut self) {
        let kinesis = self.kinesis.faults();
        match self.fault {
            Fault::TableMissing => {
                self.dynamodb.client().delete_table().table_name("kinesis-stream-leases").send().await.unwrap();
            }
            Fault::Denied => {
                for op in [Op::GetRecords, Op::GetShardIterator, Op::ListShards] {
                    kinesis.on(op).fail(AwsError::ACCESS_DENIED);
                }
            }
            Fault::OneShardThrottled => {
                let shard = self.kinesis.shards(STREAM).await.swap_remove(0).id;
                kinesis.on(Op::GetRecords).shard(shard).fail(AwsError::THROTTLED);
            }
            Fault::PoisonRecord | Fault::StuckHandler => drop(self.kinesis.put(STREAM, POISON, POISON).await),
            Fault::StreamDeleted => self.kinesis.delete_stream(STREAM).await,
            Fault::TableSlow => {
                for op in [Op::Scan, Op::UpdateItem] {
                    self.table_faults.on(op).delay(Duration::from_millis(1_500));
                }
            }
            Fault::InstanceKilled => self.worker.signal(Signal::Kill).unwrap(),
        }
    }

    /// The first warning or error in the log.
    fn logged(&self) -> Option<String> {
        let log = fs::read_to_string(&self.log).unwrap();
        let line = log.lines().find(|line| [" WARN ", " ERROR ", "given up"].iter().any(|word| line.contains(word)))?;
        Some(line.split_once("kinesis_stream").map_or(line, |(_, rest)| rest).to_owned())
    }

    /// What `/health` says, unless all is well.
    async fn health(&self) -> Option<String> {
        match page::get(&format!("{}health", self.page)).await {
            Some((200, _)) => None,
            Some((_, text)) => Some(text),
            None => Some("no answer".to_owned()),
        }
    }

    /// Waits until an alert fires.
    async fn watch(mut self, prometheus: String) -> (Fault, Seen) {
        let struck = Instant::now();
        self.strike().await;
        // So that there is traffic, and a rate.
        let traffic = async {
            loop {
                sleep(Duration::from_millis(200)).await;
                // A deleted stream refuses it, and a panic in a helper would end the trial.
                if self.fault != Fault::StreamDeleted {
                    self.kinesis.put(STREAM, &unique("key"), "record").await;
                }
            }
        };
        let watching = async {
            let mut seen = Seen::default();
            while seen.alert.is_none() && struck.elapsed() < LONGEST {
                let now = |what| (struck.elapsed(), what);
                seen.log = seen.log.or_else(|| self.logged().map(now));
                if seen.health.is_none() {
                    seen.health = self.health().await.map(now);
                }
                seen.alert = firing(&prometheus, &self.fault.consumer()).await.map(now);
                sleep(Duration::from_millis(500)).await;
            }
            seen
        };
        tokio::select! {
            seen = watching => (self.fault, seen),
            () = traffic => unreachable!("it has no end"),
        }
    }
}

// L8, X2
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes eight minutes, and needs Prometheus"]
async fn trial_every_fault_gets_an_alert() {
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join(unique("trial"));
    fs::create_dir_all(&folder).unwrap();
    let (recorder, mut sites) = (Recorder::start(), Vec::new());
    for fault in Fault::ALL {
        sites.push(Site::new(fault, &recorder, &folder).await);
    }
    let pages = sites.iter().map(|site| (site.page.as_str(), site.fault.consumer())).collect();
    let prometheus = Prometheus::start(&folder, pages).await;
    // Alerts on increases need some values from before.
    sleep(Duration::from_secs(20)).await;
    let mut watching: JoinSet<_> = sites.into_iter().map(|site| site.watch(prometheus.url.clone())).collect();
    let mut seen = BTreeMap::new();
    while let Some(done) = watching.join_next().await {
        let (fault, what) = done.unwrap();
        println!("| {fault:?} |{what}");
        seen.insert(fault, what);
    }
    println!("the logs are in {}", folder.display());
    assert!(seen.values().all(|seen| seen.alert.is_some()), "{seen:#?}");
}
