//! Runs the same programs on today's library and on the last release, and compares what a user would see.
//!
//! `.ci/run released` compiles this file against both. Each build [records](record) its outcomes in a file, and
//! today's build then [compares](compare) the files.

#![expect(clippy::unwrap_used, reason = "a failed helper fails the test")]

mod accepted;
mod aimed;
mod case;
mod database;
mod draw;
mod fixed;
mod functions;
mod jobs;
mod outcome;
mod play;
mod retention;
mod service;
mod target;

use std::{collections::BTreeMap, env, fs, path::PathBuf, sync::Mutex, thread};

use kinesis_stream_support::seeds;

use crate::{
    case::Case,
    jobs::JobOutcomes,
    outcome::{Outcome, differences},
};

const RELEASE: &str = include_str!("../../.ci/last-release").trim_ascii();

/// By the name of the case.
type Outcomes = BTreeMap<String, Outcome>;

fn cases() -> impl Iterator<Item = (String, Case)> {
    let fixed = fixed::cases().into_iter().map(|(name, case, _)| (name.to_owned(), case));
    fixed.chain(seeds(400).map(|seed| (format!("seed {seed}"), draw::case(seed))))
}

/// `library` is the commit of a release, or `today`.
fn file_of(library: &str) -> PathBuf {
    PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join(format!("outcomes-{library}.json"))
}

fn recorded(library: &str) -> (Outcomes, JobOutcomes) {
    serde_json::from_slice(&fs::read(file_of(library)).expect("`.ci/run released` records the outcomes")).unwrap()
}

#[test]
#[ignore = "a part of `.ci/run released`"]
fn record() {
    let library = env::var("KINESIS_STREAM_LIBRARY").expect("`.ci/run released` names the library of this build");
    let left = Mutex::new(cases());
    let next = || left.lock().unwrap().next();
    let outcomes = Mutex::new(Outcomes::new());
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().unwrap().get() {
            scope.spawn(|| {
                while let Some((name, case)) = next() {
                    let outcome = play::play(&case);
                    outcomes.lock().unwrap().insert(name, outcome);
                }
            });
        }
    });
    fs::write(file_of(&library), serde_json::to_vec(&(outcomes, jobs::play_all())).unwrap()).unwrap();
}

#[test]
#[ignore = "a part of `.ci/run released`"]
fn compare() {
    let (today, jobs_today) = recorded("today");
    let mut failures = Vec::new();
    for (name, _, is_right) in fixed::cases() {
        if !is_right(&today[name]) {
            failures.push(format!("{name}: wrong outcome\n  today: {:?}", today[name]));
        }
    }
    for (name, case) in cases().filter(|(name, _)| today[name].lost > 0) {
        failures.push(format!("{name}: records are lost\n  {case:?}\n  today: {:?}", today[&name]));
    }
    let (release, released_jobs) = recorded(RELEASE);
    failures.extend(jobs::failures(&released_jobs, &jobs_today));
    for (name, case) in cases() {
        let release = &release[&name];
        let today = &today[&name];
        let found = differences(&case.program, release, today);
        if found.is_empty() {
            continue;
        }
        match accepted::bound(&case, release) {
            Some((reason, bound)) if differences(&case.program, &bound, today).is_empty() => {
                println!("{name}: {found:?} is accepted, because {reason}");
            }
            _ => failures.push(format!("{name}: {found:?}\n  {case:?}\n  {RELEASE}: {release:?}\n  today: {today:?}")),
        }
    }
    assert!(failures.is_empty(), "{} failures:\n{}", failures.len(), failures.join("\n"));
}
