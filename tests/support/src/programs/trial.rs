//! A storm on copies of this program, which must write each record to a sink exactly once.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use kinesis_stream::KinesisStream;
use tokio::{join, time::Instant};

use super::{Action, Breach, Crew, Failure, Ledger, Scene, Storm, Subprocess};
use crate::{Harness, Rng};

/// After the storm, records are lost if none arrives for this long. Two claims that time out may come first, each after
/// half a minute.
const PATIENCE: Duration = Duration::from_mins(2);

/// Short times, so that a storm takes seconds. A service leaves the defaults.
pub fn short_times(stream: KinesisStream) -> KinesisStream {
    let millis = Duration::from_millis;
    stream
        .poll_interval(millis(100))
        .list_interval(millis(1_000))
        .renew_interval(millis(1_000))
        .lease_ttl(millis(3_000))
        .drain_timeout(millis(1_500))
        .retry_backoff(millis(100)..=millis(1_000))
}

/// Three workers with [`short_times`] on one stream.
#[derive(Debug)]
pub struct Trial<'a> {
    kinesis: &'a Harness,
    stream: &'a str,
    arguments: Vec<String>,
    crew: Crew,
}

impl<'a> Trial<'a> {
    /// A worker is this program with these arguments and an `--owner`.
    #[must_use]
    pub fn new(kinesis: &'a Harness, stream: &'a str, arguments: Vec<String>) -> Self {
        Self { kinesis, stream, arguments, crew: Crew::default() }
    }

    /// Takes this many actions, and meanwhile calls `publish` with 0, 1, 2 and so on. Returns the number of calls,
    /// and what it did.
    pub async fn rage(
        &mut self,
        mut rng: Rng,
        actions: u32,
        mut publish: impl AsyncFnMut(u64),
    ) -> Result<(u64, String), Failure> {
        let mix = &[(Action::Replace, 3), (Action::Pause, 3), (Action::Reshard, 2)];
        // A lease lives for 3 s, so others take the shards of a worker during most pauses.
        let pause = 2_000..6_000;
        let warm_up = Duration::from_secs(1);
        let storm = Storm { mix, actions, warm_up, gap: 200..1_700, pause, fewest_running: 0, most_shards: 5 };
        let (mut log, mut published, is_over) = (Vec::new(), 0, AtomicBool::new(false));
        let publishing = async {
            while !is_over.load(Ordering::Relaxed) {
                publish(published).await;
                published += 1;
            }
        };
        let raging = async {
            let raged = storm.rage(self, &mut rng, &mut log).await;
            is_over.store(true, Ordering::Relaxed);
            raged
        };
        join!(publishing, raging).1?;
        Ok((published, log.join(", ")))
    }

    /// Waits until the sink has all that is expected, and fails unless it has each once, in any order, and no other.
    /// `read` returns the ids in the sink.
    pub async fn check(
        &mut self,
        expected: &Ledger,
        mut read: impl AsyncFnMut() -> Result<Vec<String>, Failure>,
    ) -> Result<(), Failure> {
        let (mut missing, mut since) = (expected.ids().len(), Instant::now());
        while missing > 0 && since.elapsed() < PATIENCE {
            self.crew.wait(Duration::from_millis(250)).await?;
            let now = expected.audit(read().await?).count(Breach::Lost);
            if now < missing {
                (missing, since) = (now, Instant::now());
            }
        }
        // A repeat would come now: paused workers go on, and leases expire.
        self.crew.wait(Duration::from_secs(4)).await?;
        expected.audit(read().await?).check(&[Breach::Reordered])
    }
}

impl Scene for Trial<'_> {
    fn crew(&mut self) -> &mut Crew {
        &mut self.crew
    }

    fn stream(&self) -> (&Harness, &str) {
        (self.kinesis, self.stream)
    }

    async fn reinforce(&mut self) -> Result<String, Failure> {
        let name = self.crew.next_name();
        self.crew.start(&name, Subprocess::this_program(&self.arguments)?.args(["--owner", &name]))?;
        Ok(name)
    }
}
