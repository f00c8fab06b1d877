//! The example `pager` or one like it, with its streams and its lease table.

use kinesis_stream_testing::{DynamoDb, Emulator};
use tokio::process::{Child, Command};

use crate::process::Folder;

pub(crate) struct Pager {
    example: &'static str,
    pub(crate) kinesis: Emulator,
    leases: DynamoDb,
    pub(crate) folder: Folder,
}

impl Pager {
    pub(crate) async fn new(example: &'static str) -> Self {
        Self::with_shards(example, 1).await
    }

    pub(crate) async fn with_shards(example: &'static str, shards: u32) -> Self {
        let (kinesis, leases) = (Emulator::start(), DynamoDb::start());
        kinesis.create_stream("quakes", shards).await;
        kinesis.create_stream("quakes-dead", 1).await;
        leases.create_table("leases", "leaseKey").await;
        Self { example, kinesis, leases, folder: Folder::new() }
    }

    pub(crate) fn command(&self) -> Command {
        let mut command = self.folder.command(self.example, &self.kinesis);
        command.env("AWS_ENDPOINT_URL_DYNAMODB", self.leases.endpoint());
        command
    }

    /// Returns once it reads.
    pub(crate) async fn start(&self) -> Child {
        let example = self.command().spawn().unwrap();
        self.folder.line(&self.log(), "opened the shard").await;
        example
    }

    /// The file with the log of the last run.
    pub(crate) fn log(&self) -> String {
        format!("{}.err", self.example)
    }

    /// The places that the last run has printed.
    pub(crate) fn places(&self) -> Vec<i64> {
        let pages = self.folder.lines(&format!("{}.out", self.example));
        pages.iter().filter_map(|line| line.strip_prefix("a quake near ")?.parse().ok()).collect()
    }
}
