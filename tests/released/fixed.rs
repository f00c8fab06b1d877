//! The fixed cases. Each says what is right, so no accepted difference can excuse it.

use std::time::Duration;

use kinesis_stream_support::canned::{ShardLoad, StrayThrottles};

use crate::{
    case::{
        Case,
        Ending::{Database, Handle, InKeyOrder, InOrder, Process, Relay},
        Fault,
        Setting::{Attempts, CloseAfter, EmptySink, Latest, ReadsPerSecond, StopAtTip, Timeout},
        Step::{BufferByKey, BufferUnordered, MapRetrying, Split, Take, TakeUntil, TakeWhile, UntilIdle},
        Trouble,
    },
    outcome::{End, Outcome},
};

/// A name, a case, and whether an outcome is right.
pub(crate) type Fixed = (&'static str, Case, fn(&Outcome) -> bool);

const IDLE: ShardLoad = ShardLoad { backlog: 0, per_second: 0 };

pub(crate) fn cases() -> Vec<Fixed> {
    [reads(), ends_of_the_input(), long_calls(), timeouts(), parts(), starts(), relays(), rejections()].concat()
}

fn ends_with(seen: &Outcome, items: usize) -> bool {
    seen.end == End::Ok && seen.handled == items
}

fn ends_of_the_input() -> Vec<Fixed> {
    let outage = |end, seconds| {
        Case::new(30, &[end, MapRetrying(32, 100)], Handle(4), 1).with_trouble(Trouble::Outage(seconds, Fault::Fails))
    };
    let hangs = || Trouble::Outage(0..600, Fault::Hangs);
    vec![
        (
            "take_while before key order",
            Case::new(2_000, &[TakeWhile(1_000)], InKeyOrder(32), 100).with_keys(3),
            |seen| ends_with(seen, 1_000),
        ),
        ("take before split_each", Case::new(200, &[Take(1), Split(1_000)], Handle(4), 100), |seen| {
            ends_with(seen, 1_000)
        }),
        (
            "a step that handle holds back for longer than the drain",
            Case::new(100, &[TakeWhile(40), BufferByKey(32, 10)], Handle(1), 5_000).with_keys(10),
            |seen| ends_with(seen, 40),
        ),
        (
            "lookups that take longer than the drain, within their timeout",
            Case::new(100, &[Take(8), MapRetrying(4, 30_000)], Handle(4), 1).with(&[Timeout(60_000)]),
            |seen| ends_with(seen, 8),
        ),
        (
            "downloads that take longer than the drain, behind a lookup",
            Case::new(100, &[Take(8), MapRetrying(8, 10), BufferUnordered(2, 30_000)], Handle(4), 1),
            |seen| ends_with(seen, 8),
        ),
        ("an outage of the lookup after take", outage(Take(20), 0..30), |seen| ends_with(seen, 20)),
        ("a short outage of the lookup after take_while", outage(TakeWhile(20), 0..3), |seen| ends_with(seen, 20)),
        ("take_until amid an outage", outage(TakeUntil(2_000), 0..60).with(&[Attempts(5)]), |seen| {
            seen.end == End::Ok && seen.letters == 0
        }),
        (
            "a hung handle behind parts",
            Case::new(9, &[TakeUntil(5_000), Split(100)], Handle(4), 1).with_trouble(hangs()),
            |seen| seen.end == End::Ok && seen.millis < 26_000,
        ),
        (
            "a hung handle behind a step that it holds back",
            Case::new(99, &[TakeUntil(5_000), BufferByKey(8, 10)], Handle(1), 1).with_keys(3).with_trouble(hangs()),
            |seen| seen.end == End::Ok && seen.millis < 26_000,
        ),
        (
            "a hung process behind parts",
            Case::new(9, &[TakeUntil(5_000), Split(100)], Process(1, 10), 1).with_trouble(hangs()),
            |seen| seen.end == End::Ok && seen.millis < 26_000,
        ),
    ]
}

fn long_calls() -> Vec<Fixed> {
    let keyed = |fault| {
        Case::new(200, &[Take(100)], InKeyOrder(4), 100).with_keys(5).with_trouble(Trouble::Every(1_000, fault))
    };
    vec![
        (
            "long calls behind a lookup after take",
            Case::new(99, &[Take(10), MapRetrying(16, 10)], Handle(2), 30_000),
            |seen| seen.end == End::Ok && seen.handled >= 8 && seen.millis < 151_000,
        ),
        ("long keyed lookups after take", Case::new(99, &[Take(10), BufferByKey(16, 30_000)], Handle(2), 1), |seen| {
            ends_with(seen, 10) && seen.millis < 31_000
        }),
        ("one long call in key order after take", keyed(Fault::Slow(30_000)), |seen| ends_with(seen, 100)),
        ("one hung call in key order after take", keyed(Fault::Hangs), |seen| {
            ends_with(seen, 80) && seen.millis < 305_000
        }),
    ]
}

fn relays() -> Vec<Fixed> {
    let backfill = |trouble| Case::new(2_000, &[], Relay(32), 1).with_keys(5).with(&[StopAtTip]).with_trouble(trouble);
    let is_right = |seen: &Outcome| ends_with(seen, 2_000) && seen.repeated == 0 && seen.overtaken == 0;
    let mut live = Case::new(0, &[], Relay(32), 20).with_keys(100).with(&[CloseAfter(90_000)]);
    live.stream.shards[0].per_second = 50;
    vec![
        ("a relay of a backlog", backfill(Trouble::None), is_right),
        ("a relay whose function fails now and then", backfill(Trouble::Every(170, Fault::FailsOnce)), is_right),
        // The draw has no such outage, because no seed fixes the jitter of a publisher. This relay has caught up when
        // it is stopped, so its outcome does not depend on that jitter.
        ("a relay whose target is down for a while", live.with_trouble(Trouble::TargetDown(5..45)), |seen| {
            seen.end == End::Ok && seen.handled > 4_400 && seen.repeated == 0 && seen.overtaken == 0
        }),
    ]
}

fn timeouts() -> Vec<Fixed> {
    let hanging = |case: Case| case.with(&[Attempts(5)]).with_trouble(Trouble::Every(100, Fault::Hangs));
    let is_right = |seen: &Outcome| ends_with(seen, 990) && seen.letters == 10;
    vec![
        (
            "ten records of a backfill hang",
            hanging(Case::new(1_000, &[], Handle(32), 20)).with(&[StopAtTip, Timeout(10_000)]),
            is_right,
        ),
        (
            "ten lookups hang before a database",
            hanging(Case::new(1_000, &[MapRetrying(32, 20)], Database, 0)).with(&[StopAtTip]),
            is_right,
        ),
        (
            "ten lookups hang after take",
            hanging(Case::new(1_000, &[Take(1_000), MapRetrying(32, 20)], Handle(32), 0)),
            is_right,
        ),
    ]
}

fn parts() -> Vec<Fixed> {
    let steps = [Split(1_000), BufferUnordered(4, 10)];
    let downloads = |ending| Case::new(1, &steps, ending, 200).with(&[StopAtTip]);
    let is_right = |seen: &Outcome| ends_with(seen, 1_000) && seen.most_held < 50;
    let looked_up = Case::new(200, &[MapRetrying(8, 1_000), Split(10)], Handle(4), 50).with(&[StopAtTip]);
    vec![
        ("downloads for parts before a full handle", downloads(Handle(4)), is_right),
        ("downloads for the parts of one shard among two", downloads(Handle(4)).beside(IDLE), is_right),
        ("downloads for parts before a busy shard of process", downloads(Process(4, 10)), is_right),
        ("downloads for parts after take", Case::new(9, &[Take(1), steps[0], steps[1]], Handle(4), 200), is_right),
        (
            "one download at a time before parts",
            Case::new(20, &[MapRetrying(1, 2_000), Split(100)], Handle(4), 80).with(&[StopAtTip]),
            |seen| ends_with(seen, 2_000) && seen.millis < 46_000,
        ),
        (
            "an idle timeout with many records that always fail",
            Case::new(500, &[UntilIdle(30_000)], Handle(32), 10).with_trouble(Trouble::Every(5, Fault::Fails)),
            |seen| ends_with(seen, 400),
        ),
        ("an idle timeout before parts", Case::new(3, &[UntilIdle(2_000), Split(100)], Handle(4), 100), |seen| {
            ends_with(seen, 300)
        }),
        (
            "the parts of several downloads in key order",
            Case::new(8, &[BufferUnordered(8, 10), Split(1_000)], InKeyOrder(32), 10).with(&[StopAtTip]),
            |seen| ends_with(seen, 8_000) && seen.millis < 11_000,
        ),
        ("slow lookups before parts", looked_up, |seen| ends_with(seen, 2_000) && seen.millis < 30_000),
    ]
}

fn reads() -> Vec<Fixed> {
    let mut busy = Case::new(2_400, &[], Handle(32), 0).with(&[CloseAfter(300_000)]);
    busy.stream.shards[0].per_second = 20;
    busy.stream.record_bytes = 50_000;
    busy.stream.throttles = StrayThrottles::Every(Duration::from_secs(50));

    let mut backfill = Case::new(10_000, &[], Handle(32), 0).with(&[StopAtTip]);
    backfill.stream.record_bytes = 50_000;
    backfill.stream.throttles = StrayThrottles::Percent(3);

    let one_read = |round_trip| {
        let mut case = Case::new(0, &[], Process(1, 1_000), 0).with(&[ReadsPerSecond(1), CloseAfter(65_000)]);
        case.stream.shards[0].per_second = 950;
        case.stream.record_bytes = 500;
        case.stream.round_trip = Duration::from_millis(round_trip);
        case
    };
    let keeps_up = |seen: &Outcome| seen.handled > 950 * (seen.millis - 1_800) / 1_000;
    vec![
        ("a lone reader of a busy shard with a throttle in 50 s", busy, |seen| seen.handled > 2_400 + 20 * 297),
        ("a lone backfill with stray throttles", backfill, |seen| ends_with(seen, 10_000) && seen.millis <= 360_000),
        ("one read a second", one_read(80), keeps_up),
        ("one read a second from afar", one_read(250), keeps_up),
    ]
}

fn starts() -> Vec<Fixed> {
    let live = |ending| Case::new(0, &[], ending, 0).with(&[Latest, CloseAfter(10_000)]);
    let mut case = live(InOrder(4, 100)).with(&[EmptySink]);
    case.stream.shards[0].per_second = 10;
    case.earlier = vec![live(Handle(4)).program, case.program.clone()];
    vec![("the second start of a sink at latest without rows", case, |seen| seen.end == End::Ok && seen.handled > 90)]
}

/// Without dead letters, a rejection would end `process`, and each start would skip a record.
fn rejections() -> Vec<Fixed> {
    let case = |ending| {
        Case::new(100, &[], ending, 1).with(&[CloseAfter(25_000)]).with_trouble(Trouble::Every(170, Fault::Rejects))
    };
    vec![
        ("process keeps a rejected record", case(Process(4, 10)), |seen| ends_with(seen, 99) && seen.repeated == 100),
        ("process in order keeps a rejected record", case(InOrder(4, 10)), |seen| {
            ends_with(seen, 0) && seen.repeated == 1
        }),
    ]
}
