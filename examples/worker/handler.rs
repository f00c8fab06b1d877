//! The work on a record. Put yours into `work`, and a test of what it calls into `check`.

use std::{future, time::Duration};

use clap::Args;
use kinesis_stream::{Delivery, KinesisError};
use kinesis_stream_support::programs::{Failure, Journal};
use tokio::time::sleep;

use crate::timings::seconds;

/// What this worker does in place of real work.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Work")]
pub(crate) struct Handler {
    /// How long the work on a record takes
    #[arg(long, value_name = "SECONDS", value_parser = seconds, default_value = "0")]
    work: Duration,
    /// The work on records that contain this text fails, to see what a poison record does
    #[arg(long, value_name = "TEXT")]
    fail_on: Option<String>,
    /// The work on records that contain this text never ends, to see what a stuck handler does
    #[arg(long, value_name = "TEXT")]
    hang_on: Option<String>,
    /// Decode and work on all cores, and end at the first error that the library does not handle
    #[arg(long, conflicts_with = "limit")]
    pub(crate) parallel: bool,
}

impl Handler {
    /// Works on a record, and settles it.
    pub(crate) async fn handle(&self, delivery: Delivery, journal: &Journal) -> Result<(), KinesisError> {
        let steps = journal.about(&delivery);
        steps.begun();
        match self.work(&String::from_utf8_lossy(delivery.payload())).await {
            Ok(()) => {
                steps.done();
                steps.settled(delivery.commit().await?);
            }
            // It is redelivered after a pause. With `--dead-letter` it becomes a dead letter in the end.
            Err(failure) => delivery.nack_because(failure),
        }
        Ok(())
    }

    /// Works on a record that the library settles.
    pub(crate) async fn call(&self, delivery: &Delivery<String>, journal: &Journal) -> Result<(), Failure> {
        let steps = journal.about(delivery);
        steps.begun();
        self.work(delivery.payload()).await?;
        steps.done();
        Ok(())
    }

    async fn work(&self, text: &str) -> Result<(), Failure> {
        sleep(self.work).await;
        let contains = |part: &Option<String>| part.as_ref().is_some_and(|part| text.contains(part));
        if contains(&self.hang_on) {
            future::pending::<()>().await;
        }
        if contains(&self.fail_on) { Err("the work failed, as `--fail-on` demands".into()) } else { Ok(()) }
    }
}

/// Says whether what `work` calls is working, as with `SELECT 1`. While it fails, no record uses an attempt.
pub(crate) async fn check() -> Result<(), Failure> {
    Ok(())
}
