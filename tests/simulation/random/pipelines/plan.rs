//! What a seed draws: the pipeline, its settings, and the kinds of faults. All processes of a run share it.

use kinesis_stream_seeds::Rng;

use super::{
    super::{outages::Check, shortcut::Shortcut},
    item::MOST_STEPS,
    relay::Relaying,
    world::Failure,
};
use crate::{KinesisError, TooOld, simulation::model::limit::Limit};

/// The most parts of one record, after all splits.
const MOST_PARTS: u64 = 30;

const VERDICTS: [Verdict; 5] =
    [Verdict::Nack, Verdict::NackAfter, Verdict::Unavailable, Verdict::Drop, Verdict::Reject];

const LIMITS: [Limit; 6] = [
    Limit::Items { per_second: 4, burst: 2 },
    Limit::Items { per_second: 20, burst: 5 },
    Limit::WholeCalls { per_second: 10, burst: 2 },
    Limit::RolledBack { per_second: 10, burst: 4 },
    Limit::Requests { per_second: 3, burst: 1 },
    Limit::Concurrent { calls: 2, millis: 100 },
];

#[derive(Clone, Debug)]
pub(super) struct Plan {
    pub(super) steps: Vec<Step>,
    pub(super) sink: Sink,
    pub(super) source: Source,
    pub(super) weather: Weather,
    pub(super) obstruction: Option<Obstruction>,
    pub(super) starts: Starts,
    /// One call in so many panics, of each function that the library calls with records.
    pub(super) panics: Option<u64>,
    /// One record in so many begins a run of bad records, while there are faults.
    pub(super) bad_records: Option<u64>,
    /// How the lookups of `map_retrying`, and the sinks without positions, avoid calls.
    pub(super) shortcut: Option<Shortcut>,
    /// The lookups of `map_retrying` call the same service as the sink, and share its outages.
    pub(super) looks_up_in_sink: bool,
    /// The limit of the service that `map_retrying`, `handle`, `process`, `process_chunks` and a database sink call.
    pub(super) limit: Option<Limit>,
    /// Whether the step with each index has `parallel()`, if it can. The last entry is that of the sink.
    pub(super) parallel: [bool; MOST_STEPS + 1],
}

/// What the starts of a consumer have to cope with. All but the default needs a sink that stores positions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Starts {
    pub(super) initial: Initial,
    pub(super) leases: Leases,
    /// Now and then all processes stop, and the sink may be restored.
    pub(super) stops: bool,
    /// The leases hold the checkpoints of a consumer without a sink, and `adopt_checkpoints` stays set.
    pub(super) adopts: bool,
    /// A stream may be deleted and created again while nothing runs.
    pub(super) recreates: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Initial {
    #[default]
    Horizon,
    Latest,
    Ago,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Leases {
    #[default]
    Kept,
    /// The table may be emptied while nothing runs.
    Lost,
    /// Each start has an empty table, and runs alone.
    InMemory,
}

/// What stops a shard for a minute, once the other faults are over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Obstruction {
    /// A function before the step with this index always settles one item like this. Dead letters fail meanwhile.
    Fails { at: usize, verdict: Verdict },
    /// A lookup on `n` items at once, before the step with this index, takes 40 s for one item.
    Holds { at: usize, n: usize },
    /// The sink fails the rows of one shard, or of all.
    Sink { failure: Failure, is_alone: bool },
}

/// The order that an ending has to keep.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Order {
    Shard,
    Key,
}

/// A function that fails records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Site {
    /// That of the step with this index.
    Step(usize),
    Sink,
    Obstruction,
}

