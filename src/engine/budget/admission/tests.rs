use futures::{FutureExt, executor::block_on, future::BoxFuture};
use proptest::{collection::vec, prelude::*, sample::Index};

use super::*;

type Turn = BoxFuture<'static, ReadGrant>;

fn queue(budget: &ReadBudget, reservation: usize) -> Turn {
    let budget = budget.clone();
    let mut turn = async move { budget.admit(Forecast::Behind { page_bytes: reservation }).await }.boxed();
    match (&mut turn).now_or_never() {
        Some(grant) => async { grant }.boxed(),
        None => turn,
    }
}

/// The grant of a turn that must have been admitted.
fn take(turn: &mut Turn) -> ReadGrant {
    turn.now_or_never().expect("it was admitted")
}

fn waits(turn: &mut Turn) -> bool {
    turn.now_or_never().is_none()
}

fn admit(budget: &ReadBudget, reservation: usize) -> ReadGrant {
    take(&mut queue(budget, reservation))
}

/// Lets all parked pages stall.
fn stall(budget: &ReadBudget) {
    budget.recheck(Instant::now() + Duration::from_hours(1));
}

fn page(budget: &ReadBudget, bytes: usize) -> ReadGrant {
    let mut grant = admit(budget, bytes);
    grant.mark_ready(bytes);
    grant
}

// A5
#[test]
fn reads_are_admitted_while_held_and_reserved_bytes_leave_room() {
    let budget = ReadBudget::new(10);
    let _page = page(&budget, 4);
    let _read = admit(&budget, 3);
    assert_eq!(budget.held_bytes(), 4);
    let _last = admit(&budget, 3);
    assert!(waits(&mut queue(&budget, 1)));
    assert_eq!(budget.held_bytes(), 4);
}

// A5
#[test]
fn a_small_read_does_not_overtake_a_large_one() {
    let budget = ReadBudget::new(10);
    let page = page(&budget, 8);
    let (mut large, mut small) = (queue(&budget, 5), queue(&budget, 1));
    assert!(waits(&mut large) && waits(&mut small));
    drop(page);
    let (_large, _small) = (take(&mut large), take(&mut small));
}

// A5, R11
#[test]
fn a_turn_that_is_used_again_comes_before_later_ones() {
    let budget = ReadBudget::new(10);
    let turn = budget.next_queue_position();
    let admit = |bytes, before| budget.admit_at(turn, Forecast::Exactly(bytes), before).now_or_never();
    let small = admit(6, None);
    let mut later = queue(&budget, 6);
    let large = admit(9, small).expect("it takes the room that it gave back");
    assert!(waits(&mut later));
    drop(large);
    drop(take(&mut later));
}

// A5
#[test]
fn a_waiter_that_gives_up_leaves_the_queue_and_keeps_no_room() {
    let budget = ReadBudget::new(10);
    let _page = page(&budget, 8);
    let (large, mut small) = (queue(&budget, 5), queue(&budget, 1));
    drop(large);
    let _small = take(&mut small);
    let mut rest = queue(&budget, 2);
    assert!(waits(&mut rest));
}

// A5
#[test]
fn dropping_a_future_that_was_admitted_gives_its_grant_back() {
    let budget = ReadBudget::new(10);
    let page = page(&budget, 10);
    let (unseen, mut next) = (queue(&budget, 10), queue(&budget, 10));
    drop(page);
    assert!(waits(&mut next));
    drop(unseen);
    drop(take(&mut next));
    drop(admit(&budget, 10));
}

// A5
#[test]
fn a_page_counts_with_its_actual_size_once_it_was_read() {
    let budget = ReadBudget::new(10);
    let (mut more, mut less) = (admit(&budget, 2), admit(&budget, 8));
    more.mark_ready(5);
    assert_eq!(budget.held_bytes(), 5);
    let mut waiter = queue(&budget, 1);
    assert!(waits(&mut waiter));
    less.mark_ready(4);
    assert_eq!(budget.held_bytes(), 9);
    let _read = take(&mut waiter);
    more.mark_ready(2);
    assert_eq!(budget.held_bytes(), 6);
    let _read = admit(&budget, 3);
}

