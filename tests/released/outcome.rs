//! What a user sees of a run, and in which ways it is worse than on a release.

use serde::{Deserialize, Serialize};

use crate::case::{Case, Ending, Program, Setting};

/// Two runs may differ by this time without any change of the rate: one may just miss a poll, or meet a throttle.
const SLACK_MILLIS: usize = 1_500;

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
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Difference {
    DoesNotEnd,
    EndsWithError,
    HandlesFewer,
    GivesUpMore,
    IsSlower,
    HoldsMore,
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
    // A run that handles clearly more may take longer: the further items can be the slow ones.
    let is_late = |release: usize, today: usize| today > release * 10 / 9 + SLACK_MILLIS;
    let ends_late = today.end != End::Running && is_late(release.millis, today.millis);
    let works_longer = today.handled > 0 && is_late(release.last_handled_millis, today.last_handled_millis);
    if today.handled * 9 / 10 <= release.handled && (ends_late || works_longer) {
        found.push(Difference::IsSlower);
    }
    if today.most_held > 2 * release.most_held + program.slots() {
        found.push(Difference::HoldsMore);
    }
    found
}

#[test]
fn each_way_of_being_worse_is_found_from_its_limit_on() {
    let job = Case::new(100, &[], Ending::Handle(4), 1);
    let stopped = job.clone().with(&[Setting::CloseAfter(9_000)]);
    let release = || Outcome {
        end: End::Ok,
        millis: 9_000,
        handled: 100,
        last_handled_millis: 9_000,
        letters: 0,
        good_letters: 0,
        most_held: 10,
        lost: 0,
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
    ];
    for (case, today, expected) in table {
        assert_eq!(differences(&case.program, &release(), &today), Vec::from_iter(expected), "{today:?}");
    }
}