/// A step between the source and the sink. Times are in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// `split_each`, into at most this many parts.
    Split(u64),
    Filter,
    /// `decode_each`, to which one item in so many is malformed.
    Decode(u64),
    /// A lookup on `n` items at once, which now and then takes `slow`.
    Unordered {
        n: usize,
        slow: u64,
    },
    Buffered {
        n: usize,
        slow: u64,
    },
    /// A lookup under `buffer_by` or its like, which fails now and then if it `fails`.
    BufferBy {
        queue: Queue,
        n: usize,
        fails: bool,
    },
    /// A lookup under `map_retrying`, which now and then takes `slow`, and fails one call in `odds`.
    Retrying {
        n: usize,
        slow: u64,
        odds: u64,
    },
    /// The `chunks` of `futures`, which waits until a chunk is full.
    Chunks(usize),
    ChunksTimeout(usize),
    Batches(Batching),
    Resequence,
    /// Settles one item in so many like this.
    Fail(Verdict, u64),
    /// A second part goes to a second sink, which settles each one in a task, within this time.
    Tee(u64),
    /// The same, but the second sink collects an `AckSet` for this time.
    TeeToSet(u64),
    /// Another task polls the steps above, and sends over a channel of this size.
    Channel(usize),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Queue {
    Item,
    Key,
    Shard,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Nack,
    NackAfter,
    Unavailable,
    Drop,
    Reject,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Batching {
    pub(super) size: usize,
    pub(super) max_weight: Option<usize>,
    pub(super) group_by: Option<GroupBy>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum GroupBy {
    /// All parts of a record have one key.
    Record,
    Part,
}

/// When a fold closes: after this many items, or milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Folding {
    pub(super) items: usize,
    pub(super) wait: u64,
    /// The bound of an archive, in which an open file counts 1 KiB.
    pub(super) memory: usize,
}

/// The chunks and the calls of `process_chunks`. Times are in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Chunking {
    /// May exceed what the shards can have in flight.
    pub(super) size: usize,
    pub(super) wait: u64,
    pub(super) timeout: Option<u64>,
    /// A call hangs now and then.
    pub(super) hangs: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sink {
    /// Writes and settles each delivery, this many at once.
    Acks(usize),
    /// Writes each delivery under `handle`.
    Handle {
        n: usize,
        in_key_order: bool,
    },
    /// Writes each batch, and settles it in any of the ways.
    Commits(Batching),
    /// Writes and settles each chunk under `try_for_each_chunk`. A chunk waits for so many milliseconds to fill.
    EachChunk {
        size: usize,
        wait: u64,
    },
    Process {
        batching: Batching,
        in_order: bool,
    },
    /// Writes each chunk under `process_chunks`.
    ProcessChunks(Chunking),
    /// `process_chunks` into the table. Its positions are not exact, so a restart may repeat rows.
    ChunkPositions(Chunking),
    /// Collects an `AckSet` for each window of arrival times, which goes out by the watermark or by a timer.
    Sets {
        by_watermark: bool,
    },
    /// Stores each fold under its position.
    NamedFolds(Folding),
    /// `in_order` into the table.
    InOrder(Recipe, Batching),
    /// `buffer_by_shard` into the table.
    ByShard,
    /// `fold_by_shard` into the table.
    Folds(Folding),
    Archive(Folding),
    /// What `PostgresSink` does, on the table, with batches of this size.
    Transactions(usize),
    /// Publishes each item with its acker.
    Relay(Relaying),
}

/// What a transaction does with a batch that has no position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Recipe {
    /// Acknowledges it unwritten, as programs do that follow an earlier `docs/exactly-once.md`.
    Old,
    /// Writes its rows.
    New,
}

#[derive(Clone, Debug)]
pub(super) struct Source {
    pub(super) streams: usize,
    pub(super) max_in_flight: usize,
    pub(super) max_attempts: Option<u32>,
    pub(super) check: Check,
    /// The program has no check if the library does not ask for one.
    pub(super) avoids_check: bool,
    pub(super) letters: Letters,
    pub(super) too_old: Option<TooOld>,
    pub(super) options: Vec<Setting>,
}

