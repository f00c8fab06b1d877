//! Thread-local state that steps and subscriptions exchange through the user's combinators during one poll.
//!
//! `Poll` cannot carry this state, and combinators from other crates sit between the steps. The state is therefore kept
//! in thread-locals, like tokio's cooperative scheduling budget. It crosses neither a channel nor [a user function that
//! a step calls](with_cleared_scope).
//!
//! | direction | state | purpose |
//! |---|---|---|
//! | upstream | polling step | An idle subscription holds leases, but yields no delivery to identify it (B9, L9). |
//! | upstream | hold-back, stopped shards | A step requests that no new work starts. See [`HoldBack`]. |
//! | upstream | linger | A step holds records intentionally, which is not a stall (L10). |
//! | upstream | key order | A keyed step needs the records of each partition key in order (A16). |
//! | downstream | subscriptions | Each registers with the nearest polling step, which forwards it downstream. |
//! | downstream | wakers | Streams that have held back are woken once the step has capacity. |
//! | downstream | flush | No more items will arrive until the items already yielded are settled. |

use std::{
    cell::{Cell, RefCell},
    num::NonZeroUsize,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    task::{Context, Waker},
    time::Duration,
};

use super::hold_back::{HoldBack, StoppedShards};
use crate::{
    delivery::shard_handle::ShardHandle,
    engine::state::{context::SubscriptionContext, progress::stage::StepId},
    util::on_drop::OnDrop,
};

/// The number of flush requests made in this process, which gives each request a unique, increasing number.
static FLUSH_COUNTER: AtomicU64 = AtomicU64::new(0);

// `POLLING_STEP` is separate from `SCOPE` because it changes for each record. `SCOPE_LISTS` is separate because a
// destructor slows down access to a thread-local.
thread_local! {
    static POLLING_STEP: Cell<Option<PollingStep>> = const { Cell::new(None) };
    static SCOPE: Cell<PollScope> = const { Cell::new(PollScope::EMPTY) };
    static LAST_FLUSH: Cell<u64> = const { Cell::new(0) };
    static SCOPE_LISTS: RefCell<ScopeLists> = RefCell::default();
}

/// The state that the steps currently polling on this thread pass upstream, apart from their identity (`PollingStep`).
#[derive(Clone, Copy, PartialEq, Eq)]
struct PollScope {
    is_held_back: bool,
    /// How many entries at the end of [`ScopeLists::stopped`] belong to these steps.
    stopped_lists: u32,
    /// The total time for which these steps intentionally hold items.
    linger: Duration,
    /// The `max_waiting` of the nearest step, if that needs the records of each partition key in order.
    key_order: Option<NonZeroUsize>,
}

impl PollScope {
    const EMPTY: Self = Self { is_held_back: false, stopped_lists: 0, linger: Duration::ZERO, key_order: None };
}

/// The parts of the poll scope that need heap allocation.
#[derive(Default)]
struct ScopeLists {
    stopped: Vec<StoppedShards>,
    /// The subscriptions that have registered, each with the step that has yet to collect it.
    discovered: Vec<(StepId, Arc<SubscriptionContext>)>,
    held_wakers: Vec<Waker>,
}

/// How a step interacts with the subscriptions behind its input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StepRole {
    /// The step only collects items, and leaves discovering the subscriptions to downstream steps.
    Collector,
    /// The step discovers the subscriptions, because it has work to cancel or to announce, or a chunk to flush.
    Worker,
    /// The step is the last one. If a combinator drops a subscription, that still drains for this step's calls.
    Last,
    /// The same, and the step also closes its subscriptions.
    Closer,
}

/// Identifies the innermost step that is polling its source, and the last step of its pipeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PollingStep {
    step: StepId,
    last_step: StepId,
    last_role: StepRole,
}

/// Makes `step` the polling step of this thread until the returned guard is dropped. Subscriptions that are polled
/// meanwhile register with this step, which is how a step discovers the subscriptions behind its input.
#[inline]
pub(super) fn enter_step(step: StepId, role: StepRole) -> impl Drop {
    let outer = POLLING_STEP.get();
    let own = PollingStep { step, last_step: step, last_role: role };
    POLLING_STEP
        .set(Some(outer.filter(|_| role == StepRole::Worker).map_or(own, |later| PollingStep { step, ..later })));
    OnDrop(move || POLLING_STEP.set(outer))
}

