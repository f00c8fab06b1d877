//! What a user sees of a run, and in which ways it is worse than on a release.

use serde::{Deserialize, Serialize};

use crate::case::{Case, Ending, Program, Setting};

/// Two runs may differ by this time without any change of the rate: one may just miss a poll, or meet a throttle.
const SLACK_MILLIS: usize = 1_500;

/// A stop waits for no poll, but one run may just have begun a call.
const STOP_SLACK_MILLIS: usize = 500;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum End {
    Ok,
    Error(String),
    Running,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Outcome {
    pub(crate) end: End,
    pub(crate) millis: usize,
    /// The time from the request to stop to the end. 0 without a request.
    pub(crate) stop_millis: usize,
    /// The different items whose call has succeeded in the ending, and when the last of them did.
    pub(crate) handled: usize,
    pub(crate) last_handled_millis: usize,
    /// The records that were given up, and those among them that were not at fault.
    pub(crate) letters: usize,
    pub(crate) good_letters: usize,
    /// The most items that the ending has held at once, running or waiting.
    pub(crate) most_held: usize,
    /// The records that were neither finished nor delivered by the next start.
    pub(crate) lost: usize,
    /// The records that were finished, and that the next start has delivered again.
    pub(crate) repeated: usize,
    /// The items whose first copy has reached the target of a relay after a later item of their key, in either start.
    pub(crate) overtaken: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Difference {
    DoesNotEnd,
    EndsWithError,
    HandlesFewer,
    GivesUpMore,
    IsSlower,
    StopsLater,
    HoldsMore,
    RepeatsMore,
    ReordersMore,
}

pub(crate) fn differences(program: &Program, release: &Outcome, today: &Outcome) -> Vec<Difference> {
    let mut found = Vec::new();
    match (&release.end, &today.end) {
        (End::Ok | End::Error(_), End::Running) => found.push(Difference::DoesNotEnd),
        (End::Ok | End::Running, End::Error(_)) => found.push(Difference::EndsWithError),
        _ => {}
    }
    // Where a clock or an error cuts the work off, the number of items depends on the rate.
    let is_job = release.end == End::Ok && !program.is_stopped_by_time();
    let least = if is_job { release.handled } else { release.handled * 9 / 10 };
    if today.handled < least {
        found.push(Difference::HandlesFewer);
    }
    if today.good_letters > release.good_letters {
        found.push(Difference::GivesUpMore);
    }
    // A run that handles more may take longer in proportion.
    let items = release.handled.max(1);
    let is_late = |before: usize, now: usize| now > tolerated(before * today.handled.max(items) / items) + SLACK_MILLIS;
    let ends_late = today.end != End::Running && is_late(release.millis, today.millis);
    let works_longer = release.handled > 0 && is_late(release.last_handled_millis, today.last_handled_millis);
    if ends_late || works_longer {
        found.push(Difference::IsSlower);
    }
    if today.stop_millis > tolerated(release.stop_millis) + STOP_SLACK_MILLIS {
        found.push(Difference::StopsLater);
    }
    if today.most_held > 2 * release.most_held + program.slots() {
        found.push(Difference::HoldsMore);
    }
    if today.repeated > tolerated(release.repeated) {
        found.push(Difference::RepeatsMore);
    }
    if today.overtaken > tolerated(release.overtaken) {
        found.push(Difference::ReordersMore);
    }
    found
}

/// A ninth more than the figure of the release, which for a time means nine tenths of the rate.
fn tolerated(release: usize) -> usize {
    release + release.div_ceil(9)
}

#[test]
fn each_way_of_being_worse_is_found_from_its_limit_on() {
    let job = Case::new(100, &[], Ending::Handle(4), 1);
    let stopped = job.clone().with(&[Setting::CloseAfter(9_000)]);
    let release = || Outcome {
        end: End::Ok,
        millis: 9_000,
        stop_millis: 900,
        handled: 100,
        last_handled_millis: 9_000,
        letters: 0,
        good_letters: 0,
        most_held: 10,
        lost: 0,
        repeated: 9,
        overtaken: 0,
    };
    let table = [
        (&job, Outcome { millis: 11_500, letters: 1, most_held: 24, ..release() }, None),
        (&job, Outcome { end: End::Running, ..release() }, Some(Difference::DoesNotEnd)),
        (&job, Outcome { end: End::Error(String::new()), ..release() }, Some(Difference::EndsWithError)),
        (&job, Outcome { handled: 99, ..release() }, Some(Difference::HandlesFewer)),
        (&stopped, Outcome { handled: 90, ..release() }, None),
        (&stopped, Outcome { handled: 89, ..release() }, Some(Difference::HandlesFewer)),
        (&job, Outcome { good_letters: 1, ..release() }, Some(Difference::GivesUpMore)),
        (&job, Outcome { millis: 11_501, ..release() }, Some(Difference::IsSlower)),
        (&job, Outcome { most_held: 25, ..release() }, Some(Difference::HoldsMore)),
        (&job, Outcome { handled: 200, millis: 21_500, ..release() }, None),
        (&job, Outcome { handled: 200, millis: 21_501, ..release() }, Some(Difference::IsSlower)),
        (&job, Outcome { last_handled_millis: 11_501, ..release() }, Some(Difference::IsSlower)),
        (&stopped, Outcome { stop_millis: 1_500, repeated: 10, ..release() }, None),
        (&stopped, Outcome { handled: 200, stop_millis: 1_501, ..release() }, Some(Difference::StopsLater)),
        (&job, Outcome { repeated: 11, ..release() }, Some(Difference::RepeatsMore)),
        (&job, Outcome { overtaken: 1, ..release() }, Some(Difference::ReordersMore)),
    ];
    for (case, today, expected) in table {
        assert_eq!(differences(&case.program, &release(), &today), Vec::from_iter(expected), "{today:?}");
    }
}