/// Where records go that are given up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Letters {
    Stream,
    Function,
    /// Into errors that a filter takes out.
    FilteredErrors,
    /// Into errors that reach the sink.
    Errors,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Setting {
    FanOut,
    Bounded,
    /// The producer aggregates records.
    Aggregates,
    /// Some starts refuse aggregates, until the faults are over.
    RefuseAggregates,
    YieldHandledErrors,
    /// The program's own calls acknowledge by dropping, and some of them end it with `?`.
    AckOnDrop,
    StopAfterRejections,
}

/// What happens besides the failures of single steps and writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Weather {
    /// One process runs undisturbed, while shards split and merge.
    Calm,
    Faults,
    FaultsAndSeeks,
}

impl Plan {
    pub(super) fn draw(rng: &mut Rng) -> Self {
        loop {
            let source = Source::draw(rng);
            let steps = Step::draw_all(rng, source.max_in_flight);
            let mut plan = Self {
                starts: Starts::default(),
                limit: None,
                parallel: [false; _],
                panics: source.draw_panics(rng),
                bad_records: *rng.pick(&[None, Some(15), Some(60)]),
                shortcut: Shortcut::draw(rng),
                looks_up_in_sink: rng.one_in(2),
                obstruction: rng.one_in(3).then(|| Obstruction::draw(rng, steps.len())),
                steps,
                sink: Sink::draw(rng, source.max_in_flight),
                source,
                weather: *rng.pick(&[
                    Weather::Calm,
                    Weather::Faults,
                    Weather::Faults,
                    Weather::Faults,
                    Weather::FaultsAndSeeks,
                ]),
            };
            if plan.resumes() && plan.weather != Weather::Calm && rng.one_in(2) {
                let initial = *rng.pick(&[Initial::Horizon, Initial::Latest, Initial::Latest, Initial::Ago]);
                let leases = *rng.pick(&[Leases::Kept, Leases::Lost, Leases::InMemory]);
                let adopts = leases == Leases::Kept && rng.one_in(2);
                plan.starts = Starts { initial, leases, stops: true, adopts, recreates: false };
                plan.starts.recreates = !plan.may_forget_its_beginning() && rng.one_in(2);
            }
            if plan.is_valid() {
                if plan.can_report_overload() && rng.one_in(2) {
                    plan.limit = Some(*rng.pick(&LIMITS));
                }
                // A generator of its own lets a seed be compared with and without `parallel()`.
                let mut coins = Rng(!rng.0);
                plan.parallel = plan.parallel.map(|_| coins.one_in(2));
                return plan;
            }
        }
    }

    /// Draws a relay whose order can be judged.
    pub(super) fn draw_relay(rng: &mut Rng) -> Self {
        let steps = rng.index(3);
        loop {
            let plan = Self::draw(rng);
            if plan.ordered_relay().is_some() && plan.steps.len() >= steps {
                return plan;
            }
        }
    }

    /// Draws a pipeline that ends in `process_chunks`.
    pub(super) fn draw_chunks(rng: &mut Rng) -> Self {
        loop {
            let plan = Self::draw(rng);
            if plan.processes_chunks() {
                return plan;
            }
        }
    }

    /// Draws a pipeline whose ending has to keep an order.
    pub(super) fn draw_ordered(rng: &mut Rng) -> Self {
        loop {
            let plan = Self::draw(rng);
            if plan.requested_order().is_some() {
                return plan;
            }
        }
    }

