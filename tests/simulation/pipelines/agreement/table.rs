//! Cases by endings: with the same function and batches of one, each ending has the same outcome (A7, B6, B9, L9).
//!
//! A cell may differ from its row only by a rule of Semantics, which stands beside it.

use std::{
    convert::Infallible,
    future::{pending, ready},
    panic::AssertUnwindSafe,
};

use futures::{FutureExt, StreamExt, future::LocalBoxFuture, stream};
use tokio::time::{Duration, sleep, timeout};

use self::Ending::{Database, EachChunk, Handle, Process, ProcessChunks};
use crate::{
    DeliveryStreamExt, HandlerError, KinesisError, KinesisStream, TryChunkStreamExt,
    simulation::{
        model::{
            harness::{Harness, millis, reliable, seconds, works},
            script::{Fault, Rule},
            scripted_table::TableOp,
        },
        pipelines::steps::{Item, Items, Transactions, index, items, look_up, split},
    },
    sinks::database::recovery::FaultKind,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ending {
    Handle,
    Process,
    ProcessChunks,
    EachChunk,
    Database,
}

/// What the function does with an item, after 100 ms.
#[derive(Clone, Copy)]
enum Answer {
    Write,
    WriteAfter(u64),
    Fail,
    RejectAfter(u64),
    Unavailable,
    Overloaded,
    Hang,
    Panic,
}

/// What happens to the subscription after a second.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Event {
    None,
    Close,
    CloseWithoutStore,
    Failure,
}

/// The state at the moment at which an ending returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Cell<'a> {
    result: &'a str,
    seconds: u128,
    dead_letters: usize,
    checkpoint: &'a str,
}

const fn cell(result: &'static str, seconds: u128, checkpoint: &'static str) -> Cell<'static> {
    Cell { result, seconds, dead_letters: 0, checkpoint }
}

const WAITS: Cell = cell("waits", 100, "");

