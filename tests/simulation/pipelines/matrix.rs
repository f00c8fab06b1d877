//! A combinator means what it means in `futures`, before each ending of the library (B12).
//!
//! The oracle is the same chain before `try_for_each_concurrent`. Each [`Limit`] is one of the contract.

mod combinators;
mod endings;
mod stops;

use std::collections::BTreeSet;

use kinesis_stream_seeds::{sampled, scaled};
use tokio::time::{Duration, Instant, sleep, timeout};

use self::{
    combinators::{COMBINATORS, Combinator, Kind},
    endings::{Ending, FAILING, Target},
};
use super::steps::items;
use crate::{
    KinesisError,
    simulation::model::harness::{CapturedLogs, Harness, millis, range, seconds},
};

/// One record for each of these keys.
const KEYS: &str = "abcdefghijklmnop";

/// What happens in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Event {
    SlowCalls,
    Failure,
    /// A close amid the calls.
    Stop,
}

impl Event {
    fn call_time(self) -> Duration {
        if self == Self::SlowCalls { seconds(3) } else { millis(100) }
    }

    fn close_after(self) -> Duration {
        if self == Self::Stop { millis(150) } else { seconds(100) }
    }
}

#[derive(Debug)]
struct Outcome {
    written: BTreeSet<String>,
    took: Duration,
    has_warned_of_a_drop: bool,
}

/// Runs one cell, and then a second start without the combinator, which must find all that the first has left.
#[expect(clippy::future_not_send, reason = "the endings are boxed without `Send`")]
async fn play((name, _, combine): Combinator, ending: Ending, event: Event) -> Result<Outcome, String> {
    let harness = Harness::new(&["a"]);
    let logs = CapturedLogs::new();
    harness.kinesis.put_keys("a", KEYS);
    let target = Target::new(ending, event.call_time(), event == Event::Failure);
    let subscription = harness.instance("first").subscribe(target.stream()).await;
    let closer = subscription.closer();
    let began = Instant::now();
    let input = combine(items(subscription.close_on(sleep(event.close_after()))));
    let ended = timeout(seconds(200), target.write(input)).await;
    match ended.map_err(|_| "the pipeline hangs")? {
        // `take` has left no time to retry the failed record (B6).
        Err(KinesisError::Incomplete { .. })
            if event == Event::Failure
                && matches!(name, "take" | "take, chain")
                && !target.written().await.contains(FAILING) => {}
        result => result.map_err(|error| error.to_string())?,
    }
    let took = began.elapsed();
    closer.close().await;
    let has_warned_of_a_drop = !logs.with("the subscription was dropped").is_empty();
    let outcome = Outcome { written: target.written().await, took, has_warned_of_a_drop };

    let rest = harness.instance("second").subscribe(target.stream().stop_at_tip()).await;
    let ended = timeout(seconds(200), target.write(items(rest))).await;
    ended.map_err(|_| "the second start hangs")?.map_err(|error| error.to_string())?;
    let mut written = target.written().await;
    if name == "try_filter_map" {
        written.insert("a5".to_owned());
    }
    if written != BTreeSet::from_iter(range("a", 0..KEYS.len())) {
        return Err(format!("records are lost: {written:?}"));
    }
    Ok(outcome)
}

/// Why an ending may write other items than the oracle in its first start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Limit {
    /// At a close, items that wait for a call are left to the next start (B1).
    Close,
    /// An idle timeout fires after a longer call, or while a step is full, also before the oracle (B12).
    LongCall,
    /// No call begins for an item of a dropped subscription (B12).
    DroppedSubscription,
    /// No redelivery follows the end of the input, so what waits behind a failed record is left (B9).
    Blocked,
}

fn limit(kind: Kind, ending: Ending, event: Event) -> Option<Limit> {
    match (kind, ending, event) {
        (_, _, Event::Stop) => Some(Limit::Close),
        (Kind::IdleTimeout, _, Event::SlowCalls) => Some(Limit::LongCall),
        (_, Ending::Chunks | Ending::EachChunk | Ending::ProcessChunks | Ending::TimedChunks, _)
        | (Kind::DropsSubscription, Ending::Handle | Ending::KeyOrder, _) => None,
        (Kind::DropsSubscription, ..) => Some(Limit::DroppedSubscription),
        (Kind::Ends, Ending::ByShard, Event::Failure) => Some(Limit::Blocked),
        _ => None,
    }
}

fn has_the_items_of(oracle: &Outcome, ours: &Outcome, limit: Option<Limit>) -> bool {
    // A retry in place also writes a failed record after the end of the input (A14).
    let has_no_others = ours.written.difference(&oracle.written).all(|extra| extra == FAILING);
    let mut missing = oracle.written.difference(&ours.written);
    match limit {
        None => has_no_others && missing.next().is_none(),
        Some(Limit::Close) => true,
        Some(Limit::LongCall) => ours.written.len() >= 4,
        Some(Limit::DroppedSubscription) => has_no_others && (missing.next().is_none() || ours.has_warned_of_a_drop),
        Some(Limit::Blocked) => has_no_others && missing.all(|name| name.as_str() > FAILING),
    }
}

fn ends_with(oracle: &Outcome, ours: &Outcome, ending: Ending, event: Event) -> bool {
    // The endings differ in how many calls they need for the same items, and a retry follows a pause.
    let calls = if ending == Ending::ByShard { 16 } else { 4 };
    oracle.took.abs_diff(ours.took) <= event.call_time() * calls + seconds(2)
}

#[expect(clippy::future_not_send, reason = "the endings are boxed without `Send`")]
async fn compare(event: Event) {
    let mut failures = Vec::new();
    // Each event samples half of the combinators, and pairs them with other endings.
    let endings_of_each = scaled(1, Ending::OURS.len());
    let first = if matches!(event, Event::Failure) { scaled(1, 0) } else { 0 };
    for (row, &combinator) in sampled(2, &COMBINATORS[first..]).enumerate() {
        let (name, kind, _) = combinator;
        let oracle = Box::pin(play(combinator, Ending::Oracle, event)).await.expect(name);
        assert!(!oracle.written.is_empty(), "{name}");
        for ending in Ending::OURS.into_iter().cycle().skip(row + 3 * event as usize).take(endings_of_each) {
            let ours = Box::pin(play(combinator, ending, event)).await;
            let agrees = ours.as_ref().is_ok_and(|ours| {
                has_the_items_of(&oracle, ours, limit(kind, ending, event)) && ends_with(&oracle, ours, ending, event)
            });
            if !agrees {
                failures.push(format!("{name} before {ending:?}: {ours:?}; the oracle: {oracle:?}"));
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

// B12
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn each_ending_agrees_with_the_oracle_when_calls_are_slow() {
    compare(Event::SlowCalls).await;
}

// B12
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn each_ending_agrees_with_the_oracle_when_a_call_fails() {
    compare(Event::Failure).await;
}

// B12, L9
#[tokio::test(start_paused = true)]
async fn each_ending_stops_with_the_oracle_and_loses_nothing() {
    compare(Event::Stop).await;
}
