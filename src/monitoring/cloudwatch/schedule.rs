//! Decides when a metric line is due.

const TICKS_PER_LINE: u64 = 60;

/// The tick at which the first periodic line is due. The delay leaves time for the first reads, before which the lag is
/// unknown.
const FIRST_LINE_TICK: u64 = 5;

/// The event that causes the statistics to be read.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum ReportTrigger {
    /// A second has passed.
    Tick,
    /// A broker or another runtime is shutting down, which ends no subscription and cancels no record.
    Shutdown,
    /// The main runtime is shutting down, so the process may be about to exit. A subscription on another runtime
    /// reports its counts, but continues in case the process does.
    MainRuntimeEnded,
    /// A collector task is being dropped, either because it is not needed any more or because its runtime is shutting
    /// down. A runtime shutdown ends the subscriptions on that runtime, and cancels its records in flight.
    TaskDropped,
}

/// Counts one-second ticks, and makes a line due once a minute.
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
