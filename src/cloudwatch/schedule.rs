//! When a line is due.

const TICKS_PER_LINE: u64 = 60;

/// The first periodic line waits for the first reads, without which the lag is unknown.
const FIRST_LINE_TICK: u64 = 5;

/// Why the statistics are read.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum ReportTrigger {
    /// A subscription starts. Its first record may kill the process before the next tick.
    Start,
    /// A second has passed.
    Tick,
    /// A broker shuts down.
    Shutdown,
    /// The runtime ends, and with it every subscription and every record in flight.
    Exit,
}

/// Counts ticks, and makes a line due once a minute.
#[derive(Default)]
pub(super) struct LineSchedule {
    ticks: u64,
}

impl LineSchedule {
    /// Counts a tick, and returns whether a line is due.
    pub(super) fn tick(&mut self) -> bool {
        self.ticks += 1;
        self.ticks % TICKS_PER_LINE == FIRST_LINE_TICK
    }
}