/// The endings that differ from their row, the rule that says so, and their cell.
type Exception = (&'static [Ending], &'static str, Cell<'static>);

/// A row of the table. The stream has the records `a0` to `a4`.
struct Case {
    settings: fn(KinesisStream) -> KinesisStream,
    steps: fn(Items) -> Items,
    event: Event,
    answer: fn(&Item) -> Answer,
}

const PLAIN: Case =
    Case { settings: |stream| stream, steps: |items| items, event: Event::None, answer: |_| Answer::Write };

impl Case {
    async fn call(&self, item: &Item) -> Result<(), Answer> {
        sleep(millis(100)).await;
        let answer = (self.answer)(item);
        match answer {
            Answer::WriteAfter(time) | Answer::RejectAfter(time) => sleep(seconds(time)).await,
            Answer::Hang => pending().await,
            Answer::Panic => panic!("the function panics"),
            _ => {}
        }
        if matches!(answer, Answer::Write | Answer::WriteAfter(_)) { Ok(()) } else { Err(answer) }
    }

    async fn handle(&self, item: &Item) -> anyhow::Result<()> {
        self.call(item).await.map_err(|answer| match answer {
            Answer::RejectAfter(_) => HandlerError::reject("malformed").into(),
            Answer::Unavailable => HandlerError::unavailable("down").into(),
            Answer::Overloaded => HandlerError::overloaded("busy").into(),
            _ => anyhow::anyhow!("failed"),
        })
    }

    async fn settle(&self, chunk: Vec<Item>) -> Result<(), KinesisError> {
        for item in chunk {
            match self.call(&item).await {
                Ok(()) => item.ack(),
                Err(Answer::RejectAfter(_)) => item.reject("malformed"),
                Err(Answer::Unavailable) => item.unavailable("down"),
                Err(Answer::Overloaded) => item.nack_after(seconds(1)),
                Err(_) => item.nack_because("failed"),
            }
        }
        Ok(())
    }

    fn run<'a>(
        &'a self,
        ending: Ending,
        items: Items,
        database: &'a Transactions,
    ) -> LocalBoxFuture<'a, Result<(), KinesisError>> {
        match ending {
            Handle => items.handle(1, async move |item| self.handle(item).await).boxed_local(),
            Process => {
                let batches = items.batches(1).unwrap();
                batches.process(1, move |batch| async move { self.handle(&batch.deliveries()[0]).await }).boxed_local()
            }
            ProcessChunks => {
                let chunks = items.try_chunks_timeout(1, millis(50));
                chunks.process_chunks(move |rows| async move { self.handle(&rows.deliveries()[0]).await }).boxed_local()
            }
            EachChunk => {
                items.try_chunks_timeout(1, millis(50)).try_for_each_chunk(|chunk| self.settle(chunk)).boxed_local()
            }
            Database => {
                let written = database.sink.write(items, async move |pending, rows| {
                    pending.rows = vec![rows[0].payload().clone()];
                    let fault = |answer| match answer {
                        Answer::RejectAfter(_) => FaultKind::Rejected,
                        Answer::Unavailable => FaultKind::Outage,
                        Answer::Overloaded => FaultKind::Overloaded(Duration::ZERO),
                        _ => FaultKind::Unknown,
                    };
                    self.call(&rows[0]).await.map_err(|answer| fault(answer).with_reason("failed"))
                });
                written.boxed_local()
            }
        }
    }

    /// Runs the case under one ending, and returns a description of the difference from the `expected` cell.
    #[expect(clippy::future_not_send, reason = "the endings are boxed without `Send`")]
    async fn difference(&self, ending: Ending, expected: Cell<'_>) -> Option<String> {
        let (harness, database) = (Harness::new(&["a"]), Transactions::one_by_one());
        harness.kinesis.put("a", 5);
        let stream = (self.settings)(reliable());
        let instance = harness.instance("me");
        let subscription = instance.subscribe(if ending == Database { database.resumes(stream) } else { stream }).await;
        // A store that answers at once would hide a return that comes before the last write.
        let store = &instance.table.script;
        store.plan(Rule::on(TableOp::Checkpoint).always(), Fault::Delay(millis(20)));
        let (context, event) = (std::sync::Arc::clone(subscription.context()), self.event);
        let disturb = async {
            sleep(seconds(1)).await;
            if event == Event::CloseWithoutStore {
                store.plan_first(Rule::everything(), Fault::Hang);
            }
            match event {
                Event::None => {}
                Event::Close | Event::CloseWithoutStore => _ = context.close().await,
                Event::Failure => context.fail(KinesisError::invalid("stream", "deleted")),
            }
            pending::<Infallible>().await
        };
        let pipeline = AssertUnwindSafe(self.run(ending, (self.steps)(items(subscription)), &database)).catch_unwind();
        let result = tokio::select! {
            biased;
            result = timeout(seconds(100), pipeline) => result,
            never = disturb => match never {},
        };
        let result = match result {
            Err(_) => "waits".to_owned(),
            Ok(Err(_)) => "panic".to_owned(),
            Ok(Ok(Ok(()))) => "ok".to_owned(),
            Ok(Ok(Err(error))) => match error {
                KinesisError::Invalid { .. } => "invalid".to_owned(),
                KinesisError::Incomplete { .. } => "incomplete".to_owned(),
                KinesisError::AttemptsSpent { .. } => "spent".to_owned(),
                KinesisError::Store { .. } => "store".to_owned(),
                other => other.to_string(),
            },
        };
        let checkpoint = harness.checkpoint("a").await;
        let checkpoint = checkpoint.strip_prefix("after ").filter(|_| result != "waits").unwrap_or_default();
        let (seconds, dead_letters) = (harness.millis() / 1_000, harness.kinesis.written().len());
        let found = Cell { result: &result, seconds, dead_letters, checkpoint };
        (found != expected).then(|| format!("{ending:?}: {found:?}, not {expected:?}"))
    }

    #[expect(clippy::future_not_send, reason = "the endings are boxed without `Send`")]
    async fn check(self, row: Cell<'_>, exceptions: &[Exception]) {
        let mut differences = Vec::new();
        for ending in [Handle, Process, ProcessChunks, EachChunk, Database] {
            let exception = exceptions.iter().find(|(endings, ..)| endings.contains(&ending));
            let (rule, expected) = exception.map_or(("the row", row), |(_, rule, cell)| (*rule, *cell));
            let difference = Box::pin(self.difference(ending, expected)).await;
            differences.extend(difference.map(|difference| format!("by {rule}, {difference}")));
        }
        assert!(differences.is_empty(), "{}", differences.join("\n"));
    }
}

/// Makes a test of each row.
macro_rules! table {
    ($($name:ident: $case:expr => $row:expr $(, except $($exception:expr),+)?;)+) => {$(
        #[tokio::test(start_paused = true)]
        async fn $name() {
            $case.check($row, &[$($($exception),+)?]).await;
        }
    )+};
}

fn job(stream: KinesisStream) -> KinesisStream {
    stream.stop_at_tip()
}

fn with_dead_letters(stream: KinesisStream) -> KinesisStream {
    stream.dead_letter("dead").max_attempts(2).sink_check(works)
}

