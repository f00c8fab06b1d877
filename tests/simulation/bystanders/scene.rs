//! The shards and the pipeline of a run. Times are in milliseconds.

#[derive(Clone, Debug)]
pub(super) struct Scene {
    pub(super) healthy: Vec<Load>,
    pub(super) troubled: Vec<(Load, Trouble)>,
    /// The size of a record.
    pub(super) bytes: usize,
    /// How many partition keys each shard has.
    pub(super) keys: usize,
    pub(super) steps: Vec<Step>,
    pub(super) sink: Sink,
    /// How long a lookup and a write take without trouble. A lookup varies by half of that.
    pub(super) lookup_time: u64,
    pub(super) write_time: u64,
    /// Each lookup and each write takes a connection from a fair pool of this size.
    pub(super) pool: Option<usize>,
    /// Records arrive until the first time, and the run ends at the second.
    pub(super) traffic_ends: u64,
    pub(super) ends: u64,
}

impl Scene {
    /// A scene of half a minute, without shards or steps.
    pub(super) fn of(sink: Sink) -> Self {
        Self {
            healthy: Vec::new(),
            troubled: Vec::new(),
            bytes: 100,
            keys: 1_000,
            steps: Vec::new(),
            sink,
            lookup_time: 30,
            write_time: 5,
            pool: None,
            traffic_ends: 25_000,
            ends: 30_000,
        }
    }

    /// The same scene, in which the troubled shards have no records.
    pub(super) fn control(&self) -> Self {
        Self { troubled: vec![(Load::IDLE, Trouble::NONE); self.troubled.len()], ..self.clone() }
    }

    /// The loads of all shards, the healthy ones first.
    pub(super) fn loads(&self) -> impl Iterator<Item = Load> {
        self.healthy.iter().copied().chain(self.troubled.iter().map(|(load, _)| *load))
    }

    /// How many items reach the sink for each record.
    pub(super) fn parts(&self) -> usize {
        self.steps.iter().map(|step| if let Step::Split(parts) = step { *parts } else { 1 }).product()
    }
}

/// The records of one shard.
#[derive(Clone, Copy, Debug)]
pub(super) struct Load {
    /// So many arrive at once, at the time `backlog_at`.
    pub(super) backlog: usize,
    pub(super) backlog_at: u64,
    pub(super) per_second: u64,
}

impl Load {
    pub(super) const IDLE: Self = Self { backlog: 0, backlog_at: 0, per_second: 0 };

    pub(super) fn backlog(backlog: usize) -> Self {
        Self { backlog, ..Self::IDLE }
    }

    pub(super) fn per_second(per_second: u64) -> Self {
        Self { per_second, ..Self::IDLE }
    }
}

/// What the calls of a troubled shard do, in which function, and from when on.
#[derive(Clone, Copy, Debug)]
pub(super) struct Trouble {
    pub(super) calls: Calls,
    pub(super) place: Place,
    pub(super) from: u64,
}

impl Trouble {
    pub(super) const NONE: Self = Self::of(Calls::Take(0));

    /// Trouble with every write.
    pub(super) const fn of(calls: Calls) -> Self {
        Self { calls, place: Place::Write, from: 0 }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Calls {
    Hang,
    FailAfter(u64),
    /// Each call takes this much longer.
    Take(u64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Place {
    /// The lookups under `map_retrying` and `buffer_by_key`. The library cannot share the slots of other combinators.
    Lookup,
    Write,
}

/// A step before the sink. Those with a number of slots look each item up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    MapRetrying(usize),
    BufferByKey(usize),
    BufferUnordered(usize),
    /// `split_each`, into this many parts.
    Split(usize),
    Resequence,
    /// `select_all`, which polls its streams only when they wake it.
    SelectAll,
    /// Another task polls the steps before, and sends over a channel of this size.
    Channel(usize),
}

/// The end of the pipeline, with its number of slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sink {
    Handle(usize),
    /// `handle` with a timeout of 5 s.
    HandleWithTimeout(usize),
    HandleInKeyOrder(usize),
    BufferByKey(usize),
    BufferByShard(usize),
    Process {
        n: usize,
        size: usize,
    },
    InOrder {
        n: usize,
        size: usize,
    },
    /// A `DatabaseSink` with batches of this size.
    Database(usize),
    /// An archive with this `max_total_bytes`.
    Archive(usize),
}