    /// The order in which `handle`, `process` or `process_chunks` has to write, given the steps before it.
    pub(super) fn requested_order(&self) -> Option<Order> {
        use Step::{Buffered, Channel, ChunksTimeout, Filter, Resequence, Retrying, Split};
        // A second sink can bring a record back, and an obstruction or a panic can nack one between two steps.
        let has_second_sink = self.any(|step| matches!(step, Step::Tee(_) | Step::TeeToSet(_)));
        let keeps_order = |step: &Step| match step {
            Split(_) | Filter => self.panics.is_none(),
            _ => matches!(step, Buffered { .. } | ChunksTimeout(_) | Channel(_)),
        };
        let resequencer = self.steps.iter().rposition(|step| *step == Resequence);
        let first = resequencer.map_or(0, |at| at + 1);
        let is_obstructed = matches!(
            self.obstruction,
            Some(Obstruction::Fails { at, .. } | Obstruction::Holds { at, .. }) if at >= first
        );
        if has_second_sink || is_obstructed {
            return None;
        }
        let later = &self.steps[first..];
        let is_resequenced = resequencer.is_some() && later.iter().all(keeps_order);
        let has_lookups = later.iter().any(|step| matches!(step, Retrying { .. }))
            && later.iter().all(|step| keeps_order(step) || matches!(step, Retrying { .. }))
            && !self.has(Setting::RefuseAggregates);
        match self.sink {
            Sink::Handle { in_key_order: true, .. } => (is_resequenced || has_lookups).then_some(Order::Key),
            Sink::Process { batching, .. } if batching.group_by.is_some() => None,
            Sink::Process { batching, .. } if batching.max_weight.is_some() && self.panics.is_some() => None,
            Sink::Handle { n: 1, .. } | Sink::Process { .. } | Sink::ProcessChunks(_) | Sink::ChunkPositions(_) => {
                is_resequenced.then_some(Order::Shard)
            }
            _ => None,
        }
    }

    /// Whether a step resequences: `resequence`, or one that keeps the order of the shard behind `map_retrying` (A16).
    pub(super) fn has_resequencer(&self) -> bool {
        let mut later = self.steps.iter().skip_while(|step| !matches!(step, Step::Retrying { .. })).peekable();
        let ends_in_order = later.peek().is_some() && matches!(self.sink, Sink::Process { in_order: true, .. });
        self.any(|step| step == Step::Resequence)
            || ends_in_order
            || later.any(|step| matches!(step, Step::BufferBy { queue: Queue::Shard, .. }))
    }

    /// Whether a keyed step follows a `map_retrying` that cannot keep its order, which is refused (A16).
    fn loses_key_order(&self) -> bool {
        // Whether the items have passed `map_retrying` since the last resequencer, and a channel since then.
        let (mut is_shuffled, mut is_out_of_reach) = (false, false);
        for step in &self.steps {
            match step {
                Step::Resequence | Step::BufferBy { queue: Queue::Shard, .. } => {
                    (is_shuffled, is_out_of_reach) = (false, false);
                }
                Step::Retrying { .. } => is_shuffled = true,
                Step::Channel(_) => is_out_of_reach |= is_shuffled,
                Step::BufferBy { queue: Queue::Item, .. } if is_shuffled => return true,
                Step::BufferBy { .. } if is_out_of_reach => return true,
                _ => {}
            }
        }
        is_out_of_reach && matches!(self.sink, Sink::Handle { in_key_order: true, .. })
    }

    /// The sink, if it is a relay that gets the first attempts of each shard in their order.
    pub(super) fn ordered_relay(&self) -> Option<Relaying> {
        use Step::{BufferBy, Buffered, Channel, ChunksTimeout, Filter, Resequence, Split, Tee};
        let Sink::Relay(relaying) = self.sink else { return None };
        let keeps_order = |step: &Step| match step {
            BufferBy { queue, .. } => *queue == Queue::Shard,
            _ => matches!(
                step,
                Split(_) | Filter | Buffered { .. } | ChunksTimeout(_) | Resequence | Tee(_) | Channel(_)
            ),
        };
        // Later records overtake a refused aggregate, whose keys are unknown.
        let is_undisturbed =
            self.obstruction.is_none() && self.panics.is_none() && !self.has(Setting::RefuseAggregates);
        (is_undisturbed && self.steps.iter().all(keeps_order)).then_some(relaying)
    }

