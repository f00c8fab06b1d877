//! Each kind of sink that stores positions, and processes that write to one.

use std::future::ready;

use kinesis_stream_seeds::scaled;
use tokio::time::sleep;

use super::steps::{Bucket, Items, Tally, Transactions, files, into_table, items, tally, to_end};
use crate::{
    KinesisError, KinesisStream, MemoryLeaseStore, Subscription,
    simulation::{
        model::harness::{Harness, seconds},
        positions::exactly_once::sink::Sink,
    },
};

/// A sink, as each process finds it.
pub(super) enum Target {
    Table(Sink),
    Archive(Bucket),
    /// A `resume_from` that keeps the protocol.
    User(Sink),
    /// A `resume_from` that answers with its position alone.
    UserWithoutEpochs(Sink),
}

impl Target {
    pub(super) const KINDS: [usize; 4] = [0, 1, 2, 3];

    pub(super) fn of_kind(kind: usize) -> Self {
        Self::all().into_iter().nth(kind).unwrap()
    }

    pub(super) fn all() -> [Self; 4] {
        let ([table, archive], [user, without_epochs]) = (Self::of_the_library(), Self::of_users());
        [table, archive, user, without_epochs]
    }

    pub(super) fn of_the_library() -> [Self; 2] {
        [Self::Table(Sink::default()), Self::Archive(Bucket::default())]
    }

    pub(super) fn of_users() -> [Self; 2] {
        [Self::User(Sink::default()), Self::UserWithoutEpochs(Sink::default())]
    }

    pub(super) fn backup(&self) -> Self {
        match self {
            Self::Table(sink) => Self::Table(sink.backup()),
            Self::Archive(bucket) => Self::Archive(bucket.backup()),
            Self::User(sink) => Self::User(sink.backup()),
            Self::UserWithoutEpochs(sink) => Self::UserWithoutEpochs(sink.backup()),
        }
    }

    pub(super) async fn tally(&self, expected: &[Vec<String>]) -> Tally {
        let rows = match self {
            Self::Archive(bucket) => bucket.rows().await,
            Self::Table(sink) | Self::User(sink) | Self::UserWithoutEpochs(sink) => sink.rows(),
        };
        tally(&rows, &expected.concat())
    }

    /// Runs one process until its pipeline ends.
    pub(super) async fn run(
        &self,
        harness: &Harness,
        stream: KinesisStream,
        steps: impl FnOnce(Subscription) -> Items,
    ) -> Result<(), KinesisError> {
        let subscribe = async |stream| steps(harness.instance(&harness.millis().to_string()).subscribe(stream).await);
        let written = match self {
            Self::Table(sink) => {
                let table = Transactions::on(sink);
                table.write(subscribe(table.resumes(stream)).await, |_| Ok(())).await
            }
            Self::Archive(bucket) => {
                let archive = bucket.archive();
                archive.write(subscribe(archive.resume(stream)).await, files(1)).await
            }
            Self::User(sink) => into_table(subscribe(sink.resumes(stream)).await, 100, sink).await,
            Self::UserWithoutEpochs(sink) => {
                let claims = sink.clone();
                let claim =
                    move |shard, epoch| ready(Ok::<_, KinesisError>(claims.claim(&shard, epoch).into_position()));
                into_table(subscribe(stream.resume_from(claim)).await, 100, sink).await
            }
        };
        sleep(seconds(5)).await;
        written
    }

    /// Runs a process for long enough to take over an expired lease. `arrive` runs once it has subscribed.
    pub(super) async fn serve(
        &self,
        harness: &Harness,
        stream: KinesisStream,
        arrive: impl FnOnce(),
        steps: impl FnOnce(Items) -> Items,
    ) -> Result<(), KinesisError> {
        let begin = |subscription: Subscription| {
            arrive();
            steps(items(subscription.close_on(sleep(seconds(scaled(16, 30))))))
        };
        to_end(self.run(harness, stream, begin)).await
    }
}

pub(super) fn plain(items: Items) -> Items {
    items
}

/// The stream with a new lease store in memory, as a process without one has it.
pub(super) fn forgetting(harness: &Harness) -> Harness {
    harness.with_table(MemoryLeaseStore::new())
}
