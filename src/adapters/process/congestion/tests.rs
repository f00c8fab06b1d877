use super::*;

const BATCH_SIZE: usize = 100;

/// Plays a script of calls, each as large as the window allows. A call is accepted (`a`) or refused (`r`) after the
/// given milliseconds, as in `r600`. Returns the size of the next call, and the spacing in milliseconds.
fn play(script: &str, retry_after: Duration) -> (usize, u128) {
    let mut control = CongestionControl::new();
    let mut now = Instant::now();
    for step in script.split_whitespace() {
        let (answer, pause) = step.split_at(1);
        now += Duration::from_millis(pause.parse().unwrap());
        let call = SentCall { items: control.window().min(BATCH_SIZE), started_at: now };
        if answer == "a" {
            control.on_accepted(call, now);
        } else {
            control.on_refused(call, retry_after, now);
        }
    }
    (control.window().min(BATCH_SIZE), control.limits.spacing.as_millis())
}

/// Two timeouts, an accepted call of 25 items, and the failed probe of the old window.
const SETTLED_AT_25: &str = "r0 r1100 r500 a650 r0 r2300";

// B13
#[test]
fn timeouts_tighten_the_limits_and_probes_relax_them() {
    let after_settling = |script: &str| format!("{SETTLED_AT_25} {script}");
    let table = [
        ("refusals between accepted calls", "r0 r900 a100 r0 r900 a100".to_owned(), (100, 0)),
        ("a timeout", "r0 r1100".to_owned(), (50, 500)),
        ("each further refusal", "r0 r1100 r500 r650".to_owned(), (13, 845)),
        ("a single item is refused", "r0 r1100 r500 r650 r900 r1100 r1500 r1900 r2500".to_owned(), (100, 0)),
        ("the old window is tried first", "r0 r1100 r500 a650 r0 r2200".to_owned(), (100, 650)),
        ("the old window is accepted", "r0 r1100 r500 a650 r0 a650".to_owned(), (100, 487)),
        ("the old window times out", SETTLED_AT_25.to_owned(), (25, 650)),
        ("the spacing is probed", after_settling("a650"), (25, 487)),
        ("the shorter spacing is enough", after_settling("a650 r0 a490"), (25, 365)),
        ("the shorter spacing times out", after_settling("a650 r0 r490 r490"), (25, 650)),
        ("the shorter spacing fails later", after_settling("a650 r0 a490 r0 r370 r370 r490"), (25, 548)),
        ("only a longer pause has helped", after_settling("a650 r0 a700"), (25, 650)),
        ("the window is probed", after_settling("a650 r0 a700 r0 a650 r0 a650"), (35, 650)),
        ("the larger window times out", after_settling("a650 r0 a700 r0 a650 r0 a650 r0 r700"), (25, 650)),
        ("the sink has no limit any more", after_settling(&"a0 ".repeat(12)), (100, 0)),
        ("a refusal long after the overload", after_settling("r61000"), (25, 0)),
        ("a refusal long after a timeout", "r0 r1100 r61000".to_owned(), (100, 0)),
    ];
    for (name, script, expected) in table {
        assert_eq!(play(&script, Duration::ZERO), expected, "{name}");
    }
}

// B13
#[test]
fn retry_after_delays_the_timeout_and_is_the_least_spacing() {
    let retry_after = Duration::from_secs(10);
    assert_eq!(play("r0 r10100 r10100", retry_after), (100, 0));
    assert_eq!(play("r0 r10100 r10100 r10100", retry_after), (50, 10_000));
}

// B13
#[test]
fn a_long_retry_after_of_one_shard_delays_another_shard_by_the_longest_pause_at_most() {
    let mut control = CongestionControl::new();
    let start = Instant::now();
    let mut refuse = |second, retry_after| {
        let now = start + Duration::from_secs(second);
        control.on_refused(SentCall { items: 100, started_at: now }, Duration::from_secs(retry_after), now);
        control.retry_at.map(|at| (at - now).as_secs())
    };
    let delays = [refuse(0, 60), refuse(61, 60), refuse(122, 60), refuse(183, 60), refuse(183, 0), refuse(243, 60)];
    assert_eq!(delays, [None, None, None, Some(60), Some(4), Some(4)]);
}

// B13
#[test]
fn waiting_batches_follow_a_refused_retry_and_their_success_ends_the_spacing() {
    let start = Instant::now();
    let at = |millis| start + Duration::from_millis(millis);
    let call = |items, millis| SentCall { items, started_at: at(millis) };
    for (follower_items, keeps_spacing) in [(25, false), (24, true)] {
        let mut control = CongestionControl::new();
        for (items, millis) in [(100, 0), (100, 1_100)] {
            control.on_refused(call(items, millis), Duration::ZERO, at(millis));
        }
        assert_eq!(control.retry_time(at(1_200)), at(1_600));
        control.on_refused(call(50, 1_600), Duration::ZERO, at(1_605));
        assert_eq!([control.retry_time(at(1_200)), control.retry_time(at(1_700))], [at(1_200), at(2_255)]);
        assert!(!control.on_refused(call(25, 1_606), Duration::ZERO, at(1_611)), "a follower causes no timeout");
        control.on_accepted(call(follower_items, 1_606), at(1_646));
        assert_eq!(control.spaces_retries(), keeps_spacing);
    }
}

// B13
#[test]
fn the_spacing_ends_although_no_batch_is_large_enough_for_the_old_window() {
    let start = Instant::now();
    let at = |millis| start + Duration::from_millis(millis);
    let mut control = CongestionControl::new();
    for millis in [0, 1_100] {
        control.on_refused(SentCall { items: 1, started_at: at(millis) }, Duration::ZERO, at(millis));
    }
    assert!(control.spaces_retries());
    for millis in 1_600..1_610 {
        control.on_accepted(SentCall { items: 1, started_at: at(millis) }, at(millis));
    }
    assert!(!control.spaces_retries());
}

// B13
#[test]
fn a_probe_enlarges_the_window_by_a_quarter_to_four_times() {
    for (confirmed, failed, expected) in [(25, 50, 35), (35, 40, 44), (1, 1, 2), (25, usize::MAX, 100)] {
        assert_eq!(probed_window(confirmed, failed), expected, "{confirmed} and {failed}");
    }
}
