//! One run: emulators, records, and workers that are disturbed.

use std::{env, num::NonZeroUsize, time::Duration};

use kinesis_stream_support::{DynamoDb, Emulator};
use tokio::{process::Command, time::sleep};

use crate::{Failure, logs, place::Place, reader::Reader, worker::STREAM};

/// The number of records in a backlog.
const BACKLOG: u64 = 1_000;

pub(crate) struct Trial {
    kinesis: Emulator,
    _dynamodb: DynamoDb,
    reader: Reader,
    /// The command line of a worker.
    arguments: Vec<String>,
}

impl Trial {
    pub(crate) async fn new(place: &Place) -> Result<Self, Failure> {
        let (reader, kinesis, dynamodb) = (Reader::new(place)?, Emulator::start(), DynamoDb::start());
        kinesis.create_stream(STREAM, 3).await;
        let mut arguments =
            vec!["worker".into(), kinesis.endpoint(), dynamodb.endpoint(), place.store.clone(), place.prefix.clone()];
        arguments.extend(place.parquet.then(|| "--parquet".into()));
        Ok(Self { kinesis, _dynamodb: dynamodb, reader, arguments })
    }

    /// Archives a backlog with one worker at a time. Returns the ids that belong in the archive.
    pub(crate) async fn backlog(mut self, kill_after: Option<NonZeroUsize>) -> Result<Vec<u64>, Failure> {
        self.kinesis.put_all(STREAM, (0..BACKLOG).map(logs::record)).await;
        let mut kills = 0;
        while self.work(kill_after.map_or(usize::MAX, NonZeroUsize::get)).await? {
            kills += 1;
        }
        println!("{BACKLOG} records published, {kills} kills");
        Ok(logs::expected(BACKLOG))
    }

    /// Runs a worker until it ends or has archived `kill_after` events. Returns whether it was killed.
    async fn work(&mut self, kill_after: usize) -> Result<bool, Failure> {
        let before = self.reader.count().await?;
        let mut command = Command::new(env::current_exe()?);
        // Under the same name, it gets the leases of the killed worker at once.
        command.args(&self.arguments).args(["--owner", "archiver", "--stop-at-tip"]);
        let mut worker = command.kill_on_drop(true).spawn()?;
        while self.reader.count().await? - before < kill_after {
            match worker.try_wait()? {
                Some(status) if status.success() => return Ok(false),
                Some(status) => return Err(format!("the worker ended with {status}").into()),
                None => sleep(Duration::from_millis(20)).await,
            }
        }
        worker.kill().await?;
        Ok(true)
    }

    /// Publishes while three workers are killed and paused and the stream is resharded. Returns the ids that belong in
    /// the archive.
    #[cfg(unix)]
    pub(crate) async fn storm(mut self, seed: u64) -> Result<Vec<u64>, Failure> {
        use kinesis_stream_support::Rng;

        use crate::{chaos, fleet::Fleet};

        let mut fleet = Fleet::start(self.arguments, 3)?;
        let publish = async |number| {
            let (key, payload) = logs::record(number);
            self.kinesis.put(STREAM, &key, payload).await;
            sleep(Duration::from_millis(50)).await;
        };
        let outcome = chaos::run(&self.kinesis, &mut fleet, Rng(seed), 12, publish).await?;
        println!("seed {seed}: {outcome}");
        let expected = logs::expected(outcome.published);
        for _ in 0..120 {
            if self.reader.count().await? >= expected.len() {
                break;
            }
            fleet.wait(Duration::from_secs(1)).await?;
        }
        // A duplicate would appear now, as paused workers continue and leases expire.
        fleet.wait(Duration::from_secs(4)).await?;
        Ok(expected)
    }
}
