//! Rewinds a consumer that has read everything to a time in the past, and reads up to the tip again. Another consumer
//! reads up to that time and no further.
//!
//! `cargo run --example replay` needs no AWS account. It publishes earthquakes to an emulator, in two phases a few
//! seconds apart, consumes all of them, seeks to a time between the phases, and reads up to the tip. A bar shows the
//! progress. At the end the program checks that it read exactly the second phase again, and that the other consumer
//! read exactly the first one.

use std::{
    collections::HashMap,
    process::ExitCode,
    time::{Duration, SystemTime},
};

use clap::Parser;
use indicatif::{ProgressBar, ProgressStyle};
use jiff::Timestamp;
use kinesis_stream::{ReadShard, prelude::*};
use kinesis_stream_support::{
    earthquakes,
    programs::{Breach, Failure, Kinesis, Published, exit_code, id_of},
};
use tokio::time::sleep;

/// Consume a stream of earthquakes, rewind, and consume the second half again.
///
/// Without `--stream`, `--endpoint` and `--region`, an emulator in this process has the stream. Another stream must
/// exist. It receives the earthquakes; records of other programs are read, too.
#[derive(Debug, Parser)]
struct Options {
    /// The seconds between the two phases
    #[arg(long, value_name = "SECONDS", default_value_t = 3)]
    pause: u64,
    #[command(flatten)]
    kinesis: Kinesis,
}

#[tokio::main]
async fn main() -> ExitCode {
    exit_code("warn", run(Options::parse())).await
}

async fn run(Options { pause, mut kinesis }: Options) -> Result<(), Failure> {
    let _emulator = kinesis.emulate().await;
    let (broker, name) = (kinesis.broker().consumer("replay").connect().await?, kinesis.stream());
    let half = earthquakes::by_network().count() / 2;
    let first = Published::new(&broker, name, earthquakes::by_network().take(half)).await?;
    sleep(Duration::from_secs(pause)).await;
    let second = Published::new(&broker, name, earthquakes::by_network().skip(half)).await?;

    // `stop_at_tip` ends a subscription once it has read everything.
    let quakes = KinesisStream::reliable(name).stop_at_tip();
    let all = read_to_tip(broker.subscribe(quakes.clone()).await?, first.ids().len() + second.ids().len()).await?;
    println!("{} + {} records published, {} consumed", first.ids().len(), second.ids().len(), all.len());

    // The checkpoints of this consumer are at the tip, so it would read nothing. `seek` moves it back.
    let between = between(&all, &first, &second).ok_or("the service did not say when the records arrived")?;
    let quakes = broker.subscribe(quakes).await?;
    quakes.seeker().seek(KinesisPosition::timestamp(between.as_millisecond())).await?;
    let again = read_to_tip(quakes, second.ids().len()).await?;
    println!("{} read again after a seek to {between:.3}", again.len());

    // `stop_at` reads up to a time. The consumer has a name of its own, so it can run beside a live one.
    let stop = KinesisPosition::timestamp(between.as_millisecond());
    let quakes = KinesisStream::reliable(name).consumer("audit").stop_at(stop);
    let quakes = broker.subscribe(quakes).await?;
    let closer = quakes.closer();
    let before = read_to_tip(quakes, first.ids().len()).await?;
    println!("{} read by another consumer up to {between:.3}", before.len());
    for ReadShard { shard, last, .. } in closer.close().await.read {
        println!("  {shard}: {}", last.map_or("nothing".to_owned(), |last| format!("up to {last}")));
    }
    broker.shutdown().await?;

    for (read, has_first, has_second) in [(&all, true, true), (&again, false, true), (&before, true, false)] {
        first.check_only(|_| has_first, read.keys(), &[Breach::Reordered])?;
        second.check_only(|_| has_second, read.keys(), &[Breach::Reordered])?;
    }
    println!("the consumer read exactly the second phase again, and the other one exactly the first");
    Ok(())
}

/// The records that were read, and their arrival times.
type Read = HashMap<String, Option<SystemTime>>;

/// Consumes up to the end of the stream, and shows the progress. `expected` is the number of records.
async fn read_to_tip(mut quakes: Subscription, expected: usize) -> Result<Read, Failure> {
    let style = ProgressStyle::with_template("{bar:40} {pos}/{len} {msg}")?;
    let bar = ProgressBar::new(u64::try_from(expected)?).with_style(style);
    let stats = quakes.stats_handle();
    let mut read = Read::new();
    while let Some(quake) = quakes.try_next().await? {
        if read.len().is_multiple_of(100) {
            // How far the slowest shard is behind its tip. Show this where the number of records is unknown.
            let behind = stats.snapshot().shards.into_iter().filter_map(|shard| shard.behind).max();
            bar.set_message(format!("{:.1} s behind", behind.unwrap_or_default().as_secs_f64()));
        }
        bar.inc(1);
        if read.insert(id_of(&quake), quake.arrived_at()).is_some() {
            return Err(format!("{} was delivered twice", quake.sequence_number()).into());
        }
        quake.ack();
    }
    bar.abandon();
    Ok(read)
}

/// A time between the phases, by the clock of the service, which may differ from the local one.
fn between(all: &Read, first: &Published, second: &Published) -> Option<Timestamp> {
    let arrived = |id: &String| all.get(id).copied().flatten();
    let last = first.ids().filter_map(arrived).max()?;
    let next = second.ids().filter_map(arrived).min()?;
    let middle = last + next.duration_since(last).ok()? / 2;
    middle.try_into().ok()
}
