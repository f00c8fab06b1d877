//! All that travels through the user's combinators during one poll.
//!
//! `Poll` has no room for it, and combinators of other crates stand between the steps. So it travels in thread-locals,
//! as tokio's budget does, and passes neither a channel nor [a function that a step calls](cleared).
//!
//! | towards | what | why |
//! |---|---|---|
//! | the source | who asks | An idle subscription has no delivery that names it, and still holds leases (B9, L9). |
//! | the source | hold back, stopped shards | A step wants no new work to begin: see [`HoldBack`]. |
//! | the source | linger | A step holds records on purpose, which is no stall (L10). |
//! | the sink | subscriptions | Each answers the nearest step that asks, which passes the answer on. |
//! | the sink | wakers | Those who have held back are woken once the step has room. |
//! | the sink | flush | No more items come until those that were yielded are settled. |

use std::{
    cell::{Cell, RefCell},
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
    state::{context::SubscriptionContext, progress::stage::StepId},
};

/// How many requests to flush this process has made.
static FLUSH_COUNTER: AtomicU64 = AtomicU64::new(0);

// The asker stands apart because it changes for each record, and the lists because their destructor slows access.
thread_local! {
    static POLLING_STEP: Cell<Option<PollingStep>> = const { Cell::new(None) };
    static SCOPE: Cell<PollScope> = const { Cell::new(PollScope::EMPTY) };
    static LAST_FLUSH: Cell<u64> = const { Cell::new(0) };
    static SCOPE_LISTS: RefCell<ScopeLists> = RefCell::default();
}

/// What the steps that are polling on this thread say to their sources, besides who asks.
#[derive(Clone, Copy, PartialEq, Eq)]
struct PollScope {
    is_held_back: bool,
    /// How many of the last [`ScopeLists::stopped`] are those of these steps.
    stopped_lists: u32,
    /// The sum of the times for which they hold items on purpose.
    linger: Duration,
}

impl PollScope {
    const EMPTY: Self = Self { is_held_back: false, stopped_lists: 0, linger: Duration::ZERO };
}

#[derive(Default)]
struct ScopeLists {
    stopped: Vec<StoppedShards>,
    /// The subscriptions that have answered, each with the step that has yet to take the answer.
    discovered: Vec<(StepId, Arc<SubscriptionContext>)>,
    held_wakers: Vec<Waker>,
}

/// What a step has to do with the subscriptions behind its input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StepRole {
    /// The step only collects items, and leaves the subscriptions to the steps behind it.
    Collector,
    /// The step fills chunks, and finds the subscriptions only to learn when a shard waits for a chunk.
    ChunkFiller,
    /// The step has work to cancel or to announce, so it finds the subscriptions.
    Worker,
    /// The step is `try_for_each_chunk`, for whose calls a subscription drains if a combinator drops it.
    ForEachChunk,
    /// The step is `process_chunks`, which also settles the records.
    ProcessChunks,
    /// The step is `handle`, which also closes them.
    Handle,
}

/// Who wants to know the subscriptions: a step, and the last one of those that are polling it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PollingStep {
    step: StepId,
    last_step: StepId,
    is_for_handle: bool,
    last_role: StepRole,
}

/// Undoes a change of the scope when it is dropped, also at a panic.
struct RestoreOnDrop<F: FnMut()>(F);

impl<F: FnMut()> Drop for RestoreOnDrop<F> {
    #[inline]
    fn drop(&mut self) {
        self.0();
    }
}

/// Asks the subscriptions that are polled to answer this step, until the result is dropped.
#[inline]
pub(super) fn enter_step(step: StepId, role: StepRole) -> impl Drop {
    let outer = POLLING_STEP.get();
    let last_step = outer.map_or(step, |later| later.last_step);
    let is_for_handle = role == StepRole::Handle || is_polled_by_handle();
    let last_role = outer.map_or(role, |later| later.last_role);
    POLLING_STEP.set(Some(PollingStep { step, last_step, is_for_handle, last_role }));
    RestoreOnDrop(move || POLLING_STEP.set(outer))
}

/// Shows the shards that a step has stopped, until the result is dropped. A step that is `full` gives its waker: it
/// also asks to hold back, and collects the wakers of those who do.
#[inline]
pub(super) fn hold_back(step: &mut HoldBack, waker_if_full: Option<&Waker>) -> impl Drop {
    let (outer, has_stops) = (SCOPE.get(), !step.stopped.is_empty());
    let is_held_back = outer.is_held_back || waker_if_full.is_some();
    SCOPE.set(PollScope { is_held_back, stopped_lists: outer.stopped_lists + u32::from(has_stops), ..outer });
    if has_stops {
        SCOPE_LISTS.with_borrow_mut(|lists| lists.stopped.push(step.stopped.clone()));
    }
    let outer_waker_count = SCOPE_LISTS.with_borrow(|lists| lists.held_wakers.len());
    RestoreOnDrop(move || {
        SCOPE.set(outer);
        if has_stops {
            SCOPE_LISTS.with_borrow_mut(|lists| lists.stopped.pop());
        }
        let Some(step_waker) = waker_if_full else { return };
        // Dropping a waker may drop its task, and with it another step. So the lists are not borrowed meanwhile.
        let pop = |lists: &mut ScopeLists| {
            if lists.held_wakers.len() > outer_waker_count { lists.held_wakers.pop() } else { None }
        };
        while let Some(waker) = SCOPE_LISTS.with_borrow_mut(pop) {
            step.wake_later(waker, step_waker);
        }
    })
}