    /// Whether the program keeps the rules of the API. One that breaks them loses records or is refused, as documented.
    fn is_valid(&self) -> bool {
        let fits_sink = match self.sink {
            // A position does not name its stream, and the shards of both streams have the same names.
            Sink::Archive(_) | Sink::ChunkPositions(_) => self.source.streams == 1,
            // The position of a part must not be stored (Z4).
            Sink::ByShard => !self.any(|step| matches!(step, Step::Split(_) | Step::Tee(_) | Step::TeeToSet(_))),
            Sink::InOrder(Recipe::Old, batching) => batching.group_by != Some(GroupBy::Part),
            // A relay retries in its sink, where no attempt fails, so the alarm comes from the publisher (P4).
            Sink::Relay(_) => !matches!(self.obstruction, Some(Obstruction::Sink { .. })),
            _ => true,
        };
        // A start that lies after the stop is refused.
        let has_range = !(self.has(Setting::Bounded) && self.starts.initial == Initial::Ago);
        fits_sink && has_range && !self.loses_key_order()
    }

    /// Whether filters drop their records inside `ack_on_drop`. Only `filter_acking` survives a panic.
    pub(super) fn filters_in_scopes(&self) -> bool {
        self.has(Setting::AckOnDrop) && self.panics.is_none() && self.obstruction.is_none()
    }

    pub(super) fn processes_chunks(&self) -> bool {
        matches!(self.sink, Sink::ProcessChunks(_) | Sink::ChunkPositions(_))
    }

    fn can_report_overload(&self) -> bool {
        matches!(self.sink, Sink::Handle { .. } | Sink::Process { .. } | Sink::InOrder(..) | Sink::Transactions(_))
            || self.processes_chunks()
            || self.any(|step| matches!(step, Step::Retrying { .. }))
    }

    pub(super) fn uses_blocking_pool(&self) -> bool {
        let decodes = |(step, is_parallel)| is_parallel && matches!(step, Step::Split(_) | Step::Decode(_));
        matches!(self.sink, Sink::Archive(_)) || self.steps.iter().copied().zip(self.parallel).any(decodes)
    }

    pub(super) fn has(&self, setting: Setting) -> bool {
        self.source.options.contains(&setting)
    }

    pub(super) fn any(&self, is_so: impl Fn(Step) -> bool) -> bool {
        self.steps.iter().copied().any(is_so)
    }

    /// Whether a step holds items until later ones come.
    pub(super) fn has_chunks(&self) -> bool {
        self.any(|step| matches!(step, Step::Chunks(_)))
    }

    /// Whether the program's own code holds deliveries, which it drops when it ends.
    pub(super) fn may_drop_deliveries(&self) -> bool {
        let is_of_library = |step| {
            use Step::{Decode, Fail, Filter, Resequence, Retrying, Split};
            matches!(step, Split(_) | Filter | Decode(_) | Retrying { .. } | Resequence | Fail(..))
        };
        let is_own = matches!(self.sink, Sink::Acks(_) | Sink::Commits(_) | Sink::ByShard | Sink::Relay(_));
        is_own || self.any(|step| !is_of_library(step)) || matches!(self.obstruction, Some(Obstruction::Holds { .. }))
    }

    /// Whether the error is the documented end of a wait for a chunk that cannot fill (A12), or of a run of
    /// rejections (A13), or of a start that cannot tell where to begin (Z1).
    pub(super) fn explains(&self, error: &KinesisError) -> bool {
        let is_run = self.has(Setting::StopAfterRejections) && error.to_string().contains("stop_after_rejections");
        match error {
            KinesisError::Invalid { what: "pipeline", .. } => self.has_chunks() || is_run,
            KinesisError::Invalid { what: "initial_position", .. } => self.may_forget_its_beginning(),
            KinesisError::Invalid { what: "sink", problem } if problem.contains("restored") => {
                self.starts.adopts || self.starts.initial != Initial::Horizon
            }
            KinesisError::Invalid { what: "sink", problem } => {
                problem.contains("deadlock") && self.weather != Weather::Calm
            }
            // The end of the run judges these.
            KinesisError::Incomplete { .. } | KinesisError::NothingSucceeded { .. } => self.has(Setting::Bounded),
            KinesisError::StreamRecreated { .. } | KinesisError::CheckpointLost { .. } => self.starts.recreates,
            _ => false,
        }
    }