fn until_a_second(items: Items) -> Items {
    items.take_until(sleep(seconds(1))).boxed()
}

fn three(items: Items) -> Items {
    items.take(3).boxed()
}

fn resequenced(items: Items) -> Items {
    items.resequence().boxed()
}

/// A lookup that takes 100 ms, and whose service is down for the records from `down_from` on.
fn looked_up(items: Items, down_from: usize) -> Items {
    let find = async move |item: &Item| {
        sleep(millis(100)).await;
        if index(item) < down_from { Ok(item.payload().clone()) } else { Err(HandlerError::unavailable("down")) }
    };
    items.map_retrying(8, find).boxed()
}

/// A combinator of another crate, which holds `a4` for so many seconds.
fn held_up(items: Items, time: u64) -> Items {
    look_up(items, 8, move |item| seconds(if index(item) == 4 { time } else { 0 }))
}

/// Yields an error in place of `a3`.
fn failing(items: Items) -> Items {
    let check = |item: Item| {
        if index(&item) < 3 {
            return Ok(item);
        }
        item.nack_after(seconds(60));
        Err(KinesisError::invalid("record", "malformed"))
    };
    items.map(move |item| item.and_then(check)).boxed()
}

fn failing_after_a_second(items: Items) -> Items {
    let error = sleep(seconds(1)).map(|()| Err(KinesisError::invalid("record", "malformed")));
    stream::select(items, error.into_stream()).boxed()
}

/// The answer for `a2` and the records after it.
fn from_third(item: &Item, answer: Answer) -> Answer {
    if index(item) >= 2 { answer } else { Answer::Write }
}

/// The answer for `a4`.
fn last(item: &Item, answer: Answer) -> Answer {
    if index(item) == 4 { answer } else { Answer::Write }
}

const BATCHES: &[Ending] = &[Process, ProcessChunks, Database];
const TIMES_OUT: &str = "Z6: a transaction has a timeout";

