//! A steady load on a stream for a long time, and the memory of the process meanwhile.

use std::{
    io,
    path::Path,
    process::Stdio,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use kinesis_stream::prelude::*;
use tokio::{
    join, select,
    time::{Instant, MissedTickBehavior, interval, sleep, sleep_until, timeout},
};

use self::{memory::MemorySampler, phase::Clock, tracker::RecordTracker};
pub use self::{phase::Phase, tracker::number};
use super::{Failure, Subprocess};
use crate::{Emulator, Harness};

mod memory;
mod phase;
mod picture;
mod tracker;

/// The name of the stream.
pub const STREAM: &str = "soak";

/// The size of a record in bytes. It starts with the number of the record.
const RECORD_BYTES: usize = 1024;

/// The interval between two puts.
const TICK: Duration = Duration::from_millis(50);

/// How long the consumer may take to settle the rest once nothing new arrives.
const PATIENCE: Duration = Duration::from_mins(2);

/// Runs this program again with `--serve`, for which it must call [`serve`]. So the memory of the emulator is not
/// measured.
pub async fn server() -> Result<(Subprocess, Harness), Failure> {
    let mut process = Subprocess::start(Subprocess::this_program(["--serve"])?.stdout(Stdio::piped()))?;
    let endpoint = process.line().await?.ok_or("the emulator ended before it printed its endpoint")?;
    Ok((process, Harness::at(endpoint)))
}

/// Starts the emulator, prints its endpoint, and returns at the end of standard input.
pub fn serve() -> Result<(), Failure> {
    let emulator = Emulator::start();
    println!("{}", emulator.endpoint());
    io::copy(&mut io::stdin(), &mut io::sink())?;
    Ok(())
}

/// The state that producer and consumer share.
#[derive(Debug)]
pub struct Soak {
    clock: Clock,
    length: Duration,
    end: Instant,
    per_tick: u32,
    tracker: Mutex<RecordTracker>,
}

impl Soak {
    /// A run that begins now, with this many records a second.
    pub fn new(rate: u32, length: Duration) -> Result<Self, Failure> {
        let per_tick = (rate / 20).max(1);
        let most = (length.as_millis() / TICK.as_millis() + 2) * u128::from(per_tick);
        let tracker = Mutex::new(RecordTracker::for_at_most(most.try_into()?)?);
        Ok(Self { clock: Clock::new(length), length, end: Instant::now() + length, per_tick, tracker })
    }

    /// How the consumer is to treat records now.
    pub fn phase(&self) -> Phase {
        self.clock.phase()
    }

    /// The consumer has settled the record with this [`number`].
    pub fn settled(&self, number: Option<usize>) {
        self.tracker().settle(number);
    }

    fn tracker(&self) -> MutexGuard<'_, RecordTracker> {
        self.tracker.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Puts records up to the end of the run, and reshards the stream on the server, if one is given. Prints the
    /// memory over time, and draws it to the picture. Fails unless every record is settled.
    pub async fn measure(
        &self,
        publisher: &Publisher,
        stats: StatsHandle,
        reshard_on: Option<&Harness>,
        picture: Option<&Path>,
    ) -> Result<(), Failure> {
        let mut sampler = MemorySampler::start(stats, self.clock.clone(), self.length);
        let load = async {
            join!(self.produce(publisher), self.reshard(reshard_on)).0?;
            Ok::<_, Failure>(timeout(PATIENCE, self.all_settled()).await)
        };
        let caught_up = select! {
            caught_up = load => caught_up?,
            never = sampler.run() => match never {},
        };
        sampler.print();
        println!("{}", self.tracker());
        if let Some(path) = picture {
            picture::draw(path, sampler.samples())?;
        }
        caught_up.map_err(|_| "records were lost, or are still open")?;
        println!("{}", sampler.growth());
        Ok(())
    }

    async fn all_settled(&self) {
        while self.tracker().open() > 0 {
            sleep(TICK).await;
        }
    }

    /// Puts records at a steady rate, under 64 keys.
    async fn produce(&self, publisher: &Publisher) -> Result<(), Failure> {
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while Instant::now() < self.end {
            ticks.tick().await;
            let numbers: Vec<usize> = (0..self.per_tick).filter_map(|_| self.tracker().add()).collect();
            let records = numbers.into_iter().map(|number| {
                let mut payload = format!("{number} ").into_bytes();
                payload.resize(RECORD_BYTES, b'.');
                Outgoing::new(format!("key-{:02}", number % 64), payload)
            });
            publisher.publish_all(STREAM, records).await.into_iter().collect::<Result<Vec<_>, _>>()?;
        }
        Ok(())
    }

    /// Splits the first open shard in the middle of each round, and merges its halves in the middle of the next one.
    async fn reshard(&self, kinesis: Option<&Harness>) {
        let Some(kinesis) = kinesis else { return };
        let mut halves: Option<[String; 2]> = None;
        for at in (0..).map(|round| self.clock.middle_of(round)).take_while(|at| *at < self.end) {
            sleep_until(at).await;
            if let Some([lower, upper]) = halves.take() {
                kinesis.merge(STREAM, &lower, &upper).await;
            } else if let Some(open) = kinesis.shards(STREAM).await.iter().find(|shard| !shard.closed) {
                halves = Some(kinesis.split(STREAM, &open.id).await);
            }
        }
    }
}