    /// Whether only the leases know where the consumer began, and may not last (Z1).
    pub(super) fn may_forget_its_beginning(&self) -> bool {
        !self.has_own_sink() && self.starts.initial != Initial::Horizon && self.starts.leases != Leases::Kept
    }

    /// Whether the sink is an exactly-once sink of the library.
    pub(super) fn has_own_sink(&self) -> bool {
        matches!(self.sink, Sink::Archive(_) | Sink::Transactions(_))
    }

    /// Whether the sink says where a shard resumes.
    pub(super) fn resumes(&self) -> bool {
        self.has_exact_positions() || matches!(self.sink, Sink::ChunkPositions(_))
    }

    /// Whether the sink waits for the earlier records of a shard, so that its positions cover all that it writes (Z4).
    pub(super) fn has_exact_positions(&self) -> bool {
        matches!(
            self.sink,
            Sink::InOrder(..) | Sink::ByShard | Sink::Folds(_) | Sink::Archive(_) | Sink::Transactions(_)
        )
    }

    /// Whether the sink gets each item once.
    pub(super) fn is_exactly_once(&self) -> bool {
        let has_several_keys = matches!(self.sink, Sink::InOrder(_, Batching { group_by: Some(GroupBy::Part), .. }))
            && self.any(|step| matches!(step, Step::Split(_)));
        self.has_exact_positions() && !has_several_keys
    }

    /// Whether the sink gets the items of a shard in their order.
    pub(super) fn is_ordered(&self) -> bool {
        self.is_exactly_once() && !matches!(self.sink, Sink::Folds(_))
    }

    /// The functions that can fail a bad record.
    pub(super) fn sites(&self) -> Vec<Site> {
        let can_fail = |step: Step| match step {
            Step::Split(_) | Step::Filter => self.panics.is_some() && self.source.survives_panics(),
            Step::Fail(verdict, _) => !matches!(verdict, Verdict::NackAfter | Verdict::Unavailable),
            Step::BufferBy { fails, .. } => fails,
            _ => matches!(step, Step::Decode(_) | Step::Retrying { .. } | Step::Tee(_) | Step::TeeToSet(_)),
        };
        (0..self.steps.len()).filter(|at| can_fail(self.steps[*at])).map(Site::Step).chain([Site::Sink]).collect()
    }

    /// Whether the function at this site can fail a record only by a panic.
    pub(super) fn panics_at(&self, site: Site) -> bool {
        matches!(site, Site::Step(at) if matches!(self.steps[at], Step::Split(_) | Step::Filter))
    }

    /// Whether dead letters need a check. A sink of the library knows its own faults, but not those of earlier steps.
    pub(super) fn needs_check(&self) -> bool {
        let is_failure = |verdict| matches!(verdict, Verdict::Nack | Verdict::Drop);
        let can_fail = |step| match step {
            Step::Fail(verdict, _) => is_failure(verdict),
            Step::BufferBy { fails, .. } => fails || self.panics.is_some(),
            _ => matches!(step, Step::Retrying { .. } | Step::Tee(_) | Step::TeeToSet(_)),
        };
        let is_obstructed = matches!(self.obstruction, Some(Obstruction::Fails { verdict, .. }) if is_failure(verdict));
        !self.has_own_sink() || self.any(can_fail) || is_obstructed
    }

    /// Whether a last attempt gets a write of its own. In a plain chunk, that holds only without a resequencer, a keyed
    /// step or `chunks`, and against the records of its own stream (A7).
    pub(super) fn isolates_last_attempts(&self) -> bool {
        let gathers = |step| matches!(step, Step::Resequence | Step::BufferBy { .. } | Step::Chunks(_));
        match self.sink {
            Sink::EachChunk { .. } => self.source.streams == 1 && !self.any(gathers),
            // `BatchFailures::all` halves only a batch that has a retry.
            _ => !self.halves() || self.source.max_attempts != Some(1),
        }
    }