/// Runs code of the user's outside of the pipeline's scope: it may read subscriptions of its own.
#[inline]
pub(crate) fn with_cleared_scope<R>(run: impl FnOnce() -> R) -> R {
    // The last step of a pipeline has nothing to clear, and calls this for each record.
    let has_scope = POLLING_STEP.get().is_some() || SCOPE.get() != PollScope::EMPTY;
    let _scope = has_scope.then(clear);
    let last_flush = LAST_FLUSH.get();
    let _flush = RestoreOnDrop(move || LAST_FLUSH.set(last_flush));
    run()
}

fn clear() -> impl Drop {
    let (poller, outer) = (POLLING_STEP.take(), SCOPE.replace(PollScope::EMPTY));
    RestoreOnDrop(move || {
        POLLING_STEP.set(poller);
        SCOPE.set(outer);
    })
}

/// The side of a subscription: whom it has answered last.
#[derive(Debug, Default)]
pub(crate) struct StepRegistration(Option<PollingStep>);

impl StepRegistration {
    /// Introduces the subscription to the steps that poll it, if those are new ones. Call this at each poll.
    #[inline]
    pub(crate) fn register(&mut self, context: &Arc<SubscriptionContext>) {
        if let Some(poller) = POLLING_STEP.get().filter(|poller| self.0 != Some(*poller)) {
            self.0 = Some(poller);
            // The first item may be an error that carries a record (Z7).
            context.pipeline.ends_in_handle.fetch_or(poller.is_for_handle, Relaxed);
            context.pipeline.ends_in_process_chunks.fetch_or(poller.last_role == StepRole::ProcessChunks, Relaxed);
            SCOPE_LISTS.with_borrow_mut(|lists| lists.discovered.push((poller.step, Arc::clone(context))));
        }
    }

    /// Whether the `handle`, `process_chunks` or `try_for_each_chunk` that reads the subscription is polling its input
    /// right now.
    pub(crate) fn is_polled_by_terminal_step(&self) -> bool {
        let pollers = self.0.zip(POLLING_STEP.get());
        pollers.is_some_and(|(known, poller)| {
            let is_for_chunks = matches!(poller.last_role, StepRole::ForEachChunk | StepRole::ProcessChunks);
            (poller.is_for_handle || is_for_chunks) && poller.last_step == known.last_step
        })
    }
}

#[inline]
pub(super) fn has_discovered() -> bool {
    SCOPE_LISTS.with_borrow(|lists| !lists.discovered.is_empty())
}

/// Takes the subscriptions that have answered this step, and passes them on to the step that polls it.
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
pub(super) fn is_polled_by_handle() -> bool {
    POLLING_STEP.get().is_some_and(|poller| poller.is_for_handle)
}

/// Whether a later step is full.
#[inline]
pub(crate) fn is_held_back() -> bool {
    SCOPE.get().is_held_back
}

/// Like [`is_held_back`], and wakes the caller once that step has room again.
#[inline]
pub(crate) fn poll_held_back(cx: &Context<'_>) -> bool {
    if is_held_back() {
        SCOPE_LISTS.with_borrow_mut(|lists| lists.held_wakers.push(cx.waker().clone()));
    }
    is_held_back()
}

/// Whether a later step is full, or has stopped this shard.
#[inline]
pub(crate) fn is_shard_held_back(shard: &ShardHandle) -> bool {
    is_held_back() || any_later_step(|stopped| stopped.contains(shard))
}

/// Whether a later step has stopped this shard. Wakes the caller once that step lets the shard go on. Busy keys do not
/// stop a caller that `has_other_keys`.
pub(crate) fn poll_stopped(shard: &ShardHandle, has_other_keys: bool, cx: &Context<'_>) -> bool {
    any_later_step(|stopped| stopped.register_if_stopped(shard, has_other_keys, cx.waker()))
}

#[inline]
fn any_later_step(has_stopped: impl Fn(&StoppedShards) -> bool) -> bool {
    let stops = SCOPE.get().stopped_lists as usize;
    stops > 0 && SCOPE_LISTS.with_borrow(|lists| lists.stopped[lists.stopped.len() - stops..].iter().any(has_stopped))
}

/// What counts of a wait that the user has set. Kinesis may keep a record for only a day, so a longer wait means that
/// the user has set no limit.
pub(crate) fn intended_wait(wait: Duration) -> Duration {
    if wait <= Duration::from_hours(24) { wait } else { Duration::ZERO }
}

/// Says that the caller holds its items for up to this long, until the result is dropped.
#[inline]
pub(crate) fn linger(wait: Duration) -> impl Drop {
    let outer = SCOPE.get();
    SCOPE.set(PollScope { linger: outer.linger.saturating_add(intended_wait(wait)), ..outer });
    RestoreOnDrop(move || SCOPE.set(outer))
}

/// For how long the later steps together hold an item on purpose.
#[inline]
pub(crate) fn total_linger() -> Duration {
    SCOPE.get().linger
}

/// Asks the later steps to yield what they hold. The subscription keeps the number of its request, by which a step
/// behind merged streams knows whose it is.
pub(crate) fn request_flush(context: &SubscriptionContext) {
    LAST_FLUSH.set(FLUSH_COUNTER.fetch_add(1, Relaxed) + 1);
    context.pipeline.flush_request.store(LAST_FLUSH.get(), Relaxed);
}

/// Sees the requests to flush within one poll.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FlushRequests(u64);

impl FlushRequests {
    pub(crate) fn from_now() -> Self {
        Self(FLUSH_COUNTER.load(Relaxed))
    }

    pub(crate) fn any(self) -> bool {
        LAST_FLUSH.get() > self.0
    }

    /// Whether the subscription of this shard has made one of them.
    pub(crate) fn includes(self, shard: &ShardHandle) -> bool {
        (self.0 + 1..=LAST_FLUSH.get()).contains(&shard.state.context.pipeline.flush_request.load(Relaxed))
    }
}
