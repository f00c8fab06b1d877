//! `on-aws`: runs the tests of this repository on Kinesis and DynamoDB in an AWS account, and writes a report.
//! `tests/on-aws/README.md` says how to use it.
//!
//! ```text
//! tests (a process each) ─┐   test credentials            the user's credentials
//! facts                  ─┴──────────────────► gateway ─────────────────────────► upstream: AWS
//!                                               │  counts the calls, notes what was created
//!                         report ◄──────────────┴──► cleanup
//! ```
//!
//! The tests are the same as in every other run: they use the server that the environment names. `facts/direct` calls
//! AWS without the gateway.

use std::{
    process::ExitCode,
    sync::{Arc, Mutex, PoisonError},
};

use anyhow::Context;
use clap::Parser;
use futures::{StreamExt, stream};
use tokio::{
    select, signal,
    time::{Duration, sleep},
};

mod action;
mod calls;
mod cleanup;
mod created;
mod facts;
mod gateway;
mod job;
mod options;
mod report;
mod tests;
mod turns;
mod upstream;

use crate::{
    facts::{FACTS, Target},
    gateway::{Gateway, MAX_SHARDS},
    job::{Job, Outcome},
    options::Options,
    report::{Ending, Report},
    upstream::Upstream,
};

/// How many jobs run at once. AWS creates at most five streams at once.
const AT_ONCE: usize = 4;

#[tokio::main]
async fn main() -> ExitCode {
    match run(Options::parse()).await {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("on-aws: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Returns whether everything succeeded and nothing is left.
async fn run(options: Options) -> anyhow::Result<bool> {
    println!("{}", plan(&options));
    if !options.yes {
        println!("Nothing was created. To start, add --yes.");
        return Ok(true);
    }
    let gateway = Gateway::new(Upstream::find(&options.region, &options.servers).await?);
    let jobs = jobs(&options.only).await?;
    // Before anything exists that has to be removed.
    let mut stop = StopSignal::new()?;
    let server = gateway.serve()?;
    let endpoint = server.endpoint();
    let quiet = Duration::from_secs(options.quiet_seconds);
    let target = Target { region: options.region.clone(), servers: options.servers.clone(), quiet };
    let outcomes = Mutex::new(Vec::new());
    let ending = select! {
        () = run_all(&jobs, &gateway, &endpoint, &target, &outcomes) => Ending::Complete,
        () = sleep(Duration::from_mins(options.minutes)) => Ending::OutOfTime,
        () = stop.received() => Ending::Interrupted,
    };
    println!("{ending}. Removing what is left.");
    let left = select! {
        left = cleanup::remove(&gateway, None) => left,
        () = stop.received() => gateway.left(None),
    };
    let outcomes = outcomes.into_inner().unwrap_or_else(PoisonError::into_inner);
    let versions = tests::versions().await;
    let report = Report {
        options: &options,
        versions: &versions,
        jobs: &jobs,
        outcomes: &outcomes,
        ending,
        gateway: &gateway,
        left: &left,
    };
    let path = options.report.display();
    println!("{}", report.summary());
    std::fs::write(&options.report, report.text()).with_context(|| format!("cannot write {path}"))?;
    println!("The report is in {path}.");
    Ok(report.is_good())
}

/// What a run does and costs.
fn plan(Options { region, minutes, .. }: &Options) -> String {
    // A shard costs $0.015 an hour in us-east-1, and a registered consumer of it as much again.
    let dollars = f64::from(u32::try_from(MAX_SHARDS).unwrap_or(u32::MAX)) * 0.03;
    format!(
        "This runs the tests of kinesis-stream on Kinesis and DynamoDB in {region}, for up to {minutes} minutes.\n\
         It creates streams and tables whose names begin with {}, and removes each after its test.\n\
         It creates up to {MAX_SHARDS} shards, {AT_ONCE} streams at a time. If AWS bills each for a full hour, also for\n\
         enhanced fan-out, at the prices of us-east-1, that costs ${dollars:.0}. Records and tables cost a few cents.",
        action::PREFIX
    )
}

/// What to run, the slowest first.
async fn jobs(only: &[String]) -> anyhow::Result<Vec<Job>> {
    let facts = FACTS.into_iter().map(Job::Fact);
    let mut jobs: Vec<Job> = facts.chain(tests::find().await?.into_iter().map(Job::Test)).collect();
    jobs.retain(|job| only.is_empty() || only.iter().any(|text| job.name().contains(text)));
    anyhow::ensure!(!jobs.is_empty(), "no test and no measurement has a name with this text");
    Ok(jobs)
}

/// Runs the jobs, and removes after each what it created.
async fn run_all(
    jobs: &[Job],
    gateway: &Arc<Gateway>,
    endpoint: &str,
    target: &Target,
    outcomes: &Mutex<Vec<Outcome>>,
) {
    let run = async |(number, job): (usize, &Job)| {
        let (result, took) = job.run(&format!("{endpoint}/{number}"), target).await;
        let word = if result.is_ok() { "ok" } else { "FAILED" };
        println!("{word:6} {:>4} s  {}", took.as_secs(), job.name());
        let calls = gateway.calls_of(number);
        let outcome = Outcome { job: job.clone(), result, took, calls };
        outcomes.lock().unwrap_or_else(PoisonError::into_inner).push(outcome);
        cleanup::remove(gateway, Some(number)).await;
    };
    stream::iter(jobs.iter().enumerate()).for_each_concurrent(AT_ONCE, run).await;
}

/// Ctrl-C and SIGTERM.
#[cfg(unix)]
struct StopSignal {
    interrupt: signal::unix::Signal,
    terminate: signal::unix::Signal,
}

/// Ctrl-C and Ctrl-Break.
#[cfg(windows)]
struct StopSignal {
    interrupt: signal::windows::CtrlC,
    terminate: signal::windows::CtrlBreak,
}

impl StopSignal {
    /// From now on these signals no longer end the process.
    #[cfg(unix)]
    fn new() -> std::io::Result<Self> {
        use signal::unix::{SignalKind, signal};
        Ok(Self { interrupt: signal(SignalKind::interrupt())?, terminate: signal(SignalKind::terminate())? })
    }

    #[cfg(windows)]
    fn new() -> std::io::Result<Self> {
        Ok(Self { interrupt: signal::windows::ctrl_c()?, terminate: signal::windows::ctrl_break()? })
    }

    /// Waits for the next one.
    async fn received(&mut self) {
        select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
    }
}