table! {
    a_job_ends: Case { settings: job, ..PLAIN } => cell("ok", 0, "a4");
    take_ends_the_input: Case { steps: three, ..PLAIN } => cell("ok", 0, "a2");
    take_until_ends_the_input: Case { steps: until_a_second, ..PLAIN } => cell("ok", 1, "a4");
    a_close_ends_the_input: Case { event: Event::Close, ..PLAIN } => cell("ok", 1, "a4");
    the_store_is_down_at_a_close: Case { event: Event::CloseWithoutStore, ..PLAIN } => cell("store", 25, "");
    the_subscription_fails: Case { event: Event::Failure, ..PLAIN } => cell("invalid", 1, "a4");

    the_subscription_fails_behind_a_filter_for_errors:
        Case { steps: |items| items.filter(|item| ready(item.is_ok())).boxed(), event: Event::Failure, ..PLAIN }
        => cell("invalid", 1, "a4");

    the_input_yields_an_error: Case { steps: failing, ..PLAIN } => cell("invalid", 0, "a2");

    the_input_yields_an_error_while_a_call_hangs:
        Case { steps: failing_after_a_second, answer: |item| last(item, Answer::Hang), ..PLAIN }
        => cell("invalid", 21, "a3"),
        except (&[EachChunk], "L9", WAITS), (&[Database], TIMES_OUT, cell("invalid", 10, "a3"));

    the_subscription_fails_while_a_call_hangs:
        Case { event: Event::Failure, answer: |item| last(item, Answer::Hang), ..PLAIN }
        => cell("invalid", 1, "a3"), except (&[EachChunk], "L9", WAITS);

    a_combinator_drops_the_subscription_during_a_call:
        Case { steps: |items| items.take(1).chain(stream::empty()).boxed(), ..PLAIN } => cell("ok", 0, "a0");

    the_function_panics: Case { answer: |item| last(item, Answer::Panic), ..PLAIN } => cell("panic", 0, "a3");

    a_record_fails_once:
        Case {
            settings: job,
            answer: |item| if item.attempt() == 1 { last(item, Answer::Fail) } else { Answer::Write },
            ..PLAIN
        }
        => cell("ok", 1, "a4");

    a_record_always_fails:
        Case { settings: |stream| job(with_dead_letters(stream)), answer: |item| last(item, Answer::Fail), ..PLAIN }
        => Cell { dead_letters: 1, ..cell("ok", 1, "a4") };

    a_record_is_rejected:
        Case {
            settings: |stream| job(with_dead_letters(stream)),
            answer: |item| last(item, Answer::RejectAfter(0)),
            ..PLAIN
        }
        => Cell { dead_letters: 1, ..cell("ok", 0, "a4") };

    a_record_is_rejected_without_dead_letters:
        Case { answer: |item| last(item, Answer::RejectAfter(0)), ..PLAIN } => cell("spent", 0, "a3");

    a_record_is_rejected_during_a_close:
        Case {
            settings: with_dead_letters,
            event: Event::Close,
            answer: |item| last(item, Answer::RejectAfter(2)),
            ..PLAIN
        }
        => Cell { dead_letters: 1, ..cell("ok", 2, "a4") };

    a_call_ends_during_a_close:
        Case { event: Event::Close, answer: |item| last(item, Answer::WriteAfter(8)), ..PLAIN } => cell("ok", 8, "a4");

    a_call_hangs_at_a_close:
        Case { event: Event::Close, answer: |item| last(item, Answer::Hang), ..PLAIN }
        => cell("ok", 21, "a3"), except (&[EachChunk], "L9", WAITS), (&[Database], TIMES_OUT, cell("ok", 10, "a3"));

    slow_calls_go_on_after_take_until:
        Case { steps: |items| until_a_second(looked_up(items, 5)), answer: |_| Answer::WriteAfter(8), ..PLAIN }
        => cell("ok", 40, "a4");

    slow_calls_go_on_after_take_until_before_a_lookup:
        Case { steps: |items| looked_up(until_a_second(items), 5), answer: |_| Answer::WriteAfter(8), ..PLAIN }
        => cell("ok", 40, "a4");

    a_call_hangs_after_take_until:
        Case { steps: until_a_second, answer: |item| last(item, Answer::Hang), ..PLAIN }
        => cell("ok", 21, "a3"), except (&[EachChunk], "L9", WAITS);

    a_call_hangs_after_take_until_before_a_lookup:
        Case {
            steps: |items| looked_up(until_a_second(items), 5),
            answer: |item| from_third(item, Answer::Hang),
            ..PLAIN
        }
        => cell("ok", 21, "a1"), except (&[EachChunk], "L9", WAITS);

    a_call_hangs_after_take_until_before_a_split:
        Case { steps: |items| split(until_a_second(items), 3), answer: |item| from_third(item, Answer::Hang), ..PLAIN }
        => cell("ok", 21, "a1"), except (&[EachChunk], "L9", WAITS);

    the_sink_is_down_after_take_until:
        Case { steps: until_a_second, answer: |item| last(item, Answer::Unavailable), ..PLAIN }
        => cell("ok", 1, "a3"), except (&[Database], "B9: retries in place continue", cell("ok", 21, "a3"));

    the_sink_is_down_after_take_until_and_resequence:
        Case {
            steps: |items| resequenced(until_a_second(items)),
            answer: |item| last(item, Answer::Unavailable),
            ..PLAIN
        }
        => cell("ok", 21, "a3"),
        except (&[Handle, EachChunk], "B9: a whole record is left to the next start", cell("ok", 1, "a3"));

    the_sink_is_overloaded_after_take_until:
        Case { steps: until_a_second, answer: |item| last(item, Answer::Overloaded), ..PLAIN }
        => cell("ok", 21, "a3"), except (&[EachChunk], "B15: it does not retry", cell("ok", 1, "a3"));

    a_lookup_is_down_after_take_until:
        Case { steps: |items| looked_up(until_a_second(items), 4), ..PLAIN }
        => cell("ok", 21, "a3"), except (&[EachChunk], "B9: its items can be of any type", WAITS);

    a_combinator_holds_an_item_for_long_after_take_until:
        Case { steps: |items| held_up(looked_up(until_a_second(items), 5), 30), ..PLAIN } => cell("ok", 30, "a4");

    a_call_hangs_after_take:
        Case { steps: three, answer: |item| from_third(item, Answer::Hang), ..PLAIN }
        => WAITS, except (&[Handle], "B9", cell("incomplete", 20, "a1"));

    the_sink_is_down_after_take_and_resequence:
        Case { steps: |items| resequenced(three(items)), answer: |item| from_third(item, Answer::Unavailable), ..PLAIN }
        => cell("incomplete", 0, "a1"), except (BATCHES, "B9: retries in place continue", WAITS);

    a_record_fails_once_after_take_and_resequence:
        Case {
            steps: |items| resequenced(three(items)),
            answer: |item| if item.attempt() == 1 { from_third(item, Answer::Fail) } else { Answer::Write },
            ..PLAIN
        }
        => cell("incomplete", 0, "a1"), except (BATCHES, "B9: retries in place continue", cell("ok", 1, "a2"));
}
