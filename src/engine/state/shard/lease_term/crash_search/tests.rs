use super::*;
use crate::KinesisStream;

fn settings(max_attempts: u32) -> Settings {
    let stream = KinesisStream::reliable("s").dead_letter("letters").sink_check(async || anyhow::Ok(()));
    stream.max_attempts(max_attempts).into_validated().unwrap().1
}

fn number(offset: u64) -> ExtendedSequenceNumber {
    ExtendedSequenceNumber::new(offset.to_string(), 0)
}

/// A mark whose first record is number 0.
#[expect(clippy::unnecessary_wraps, reason = "the tables also have rows without a mark")]
fn mark(leases: u32, suspects: u32, attempts: u32) -> Option<CrashMark> {
    let (state, first) = (CrashLoop { leases, suspects, attempts }, Some(RecordDigest::of(&number(0))));
    Some(CrashMark { state, first, ..CrashMark::default() })
}

fn admit(search: &mut CrashSearch, (name, offset): (u64, u64), max_attempts: u32) -> CrashAdmission {
    let next = NextRecord { number: &number(name), offset, arrived_at: Some(0), available: 5_000 };
    search.admit(next, &settings(max_attempts), Instant::now())
}

fn stored(search: &CrashSearch) -> (u32, u32, u32) {
    let CrashLoop { leases, suspects, attempts } = search.mark().map(|mark| mark.state).unwrap_or_default();
    (leases, suspects, attempts)
}

// A18
#[test]
fn the_first_record_and_the_mark_decide_how_a_lease_begins() {
    use CrashAdmission::{Deliver, GiveUp, Wait};
    // The mark, whether the lease was abandoned, the first record, `max_attempts`; the admission and the new mark.
    let table = [
        (None, false, 0, 5, Deliver, (0, 0, 0)),
        (None, true, 0, 5, Deliver, (2, 0, 0)),
        (mark(2, 0, 0), false, 0, 5, Deliver, (3, 0, 0)),
        (mark(3, 0, 0), true, 0, 5, Deliver, (4, 1_024, 0)),
        (mark(3, 0, 0), true, 7, 5, Deliver, (2, 0, 0)),
        (mark(3, 0, 0), false, 7, 5, Deliver, (0, 0, 0)),
        (mark(4, 1_024, 0), true, 7, 5, Deliver, (5, 32, 0)),
        (mark(5, 32, 0), true, 0, 5, Wait, (6, 1, 0)),
        (mark(9, 1, 4), true, 0, 5, Wait, (9, 1, 4)),
        (mark(9, 1, 5), true, 0, 5, GiveUp(5), (9, 1, 5)),
        (mark(9, 1, 5), true, 7, 5, Wait, (10, 1, 0)),
        (mark(9, 1, 2), true, 0, 1, Wait, (9, 1, 2)),
        (mark(9, 1, 3), true, 0, 1, GiveUp(3), (9, 1, 3)),
    ];
    for (row, (mark, was_abandoned, first, max_attempts, admission, after)) in table.into_iter().enumerate() {
        let mut search = CrashSearch::new(mark, was_abandoned, None);
        assert_eq!((admit(&mut search, (first, 0), max_attempts), stored(&search)), (admission, after), "row {row}");
    }
}

// A18
#[test]
fn only_an_end_of_the_program_keeps_the_count_and_the_attempt() {
    for (has_crashed, after) in [(true, (10, 1, 3)), (false, (9, 1, 2))] {
        let mut search = CrashSearch::new(mark(9, 1, 2), true, None);
        admit(&mut search, (0, 0), 5);
        search.on_turn_step(TurnStep::Delivery { has_evidence: true, is_first: false }, Instant::now());
        search.on_release(has_crashed, false);
        assert_eq!(stored(&search), after);
    }
    for (has_crashed, has_moved, leases) in [(true, false, 1), (true, true, 0), (false, false, 0)] {
        let mut search = CrashSearch::default();
        search.on_release(has_crashed, has_moved);
        assert_eq!((stored(&search).0, search.take_changed()), (leases, leases > 0));
    }
}

// A18
#[test]
fn a_search_ends_after_its_largest_groups_at_a_new_record_or_when_a_group_is_stuck() {
    let (now, settled) =
        (Instant::now(), |end_offset| Settled { end_offset, succeeded_at: None, has_failed_record: false });
    let mut search = CrashSearch::new(mark(5, 64, 0), true, None);
    let mut offset = 0;
    for size in [2, 1_024].into_iter().flat_map(|size| [size; 32]) {
        let admissions = [0, size - 1, size].map(|next| admit(&mut search, (offset + next, offset + next), 5));
        assert_eq!(admissions, [CrashAdmission::Deliver, CrashAdmission::Deliver, CrashAdmission::Wait], "{offset}");
        offset += size;
        search.check(settled(offset), now);
    }
    assert!(search.is_clear() && search.mark().is_none());

    let mut search = CrashSearch::new(mark(5, 64, 0), true, Some(-ARRIVAL_MARGIN_MILLIS - 1));
    assert!(admit(&mut search, (0, 0), 5) == CrashAdmission::Deliver && search.is_clear());

    let mut search = CrashSearch::new(mark(5, 64, 0), true, None);
    admit(&mut search, (0, 0), 5);
    search.check(settled(0), now + SOLO_WAIT_LIMIT * 2);
    assert_eq!((search.searching(), admit(&mut search, (2, 2), 5)), (None, CrashAdmission::Deliver));
}

// A18
#[test]
fn a_search_that_takes_too_long_keeps_its_mark_until_the_suspects_have_passed() {
    let (mut search, late) = (CrashSearch::new(mark(5, 64, 0), true, None), Instant::now() + CRASH_SEARCH_LIMIT * 2);
    admit(&mut search, (0, 0), 5);
    search.check(Settled { end_offset: 2, succeeded_at: Some(late), has_failed_record: false }, late);
    let next = NextRecord { number: &number(2), offset: 2, arrived_at: None, available: 5_000 };
    assert_eq!((search.admit(next, &settings(5), late), search.searching()), (CrashAdmission::Deliver, None));
    for (end_offset, after) in [(63, (6, 2, 0)), (64, (0, 0, 0))] {
        search.on_checkpoint(end_offset);
        assert_eq!(stored(&search), after);
    }
}