// A5
#[test]
fn without_room_one_read_at_a_time_is_admitted_while_all_pages_are_stalled() {
    let budget = ReadBudget::new(10);
    let mut first = admit(&budget, 11);
    let (mut second, mut third) = (queue(&budget, 3), queue(&budget, 3));
    assert!(waits(&mut second), "a read is under way");
    first.mark_ready(11);
    assert!(waits(&mut second), "a page can be delivered");
    first.park();
    assert!(waits(&mut second), "the sink may take the page");
    stall(&budget);
    let mut second = take(&mut second);
    assert!(waits(&mut third), "a read is under way");
    second.mark_ready(1);
    first.unpark();
    second.park();
    stall(&budget);
    assert!(waits(&mut third), "a page can be delivered");
    first.park();
    assert!(waits(&mut third), "the page has moved");
    stall(&budget);
    let _third = take(&mut third);
    assert_eq!(budget.held_bytes(), 12);
}

// A5
#[test]
fn beside_stalled_pages_the_other_shards_keep_a_quarter_of_the_limit() {
    let budget = ReadBudget::new(100);
    let mut stalled = page(&budget, 100);
    stalled.park();
    stall(&budget);
    let (_page, _read) = (page(&budget, 20), admit(&budget, 5));
    assert!(waits(&mut queue(&budget, 1)));
}

// A5
#[test]
fn parking_twice_or_before_the_page_arrives_changes_nothing() {
    let budget = ReadBudget::new(10);
    let mut grant = admit(&budget, 10);
    grant.park();
    grant.unpark();
    assert!(waits(&mut queue(&budget, 1)), "the read is under way");
    grant.mark_ready(10);
    grant.unpark();
    grant.park();
    grant.park();
    stall(&budget);
    assert_eq!(budget.held_bytes(), 10);
    drop(admit(&budget, 1));
    drop(grant);
    assert_eq!(budget.held_bytes(), 0);
}

// A5
#[tokio::test(start_paused = true)]
async fn the_forecast_is_evaluated_at_admission() {
    let budget = ReadBudget::new(10 << 20);
    let page = page(&budget, 10 << 20);
    let tip = || Forecast::AtTip { since: Instant::now(), last_bytes: 1 };
    let mut turns = [tip(), tip()].map(|tip| {
        let budget = budget.clone();
        async move { budget.admit(tip).await }.boxed()
    });
    assert!(turns.iter_mut().all(waits));
    tokio::time::advance(std::time::Duration::from_secs(6)).await;
    drop(page);
    let [first, second] = &mut turns;
    let mut first = take(first);
    assert!(waits(second), "each may bring six MiB by now");
    first.mark_late();
    let _second = take(second);
}

// A5
#[test]
fn while_all_reads_are_late_one_more_at_a_time_is_admitted_without_room() {
    let budget = ReadBudget::new(10);
    let mut late = admit(&budget, 10);
    let (mut second, mut third) = (queue(&budget, 10), queue(&budget, 10));
    assert!(waits(&mut second));
    late.mark_late();
    let mut excess = take(&mut second);
    assert!(waits(&mut third), "a read is under way");
    excess.mark_late();
    assert!(waits(&mut third), "one beyond the limit is enough");
    excess.mark_ready(7);
    excess.park();
    stall(&budget);
    assert!(waits(&mut third), "its page counts, too");
    late.mark_ready(5);
    assert_eq!(budget.held_bytes(), 12);
    drop(excess);
    assert!(waits(&mut third), "a page can be delivered");
    drop(late);
    let _third = take(&mut third);
}

// A5
#[test]
fn a_late_read_that_has_returned_no_longer_limits_the_reads_beyond_the_limit() {
    let budget = ReadBudget::new(10);
    let mut late = admit(&budget, 10);
    late.mark_late();
    late.mark_ready(10);
    late.park();
    stall(&budget);
    let mut parked = admit(&budget, 1);
    parked.mark_ready(1);
    parked.park();
    stall(&budget);
    let _next = admit(&budget, 1);
}

// A5
#[test]
fn few_first_reads_run_at_once_until_responses_show_their_size() {
    let budget = ReadBudget::new(64 << 20);
    let unknown = || {
        let budget = budget.clone();
        async move { budget.admit(Forecast::Unknown).await }.boxed().now_or_never()
    };
    let first: Vec<ReadGrant> = std::iter::from_fn(unknown).collect();
    assert_eq!(first.len(), 6);
    for read in first {
        budget.record_response(Forecast::Unknown, 10);
        drop(read);
    }
    assert_eq!(std::iter::from_fn(unknown).collect::<Vec<_>>().len(), 9);
    for _ in 0..30 {
        budget.record_response(Forecast::Unknown, 10);
    }
    assert_eq!(std::iter::from_fn(unknown).collect::<Vec<_>>().len(), 64);
}

