//! A case: a stream, and a program that reads it. Times are in milliseconds unless a name says otherwise.

use std::{ops::Range, time::Duration};

use kinesis_stream_support::canned::{ShardLoad, StrayThrottles, TimedStream};

#[derive(Clone, Debug)]
pub(crate) struct Case {
    pub(crate) stream: TimedStream,
    /// The programs that have run before on the same lease store. Their outcomes do not count.
    pub(crate) earlier: Vec<Program>,
    pub(crate) program: Program,
}

#[derive(Clone, Debug)]
pub(crate) struct Program {
    pub(crate) settings: Vec<Setting>,
    pub(crate) steps: Vec<Step>,
    pub(crate) ending: Ending,
    /// How long a call of the ending takes.
    pub(crate) work: u64,
    /// What goes wrong in `map_retrying`, or without that step in the ending.
    pub(crate) trouble: Trouble,
    /// A program that has not ended after this time counts as running.
    pub(crate) watched_seconds: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Setting {
    Latest,
    StopAtTip,
    CloseAfter(u64),
    ReadsPerSecond(u32),
    MaxInFlight(usize),
    DrainTimeout(u64),
    PauseOnOutage,
    /// `max_attempts`, with dead letters.
    Attempts(u32),
    /// The timeout of `handle` and `map_retrying`.
    Timeout(u64),
    /// `resume_from`, for a sink that never has a position.
    EmptySink,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Take(usize),
    /// Ends after so many items, as `take` does, but states no length.
    TakeWhile(usize),
    TakeUntil(u64),
    /// Ends once no item has come for this long.
    UntilIdle(u64),
    Split(u64),
    /// Each of the next three has its slots, and the time of a call.
    BufferUnordered(usize, u64),
    MapRetrying(usize, u64),
    BufferByKey(usize, u64),
    Resequence,
    Channel(usize),
}

/// The last step, with its slots, and the size of its batches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ending {
    Handle(usize),
    InKeyOrder(usize),
    BufferByKey(usize),
    ForEach(usize),
    Process(usize, usize),
    InOrder(usize, usize),
    Database,
    /// `try_chunks_timeout` of this size, and `commit_all`.
    Commits(usize),
    /// The cookbook's relay: `buffer_by_key`, forwarded into a `PublishSink`.
    Relay(usize),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Trouble {
    None,
    /// The fault meets one in so many records of each shard, from the first on, and of their parts the first.
    Every(u64, Fault),
    /// The fault meets every call that begins within these seconds.
    Outage(Range<u64>, Fault),
    /// The target of a relay answers with server errors within these seconds.
    TargetDown(Range<u64>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    Slow(u64),
    FailsOnce,
    Fails,
    Rejects,
    Unavailable,
    Hangs,
}

impl Case {
    /// A program with the default settings, on one shard with a backlog of small records.
    pub(crate) fn new(backlog: usize, steps: &[Step], ending: Ending, work: u64) -> Self {
        let stream = TimedStream {
            shards: vec![ShardLoad { backlog, per_second: 0 }],
            record_bytes: 100,
            keys: 1_000,
            round_trip: Duration::from_millis(20),
            throttles: StrayThrottles::Percent(0),
        };
        let steps = steps.to_vec();
        let program =
            Program { settings: Vec::new(), steps, ending, work, trouble: Trouble::None, watched_seconds: 600 };
        Self { stream, earlier: Vec::new(), program }
    }

    pub(crate) fn with(mut self, settings: &[Setting]) -> Self {
        self.program.settings.extend(settings);
        self
    }

    pub(crate) fn with_trouble(mut self, trouble: Trouble) -> Self {
        self.program.trouble = trouble;
        self
    }

    pub(crate) fn with_keys(mut self, keys: usize) -> Self {
        self.stream.keys = keys;
        self
    }

    pub(crate) fn beside(mut self, shard: ShardLoad) -> Self {
        self.stream.shards.push(shard);
        self
    }
}

impl Program {
    pub(crate) fn has_step(&self, is_meant: fn(&Step) -> bool) -> bool {
        self.steps.iter().any(is_meant)
    }

    pub(crate) fn has_setting(&self, is_meant: fn(&Setting) -> bool) -> bool {
        self.settings.iter().any(is_meant)
    }

    pub(crate) fn fault(&self) -> Option<Fault> {
        match self.trouble {
            Trouble::None | Trouble::TargetDown(_) => None,
            Trouble::Every(_, fault) | Trouble::Outage(_, fault) => Some(fault),
        }
    }

    /// Whether a clock stops the program, so that the number of its items is a matter of its rate.
    pub(crate) fn is_stopped_by_time(&self) -> bool {
        self.has_step(|step| matches!(step, Step::TakeUntil(_)))
            || self.has_setting(|setting| matches!(setting, Setting::CloseAfter(_)))
    }

    /// How many items each record becomes.
    pub(crate) fn parts(&self) -> u64 {
        self.steps.iter().map(|step| if let Step::Split(parts) = step { *parts } else { 1 }).product()
    }

    /// Whether the input of the ending states its length.
    pub(crate) fn states_its_length(&self) -> bool {
        let last = self.steps.iter().rfind(|step| matches!(step, Step::Take(_) | Step::Split(_) | Step::Channel(_)));
        matches!(last, Some(Step::Take(_)))
    }

    /// How many items the calls of all steps can have at once.
    pub(crate) fn slots(&self) -> usize {
        let of_ending = match self.ending {
            Ending::Handle(n)
            | Ending::InKeyOrder(n)
            | Ending::BufferByKey(n)
            | Ending::ForEach(n)
            | Ending::Relay(n) => n,
            Ending::Process(n, size) | Ending::InOrder(n, size) => n * size,
            Ending::Commits(size) => size,
            Ending::Database => 1_000,
        };
        of_ending + self.steps.iter().filter_map(|step| step.slots()).sum::<usize>()
    }
}

impl Step {
    fn slots(self) -> Option<usize> {
        match self {
            Self::BufferUnordered(n, _) | Self::MapRetrying(n, _) | Self::BufferByKey(n, _) => Some(n),
            _ => None,
        }
    }
}
