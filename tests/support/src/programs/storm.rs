//! Kills, pauses, closes and starts workers, and reshards their stream, at random.

use std::{ops::Range, time::Duration};

use super::{Crew, Failure, Signal};
use crate::{Harness, Rng};

/// The workers and the stream that a storm hits.
pub trait Scene: Send {
    /// The workers.
    fn crew(&mut self) -> &mut Crew;

    /// The server, and the name of the stream.
    fn stream(&self) -> (&Harness, &str);

    /// Starts another worker, and returns its name.
    fn reinforce(&mut self) -> impl Future<Output = Result<String, Failure>> + Send;
}

/// What a storm can do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Starts a worker.
    Start,
    /// Kills a worker, which may be a paused one.
    Kill,
    /// Kills a worker, and starts another at once.
    Replace,
    /// Pauses a worker.
    Pause,
    /// Has a worker shut down gracefully.
    Close,
    /// Splits a shard, or merges two.
    Reshard,
}

/// The plan of a storm.
#[derive(Clone, Debug)]
pub struct Storm {
    /// The actions, each with its weight.
    pub mix: &'static [(Action, usize)],
    /// How many actions it takes.
    pub actions: u32,
    /// The time that the first workers get to start.
    pub warm_up: Duration,
    /// The time before each action, in milliseconds.
    pub gap: Range<u64>,
    /// How long a worker is paused, in milliseconds.
    pub pause: Range<u64>,
    /// With fewer workers running, the action is to start one.
    pub fewest_running: usize,
    /// With more open shards, two are merged.
    pub most_shards: usize,
}

/// The workers at the start.
const WORKERS: usize = 3;

/// With this many workers, no other one is started.
const MOST_WORKERS: usize = 4;

impl Storm {
    /// Starts three workers and takes the actions, which it adds to the log. No worker is paused afterwards.
    pub async fn rage(&self, scene: &mut impl Scene, rng: &mut Rng, log: &mut Vec<String>) -> Result<(), Failure> {
        let mix: Vec<Action> = self.mix.iter().flat_map(|(action, weight)| vec![*action; *weight]).collect();
        for _ in 0..WORKERS {
            scene.reinforce().await?;
        }
        scene.crew().wait(self.warm_up).await?;
        for _ in 0..self.actions {
            scene.crew().wait(millis(&self.gap, rng)).await?;
            let action = match *rng.pick(&mix) {
                _ if scene.crew().running().len() < self.fewest_running => Action::Start,
                Action::Start if scene.crew().alive().len() >= MOST_WORKERS => Action::Reshard,
                action => action,
            };
            log.push(self.take(action, scene, rng).await?);
        }
        Ok(scene.crew().resume(|_| true)?)
    }

    async fn take(&self, action: Action, scene: &mut impl Scene, rng: &mut Rng) -> Result<String, Failure> {
        let (running, alive) = (scene.crew().running(), scene.crew().alive());
        Ok(match action {
            Action::Start => format!("start {}", scene.reinforce().await?),
            Action::Kill | Action::Replace => {
                let name = rng.pick(&alive);
                scene.crew().signal(name, Signal::Kill)?;
                if action == Action::Replace {
                    scene.reinforce().await?;
                }
                format!("kill {name}")
            }
            Action::Pause => {
                let name = rng.pick(if running.is_empty() { &alive } else { &running });
                scene.crew().pause(name, millis(&self.pause, rng))?;
                format!("stop {name}")
            }
            Action::Close => {
                let name = rng.pick(&running);
                scene.crew().signal(name, Signal::Close)?;
                format!("close {name}")
            }
            Action::Reshard => self.reshard(scene.stream(), rng).await.to_owned(),
        })
    }

    async fn reshard(&self, (kinesis, stream): (&Harness, &str), rng: &mut Rng) -> &'static str {
        let mut open = kinesis.shards(stream).await;
        open.retain(|shard| !shard.closed);
        open.sort_by_key(|shard| shard.hash_keys);
        if open.len() > 1 && (open.len() > self.most_shards || rng.one_in(2)) {
            let at = rng.index(open.len() - 1);
            kinesis.merge(stream, &open[at].id, &open[at + 1].id).await;
            "merge"
        } else {
            kinesis.split(stream, &rng.pick(&open).id).await;
            "split"
        }
    }
}

fn millis(range: &Range<u64>, rng: &mut Rng) -> Duration {
    Duration::from_millis(range.start + rng.below(range.end - range.start))
}