    /// Whether the library halves the calls of the sink that fail (A8).
    pub(super) fn halves(&self) -> bool {
        matches!(self.sink, Sink::Process { .. } | Sink::InOrder(..) | Sink::Transactions(_)) || self.processes_chunks()
    }

    /// Whether the pipeline can make the library read a shard again (A10, Z6).
    pub(super) fn may_rewind(&self) -> bool {
        self.resumes()
            || matches!(self.sink, Sink::Sets { .. } | Sink::NamedFolds(_))
            || self.any(|step| matches!(step, Step::TeeToSet(_)))
    }

    /// Whether nothing but the sink gives an item back.
    pub(super) fn only_the_sink_fails(&self) -> bool {
        let fails = |step| {
            matches!(
                step,
                Step::Fail(..)
                    | Step::Decode(_)
                    | Step::Retrying { .. }
                    | Step::Tee(_)
                    | Step::TeeToSet(_)
                    | Step::BufferBy { fails: true, .. }
            )
        };
        self.weather == Weather::Calm && !self.any(fails) && self.obstruction.is_none() && self.panics.is_none()
    }
}

impl Source {
    fn draw(rng: &mut Rng) -> Self {
        let letters = *rng.pick(&[Letters::Stream, Letters::Function, Letters::FilteredErrors, Letters::Errors]);
        let old =
            if matches!(letters, Letters::Stream | Letters::Function) { TooOld::DeadLetter } else { TooOld::Skip };
        let odds = [
            (Setting::FanOut, 5),
            (Setting::Bounded, 5),
            (Setting::Aggregates, 4),
            (Setting::YieldHandledErrors, 5),
            (Setting::AckOnDrop, 5),
            (Setting::StopAfterRejections, 3),
        ];
        let mut source = Self {
            streams: 1 + usize::from(rng.one_in(5)),
            max_in_flight: *rng.pick(&[4, 12, 40, 10_000]),
            max_attempts: *rng.pick(&[None, None, None, None, Some(1), Some(3)]),
            check: Check::draw(rng),
            avoids_check: rng.one_in(2),
            letters,
            too_old: rng.one_in(10).then_some(old),
            options: odds.into_iter().filter(|(_, odds)| rng.one_in(*odds)).map(|(setting, _)| setting).collect(),
        };
        if source.options.contains(&Setting::Aggregates) && rng.one_in(3) {
            source.options.push(Setting::RefuseAggregates);
        }
        if source.has_dead_letters() && rng.one_in(3) {
            source.max_attempts = Some(*rng.pick(&[1, 3]));
        }
        source
    }

    fn has_dead_letters(&self) -> bool {
        matches!(self.letters, Letters::Stream | Letters::Function)
    }

    /// Whether a record that is given up stays unsettled until an operator deploys dead letters (L12).
    pub(super) fn needs_dead_letters(&self) -> bool {
        !self.has_dead_letters()
    }

    /// Whether a panic is a failure of its call (A15).
    pub(super) fn survives_panics(&self) -> bool {
        self.has_dead_letters()
    }

    /// Panics are rare if each one ends the program.
    fn draw_panics(&self, rng: &mut Rng) -> Option<u64> {
        if self.survives_panics() { *rng.pick(&[None, Some(6), Some(40)]) } else { rng.one_in(10).then_some(150) }
    }
}

impl Obstruction {
    fn draw(rng: &mut Rng, steps: usize) -> Self {
        let at = rng.index(steps + 1);
        match rng.below(5) {
            0..2 => Self::Fails { at, verdict: *rng.pick(&VERDICTS) },
            2 => Self::Holds { at, n: *rng.pick(&[1, 8]) },
            _ => Self::Sink { failure: *rng.pick(&[Failure::Down, Failure::Bug]), is_alone: rng.one_in(2) },
        }
    }
}

