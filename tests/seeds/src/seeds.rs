//! How much a slow test plays: which seeds, how many cases, and at which size. One environment variable decides that
//! for all tests.

use std::{env, iter::StepBy, ops::Range, thread};

const VARIABLE: &str = "KINESIS_STREAM_SEEDS";

/// Without the variable, a test plays one in this many of its runs.
const SAMPLING: u32 = 10;

/// The seeds in `KINESIS_STREAM_SEEDS`: one (`7`), a range (`0..100`), or the first `all` seeds (`all`). Without the
/// variable, the first tenth of those.
///
/// # Panics
///
/// The variable holds anything else.
#[must_use]
pub fn seeds(all: u32) -> Range<u64> {
    selected(env::var(VARIABLE).ok().as_deref(), all)
}

/// The number of cases for a slow property test: `all` if `KINESIS_STREAM_SEEDS` is set, and otherwise a tenth.
#[must_use]
pub fn cases(all: u32) -> u32 {
    scaled(all.div_ceil(SAMPLING), all)
}

/// The size of a slow scripted test: `full` if `KINESIS_STREAM_SEEDS` is set, and otherwise `small`. Choose a small
/// size at which the test can still fail.
pub fn scaled<T>(small: T, full: T) -> T {
    if env::var_os(VARIABLE).is_some() { full } else { small }
}

/// The cases of a slow scripted test: all if `KINESIS_STREAM_SEEDS` is set, and otherwise every `step`th from the
/// first. Where the cases are combinations, choose a step that shares no factor with the numbers of their values, so
/// that each value is played.
pub fn sampled<I: IntoIterator>(step: usize, cases: I) -> StepBy<I::IntoIter> {
    cases.into_iter().step_by(scaled(step, 1))
}

fn selected(variable: Option<&str>, all: u32) -> Range<u64> {
    let number = |text: &str| text.parse::<u64>().expect("seeds are a number, a range such as 0..100, or `all`");
    match variable {
        None => 0..all.div_ceil(SAMPLING).into(),
        Some("all") => 0..all.into(),
        Some(seeds) => match seeds.split_once("..") {
            Some((first, end)) => number(first)..number(end),
            None => number(seeds)..number(seeds) + 1,
        },
    }
}

/// Prints the seed if the test panics, so that the run can be replayed.
#[derive(Debug)]
pub struct ReplayHint(pub u64);

impl Drop for ReplayHint {
    fn drop(&mut self) {
        if thread::panicking() {
            println!("replay this test with {VARIABLE}={}", self.0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_variable_selects_seeds_and_the_default_is_a_tenth_but_never_none() {
        let table = [
            (None, 400, 0..40),
            (None, 25, 0..3),
            (None, 1, 0..1),
            (Some("all"), 400, 0..400),
            (Some("7"), 400, 7..8),
            (Some("5..3000"), 400, 5..3000),
        ];
        for (variable, all, expected) in table {
            assert_eq!(selected(variable, all), expected, "{variable:?}");
        }
    }
}