/// Exposes the shards that `step` has stopped to upstream streams, until the returned guard is dropped.
///
/// A full step passes its waker as `waker_if_full`. The scope then also requests a hold-back, so that upstream streams
/// start no new work. Dropping the guard moves the wakers of the streams that held back into `step`, which wakes them
/// once it has capacity.
#[inline]
pub(super) fn hold_back(step: &mut HoldBack, waker_if_full: Option<&Waker>) -> impl Drop {
    let (outer, has_stops) = (SCOPE.get(), !step.stopped.is_empty());
    let is_held_back = outer.is_held_back || waker_if_full.is_some();
    SCOPE.set(PollScope { is_held_back, stopped_lists: outer.stopped_lists + u32::from(has_stops), ..outer });
    if has_stops {
        SCOPE_LISTS.with_borrow_mut(|lists| lists.stopped.push(step.stopped.clone()));
    }
    let outer_waker_count = SCOPE_LISTS.with_borrow(|lists| lists.held_wakers.len());
    OnDrop(move || {
        SCOPE.set(outer);
        if has_stops {
            SCOPE_LISTS.with_borrow_mut(|lists| lists.stopped.pop());
        }
        let Some(step_waker) = waker_if_full else { return };
        // Dropping a waker may drop its task, and with it another step, so do not keep the lists borrowed meanwhile.
        let pop = |lists: &mut ScopeLists| {
            if lists.held_wakers.len() > outer_waker_count { lists.held_wakers.pop() } else { None }
        };
        while let Some(waker) = SCOPE_LISTS.with_borrow_mut(pop) {
            step.wake_later(waker, step_waker);
        }
    })
}

/// Runs user code outside the pipeline's poll scope, because that code may read unrelated subscriptions.
#[inline]
pub(crate) fn with_cleared_scope<R>(run: impl FnOnce() -> R) -> R {
    // Fast path: the last step of a pipeline calls this for each record, and has nothing to clear.
    let has_scope = POLLING_STEP.get().is_some() || SCOPE.get() != PollScope::EMPTY;
    let _scope = has_scope.then(clear);
    let last_flush = LAST_FLUSH.get();
    let _flush = OnDrop(move || LAST_FLUSH.set(last_flush));
    run()
}

fn clear() -> impl Drop {
    let (poller, outer) = (POLLING_STEP.take(), SCOPE.replace(PollScope::EMPTY));
    OnDrop(move || {
        POLLING_STEP.set(poller);
        SCOPE.set(outer);
    })
}

/// A subscription's record of the step with which it last registered.
#[derive(Debug, Default)]
pub(crate) struct StepRegistration(Option<PollingStep>);

impl StepRegistration {
    /// Registers the subscription with the steps that are polling it, unless they are the same as last time. Call this
    /// on each poll. This lets a step discover the subscription even if it yields no delivery.
    #[inline]
    pub(crate) fn register(&mut self, context: &Arc<SubscriptionContext>) {
        if let Some(poller) = POLLING_STEP.get().filter(|poller| self.0 != Some(*poller)) {
            self.0 = Some(poller);
            SCOPE_LISTS.with_borrow_mut(|lists| lists.discovered.push((poller.step, Arc::clone(context))));
        }
    }

    /// Returns `true` if the last step of this subscription's pipeline is currently polling its input.
    pub(crate) fn is_polled_by_last_step(&self) -> bool {
        let pollers = self.0.zip(POLLING_STEP.get());
        pollers
            .is_some_and(|(known, poller)| poller.last_role != StepRole::Worker && poller.last_step == known.last_step)
    }
}

/// Returns `true` if a subscription has registered on this thread and is waiting for `take_discovered`.
#[inline]
pub(super) fn has_discovered() -> bool {
    SCOPE_LISTS.with_borrow(|lists| !lists.discovered.is_empty())
}

/// Takes the subscriptions that have registered with `step`, and forwards them to the downstream step that is polling
/// `step`, if any.
pub(super) fn take_discovered(step: StepId) -> Vec<Arc<SubscriptionContext>> {
    SCOPE_LISTS.with_borrow_mut(|ScopeLists { discovered, .. }| {
        let contexts: Vec<_> =
            discovered.extract_if(.., |(poller, _)| *poller == step).map(|(_, context)| context).collect();
        if let Some(later) = POLLING_STEP.get() {
            discovered.extend(contexts.iter().map(|context| (later.step, Arc::clone(context))));
        }
        contexts
    })
}

#[inline]
pub(super) fn is_polled_by_closer() -> bool {
    POLLING_STEP.get().is_some_and(|poller| poller.last_role == StepRole::Closer)
}

/// Returns `true` if a downstream step is full.
#[inline]
pub(crate) fn is_held_back() -> bool {
    SCOPE.get().is_held_back
}