// A5
#[tokio::test]
async fn freed_room_wakes_its_waiter() {
    let budget = ReadBudget::new(10);
    let page = page(&budget, 10);
    let (read, ()) = tokio::join!(budget.admit(Forecast::Behind { page_bytes: 10 }), async { drop(page) });
    drop(read);
    assert_eq!(budget.held_bytes(), 0);
}

// A5
#[test]
fn threads_that_take_park_and_give_up_never_deadlock() {
    let budget = ReadBudget::new(3);
    std::thread::scope(|scope| {
        for reservation in 1..=4 {
            let budget = &budget;
            scope.spawn(move || {
                for round in 0..500 {
                    drop(queue(budget, reservation));
                    let mut grant = block_on(budget.admit(Forecast::Behind { page_bytes: reservation }));
                    grant.mark_ready(round % 3);
                    grant.park();
                }
            });
        }
    });
    assert_eq!(budget.held_bytes(), 0);
    assert_eq!(admit(&budget, 3).state, GrantState::InFlight { reservation: 3 });
}

#[derive(Clone, Debug)]
enum Step {
    Queue(usize),
    GiveUp(Index),
    Ready(Index, usize),
    Park(Index),
    Unpark(Index),
    Drop(Index),
    Stall,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => (0..8_usize).prop_map(Step::Queue),
        1 => any::<Index>().prop_map(Step::GiveUp),
        3 => (any::<Index>(), 0..10_usize).prop_map(|(of, bytes)| Step::Ready(of, bytes)),
        2 => any::<Index>().prop_map(Step::Park),
        1 => any::<Index>().prop_map(Step::Unpark),
        2 => any::<Index>().prop_map(Step::Drop),
        2 => Just(Step::Stall),
    ]
}

/// The admission rule, computed from the grants that exist.
fn may_start(limit: usize, grants: &[ReadGrant], stalled: &[GrantState], reservation: usize) -> bool {
    let taken = |grant: &ReadGrant| match grant.state {
        GrantState::InFlight { reservation } | GrantState::Late { reservation } => reservation,
        GrantState::Ready { bytes } | GrantState::Parked { bytes, .. } => bytes,
    };
    let others: Vec<_> = grants.iter().filter(|grant| !stalled.contains(&grant.state)).map(taken).collect();
    grants.iter().map(taken).sum::<usize>() + reservation <= limit
        || others.iter().sum::<usize>() + reservation <= limit / 4
        || others.is_empty()
}

fn act(step: &Step, budget: &ReadBudget, queued: &mut Vec<(usize, Turn)>, grants: &mut Vec<ReadGrant>) {
    let pick = |of: &Index, len: usize| (len > 0).then(|| of.index(len));
    match step {
        Step::Queue(reservation) => queued.push((*reservation, queue(budget, *reservation))),
        Step::GiveUp(of) => drop(pick(of, queued.len()).map(|n| queued.remove(n))),
        Step::Ready(of, bytes) => pick(of, grants.len()).into_iter().for_each(|n| grants[n].mark_ready(*bytes)),
        Step::Park(of) => pick(of, grants.len()).into_iter().for_each(|n| grants[n].park()),
        Step::Unpark(of) => pick(of, grants.len()).into_iter().for_each(|n| grants[n].unpark()),
        Step::Drop(of) => drop(pick(of, grants.len()).map(|n| grants.remove(n))),
        Step::Stall => stall(budget),
    }
}

proptest! {
    // A5
    #[test]
    fn reads_start_in_order_exactly_when_the_rule_allows(limit in 0..16_usize, steps in vec(step(), 0..60)) {
        let budget = ReadBudget::new(limit);
        let (mut queued, mut grants, mut stalled) = (Vec::<(usize, Turn)>::new(), Vec::new(), Vec::new());
        for step in steps {
            act(&step, &budget, &mut queued, &mut grants);
            if let Step::Stall = step {
                let states = grants.iter().map(|grant| grant.state);
                stalled.extend(states.filter(|state| matches!(state, GrantState::Parked { .. })));
            }
            while let Some((reservation, turn)) = queued.first_mut() {
                let may_start = may_start(limit, &grants, &stalled, *reservation);
                let grant = turn.now_or_never();
                prop_assert_eq!(grant.is_some(), may_start);
                let Some(grant) = grant else { break };
                grants.push(grant);
                drop(queued.remove(0));
            }
            prop_assert!(queued.iter_mut().all(|(_, turn)| waits(turn)));
        }
        drop(grants);
        drop(queued);
        prop_assert_eq!(budget.held_bytes(), 0);
        drop(admit(&budget, limit));
    }
}
