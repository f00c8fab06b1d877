//! A runtime with a separate clock that moves only when a driver steps it.

use tokio::{
    runtime::{Builder, Runtime},
    time::{Duration, Instant, advance, sleep_until},
};

/// What one simulated process runs on. Dropping it kills the process.
pub(crate) struct Host {
    pub(crate) runtime: Runtime,
    start: Instant,
    /// Microseconds on its clock since its start, and the rate of its clock in thousandths of the outer clock's.
    time: u64,
    speed: u64,
    /// Its clock runs faster until this time of the outer clock.
    pub(crate) fast_until: u64,
    /// It is stopped until this time of the outer clock.
    pub(crate) stopped_until: u64,
    was_stopped: bool,
}

impl Host {
    /// `speed`: the rate of its clock in thousandths of the outer clock's.
    pub(crate) fn new(builder: &mut Builder, speed: u64) -> Self {
        let runtime = builder.enable_time().start_paused(true).build().unwrap();
        let entered = runtime.enter();
        let start = Instant::now();
        drop(entered);
        Self { runtime, start, time: 0, speed, fast_until: 0, stopped_until: 0, was_stopped: false }
    }

    /// Lets this many milliseconds of the outer clock pass, up to `now`. A process that was stopped first finds its
    /// clock ahead by all the time that it missed.
    pub(crate) fn step(&mut self, millis: u64, now: u64) {
        let speed = if now < self.fast_until { self.speed * 3 } else { self.speed };
        self.time += millis * speed;
        if now < self.stopped_until {
            self.was_stopped = true;
            return;
        }
        let (missed, until) = (self.was_stopped, self.start + Duration::from_micros(self.time));
        self.was_stopped = false;
        self.runtime.block_on(async {
            if missed {
                advance(until.saturating_duration_since(Instant::now())).await;
            }
            sleep_until(until).await;
        });
    }

    /// Lets it run at its usual rate.
    pub(crate) fn heal(&mut self) {
        (self.fast_until, self.stopped_until) = (0, 0);
    }
}