/// Returns `true` if a downstream step is full, like [`is_held_back`], but also wakes the caller once the full step has
/// capacity again. The caller must start no new work in the meantime.
#[inline]
pub(crate) fn poll_held_back(cx: &Context<'_>) -> bool {
    if is_held_back() {
        SCOPE_LISTS.with_borrow_mut(|lists| lists.held_wakers.push(cx.waker().clone()));
    }
    is_held_back()
}

/// Returns `true` if a downstream step is full or has stopped this shard.
#[inline]
pub(crate) fn is_shard_held_back(shard: &ShardHandle) -> bool {
    is_held_back() || any_later_step(|stopped| stopped.contains(shard))
}

/// Returns `true` if a downstream step has stopped this shard, and then wakes the caller once that step lets the shard
/// continue.
///
/// A stop that is caused by busy keys does not apply to a caller that `has_other_keys`.
pub(crate) fn poll_stopped(shard: &ShardHandle, has_other_keys: bool, cx: &Context<'_>) -> bool {
    any_later_step(|stopped| stopped.register_if_stopped(shard, has_other_keys, cx.waker()))
}

/// Returns `true` if `has_stopped` holds for the stopped-shards list of any downstream step in the current scope. A
/// step stops a shard when it wants no more items from that shard.
#[inline]
fn any_later_step(has_stopped: impl Fn(&StoppedShards) -> bool) -> bool {
    let stops = SCOPE.get().stopped_lists as usize;
    stops > 0 && SCOPE_LISTS.with_borrow(|lists| lists.stopped[lists.stopped.len() - stops..].iter().any(has_stopped))
}

/// Returns how much of a user-configured `wait` counts as intentional: all of it up to 24 hours, and otherwise zero.
///
/// Kinesis may retain a record for only a day, so a longer wait means that the user has set no limit.
pub(crate) fn intended_wait(wait: Duration) -> Duration {
    if wait <= Duration::from_hours(24) { wait } else { Duration::ZERO }
}

/// Declares to upstream streams that the caller intentionally holds its items for up to `wait`, until the returned
/// guard is dropped. The watchdog does not count this time towards a stall.
#[inline]
pub(crate) fn linger(wait: Duration) -> impl Drop {
    let outer = SCOPE.get();
    SCOPE.set(PollScope { linger: outer.linger.saturating_add(intended_wait(wait)), ..outer });
    OnDrop(move || SCOPE.set(outer))
}

/// Returns the total time for which the downstream steps intentionally hold an item.
#[inline]
pub(crate) fn total_linger() -> Duration {
    SCOPE.get().linger
}

/// Asks the upstream steps to keep the order of each partition key, with up to `max_waiting` items waiting for their
/// key, until the returned guard is dropped. `None` withdraws the request of a downstream step.
#[inline]
pub(crate) fn request_key_order(max_waiting: Option<NonZeroUsize>) -> impl Drop {
    let outer = SCOPE.get();
    SCOPE.set(PollScope { key_order: max_waiting, ..outer });
    OnDrop(move || SCOPE.set(outer))
}

/// Returns the `max_waiting` of a downstream step that has [asked](request_key_order) for the order of each key.
#[inline]
pub(crate) fn requested_key_order() -> Option<NonZeroUsize> {
    SCOPE.get().key_order
}

/// Requests that the downstream steps yield the items that they hold.
///
/// The subscription stores the number of the request, so that a step downstream of merged streams can determine which
/// subscription made it.
pub(crate) fn request_flush(context: &SubscriptionContext) {
    LAST_FLUSH.set(FLUSH_COUNTER.fetch_add(1, Relaxed) + 1);
    context.pipeline.flush_request.store(LAST_FLUSH.get(), Relaxed);
}

/// Detects the flush requests that are made during one poll.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FlushRequests(u64);

impl FlushRequests {
    /// Starts watching for flush requests. Call this before polling the source.
    pub(crate) fn from_now() -> Self {
        Self(FLUSH_COUNTER.load(Relaxed))
    }

    /// Returns `true` if a flush was requested on this thread since `from_now`.
    pub(crate) fn any(self) -> bool {
        LAST_FLUSH.get() > self.0
    }

    /// Returns `true` if this shard's subscription has requested a flush since `from_now`.
    pub(crate) fn includes(self, shard: &ShardHandle) -> bool {
        (self.0 + 1..=LAST_FLUSH.get()).contains(&shard.state.context.pipeline.flush_request.load(Relaxed))
    }
}