impl Step {
    /// Later splits make fewer parts once a record has many, which keeps a run short.
    fn draw_all(rng: &mut Rng, max_in_flight: usize) -> Vec<Self> {
        let (count, mut parts) = (rng.index(MOST_STEPS + 1), 1);
        let draw = |_| match Self::draw(rng, max_in_flight) {
            Self::Split(most) => {
                let most = most.min(MOST_PARTS / parts);
                parts *= most;
                Self::Split(most)
            }
            other => other,
        };
        (0..count).map(draw).collect()
    }

    fn draw(rng: &mut Rng, max_in_flight: usize) -> Self {
        let (n, slow) = (*rng.pick(&[2, 8, 64]), *rng.pick(&[300, 1_500, 5_000, 40_000]));
        match rng.below(27) {
            0..5 => Self::Split(*rng.pick(&[2, 3, 9])),
            5 => Self::Filter,
            6..9 => Self::Unordered { n, slow },
            9 => Self::Buffered { n, slow },
            10 => {
                Self::BufferBy { queue: *rng.pick(&[Queue::Item, Queue::Key, Queue::Shard]), n, fails: rng.one_in(2) }
            }
            11 => Self::Chunks(2 + rng.index(6)),
            12 => Self::ChunksTimeout(n),
            13 => Self::Batches(Batching::draw(rng, max_in_flight)),
            14 => Self::Resequence,
            15..19 => Self::Fail(*rng.pick(&VERDICTS), *rng.pick(&[6, 25])),
            19 => Self::Tee(slow.min(4_000)),
            20 => Self::TeeToSet(slow.min(4_000)),
            21 => Self::Decode(*rng.pick(&[6, 25])),
            22 => Self::Channel(n),
            _ => Self::Retrying { n, slow, odds: *rng.pick(&[4, 25]) },
        }
    }
}

impl Batching {
    fn draw(rng: &mut Rng, max_in_flight: usize) -> Self {
        Self {
            size: (max_in_flight / 2).min(*rng.pick(&[1, 3, 5, 20])),
            max_weight: rng.one_in(4).then(|| 2 + rng.index(10)),
            group_by: *rng.pick(&[None, None, None, Some(GroupBy::Record), Some(GroupBy::Part)]),
        }
    }
}

impl Chunking {
    fn draw(rng: &mut Rng) -> Self {
        Self {
            size: *rng.pick(&[1, 3, 5, 20, 1_000]),
            wait: *rng.pick(&[0, 50, 2_000, 8_000]),
            timeout: rng.one_in(2).then(|| *rng.pick(&[400, 5_000, 30_000])),
            hangs: rng.one_in(2),
        }
    }
}

impl Sink {
    fn draw(rng: &mut Rng, max_in_flight: usize) -> Self {
        let batching = Batching::draw(rng, max_in_flight);
        let (items, wait) = (*rng.pick(&[1, 4, 15, 1_000]), *rng.pick(&[300, 2_000, 8_000]));
        let folding = Folding { items, wait, memory: *rng.pick(&[2_060, 4_200, usize::MAX]) };
        match rng.below(38) {
            0 => Self::Acks(*rng.pick(&[1, 8])),
            1 => Self::Commits(batching),
            2..4 => Self::Process { batching, in_order: rng.one_in(3) },
            4 => Self::Sets { by_watermark: !rng.one_in(3) },
            5 => Self::NamedFolds(folding),
            6..11 => Self::InOrder(*rng.pick(&[Recipe::Old, Recipe::New]), batching),
            11..13 => Self::ByShard,
            13..15 => Self::Folds(folding),
            15..18 => Self::Transactions(batching.size),
            18..21 => Self::Archive(folding),
            21..23 => Self::Relay(Relaying::draw(rng)),
            23..27 => Self::EachChunk { size: batching.size, wait: *rng.pick(&[0, 50, 2_000]) },
            30..36 => Self::ProcessChunks(Chunking::draw(rng)),
            36..38 => Self::ChunkPositions(Chunking::draw(rng)),
            _ => Self::Handle { n: *rng.pick(&[1, 8]), in_key_order: rng.one_in(2) },
        }
    }
}
