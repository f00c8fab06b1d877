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
static FLUSHES: AtomicU64 = AtomicU64::new(0);

// The asker stands apart because it changes for each record, and the lists because their destructor slows access.
thread_local! {
    static ASKER: Cell<Option<Asker>> = const { Cell::new(None) };
    static SCOPE: Cell<PollScope> = const { Cell::new(PollScope::EMPTY) };
    static LAST_FLUSH: Cell<u64> = const { Cell::new(0) };
    static LISTS: RefCell<Lists> = RefCell::default();
}

/// What the steps that are polling on this thread say to their sources, besides who asks.
#[derive(Clone, Copy, PartialEq, Eq)]
struct PollScope {
    is_held_back: bool,
    /// How many of the last [`Lists::stopped`] are those of these steps.
    stops: u32,
    /// The sum of the times for which they hold items on purpose.
    linger: Duration,
}

impl PollScope {
    const EMPTY: Self = Self { is_held_back: false, stops: 0, linger: Duration::ZERO };
}

#[derive(Default)]
struct Lists {
    stopped: Vec<StoppedShards>,
    /// The subscriptions that have answered, each with the step that has yet to take the answer.
    answers: Vec<(StepId, Arc<SubscriptionContext>)>,
    held: Vec<Waker>,
}

/// What a step has to do with the subscriptions behind its input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StepRole {
    /// The step only collects items, and leaves the subscriptions to the steps behind it.
    Collects,
    /// The step fills chunks, and finds the subscriptions only to learn when a shard waits for a chunk.
    FillsChunks,
    /// The step has work to cancel or to announce, so it finds the subscriptions.
    Works,
    /// The step is `try_for_each_chunk`, for whose calls a subscription drains if a combinator drops it.
    WritesChunks,
    /// The step is `process_chunks`, which also settles the records.
    ProcessesChunks,
    /// The step is `handle`, which also closes them.
    Handles,
}

/// Who wants to know the subscriptions: a step, and the last one of those that are polling it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Asker {
    step: StepId,
    last_step: StepId,
    is_for_handle: bool,
    last_role: StepRole,
}

/// Undoes a change of the scope when it is dropped, also at a panic.
struct Undo<F: FnMut()>(F);

impl<F: FnMut()> Drop for Undo<F> {
    #[inline]
    fn drop(&mut self) {
        self.0();
    }
}

/// Asks the subscriptions that are polled to answer this step, until the result is dropped.
#[inline]
pub(super) fn ask(step: StepId, role: StepRole) -> impl Drop {
    let outer = ASKER.get();
    let last_step = outer.map_or(step, |later| later.last_step);
    let is_for_handle = role == StepRole::Handles || is_polled_by_handle();
    let last_role = outer.map_or(role, |later| later.last_role);
    ASKER.set(Some(Asker { step, last_step, is_for_handle, last_role }));
    Undo(move || ASKER.set(outer))
}

/// Shows the shards that a step has stopped, until the result is dropped. A step that is `full` gives its waker: it
/// also asks to hold back, and collects the wakers of those who do.
#[inline]
pub(super) fn hold_back(step: &mut HoldBack, full: Option<&Waker>) -> impl Drop {
    let (outer, has_stops) = (SCOPE.get(), !step.stopped.is_empty());
    let is_held_back = outer.is_held_back || full.is_some();
    SCOPE.set(PollScope { is_held_back, stops: outer.stops + u32::from(has_stops), ..outer });
    if has_stops {
        LISTS.with_borrow_mut(|lists| lists.stopped.push(step.stopped.clone()));
    }
    let of_later_steps = LISTS.with_borrow(|lists| lists.held.len());
    Undo(move || {
        SCOPE.set(outer);
        if has_stops {
            LISTS.with_borrow_mut(|lists| lists.stopped.pop());
        }
        let Some(own) = full else { return };
        // Dropping a waker may drop its task, and with it another step. So the lists are not borrowed meanwhile.
        let pop = |lists: &mut Lists| if lists.held.len() > of_later_steps { lists.held.pop() } else { None };
        while let Some(waker) = LISTS.with_borrow_mut(pop) {
            step.wake_later(waker, own);
        }
    })
}

/// Runs code of the user's outside of the pipeline's scope: it may read subscriptions of its own.
#[inline]
pub(crate) fn cleared<R>(run: impl FnOnce() -> R) -> R {
    // The last step of a pipeline has nothing to clear, and calls this for each record.
    let has_scope = ASKER.get().is_some() || SCOPE.get() != PollScope::EMPTY;
    let _scope = has_scope.then(clear);
    let last_flush = LAST_FLUSH.get();
    let _flush = Undo(move || LAST_FLUSH.set(last_flush));
    run()
}

fn clear() -> impl Drop {
    let (asker, outer) = (ASKER.take(), SCOPE.replace(PollScope::EMPTY));
    Undo(move || {
        ASKER.set(asker);
        SCOPE.set(outer);
    })
}

/// The side of a subscription: whom it has answered last.
#[derive(Debug, Default)]
pub(crate) struct Introduction(Option<Asker>);

impl Introduction {
    /// Introduces the subscription to the steps that poll it, if those are new ones. Call this at each poll.
    #[inline]
    pub(crate) fn answer(&mut self, context: &Arc<SubscriptionContext>) {
        if let Some(asker) = ASKER.get().filter(|asker| self.0 != Some(*asker)) {
            self.0 = Some(asker);
            // The first item may be an error that carries a record (Z7).
            context.pipeline.ends_in_handle.fetch_or(asker.is_for_handle, Relaxed);
            context.pipeline.ends_in_process_chunks.fetch_or(asker.last_role == StepRole::ProcessesChunks, Relaxed);
            LISTS.with_borrow_mut(|lists| lists.answers.push((asker.step, Arc::clone(context))));
        }
    }

    /// Whether the `handle`, `process_chunks` or `try_for_each_chunk` that reads the subscription is polling its input
    /// right now.
    pub(crate) fn is_in_poll_of_ending(&self) -> bool {
        let askers = self.0.zip(ASKER.get());
        askers.is_some_and(|(known, asker)| {
            let is_for_chunks = matches!(asker.last_role, StepRole::WritesChunks | StepRole::ProcessesChunks);
            (asker.is_for_handle || is_for_chunks) && asker.last_step == known.last_step
        })
    }
}

#[inline]
pub(super) fn has_answers() -> bool {
    LISTS.with_borrow(|lists| !lists.answers.is_empty())
}

/// Takes the subscriptions that have answered this step, and passes them on to the step that polls it.
pub(super) fn take_answers(step: StepId) -> Vec<Arc<SubscriptionContext>> {
    LISTS.with_borrow_mut(|Lists { answers, .. }| {
        let own: Vec<_> = answers.extract_if(.., |(asker, _)| *asker == step).map(|(_, context)| context).collect();
        if let Some(later) = ASKER.get() {
            answers.extend(own.iter().map(|context| (later.step, Arc::clone(context))));
        }
        own
    })
}

#[inline]
pub(super) fn is_polled_by_handle() -> bool {
    ASKER.get().is_some_and(|asker| asker.is_for_handle)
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
        LISTS.with_borrow_mut(|lists| lists.held.push(cx.waker().clone()));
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
    any_later_step(|stopped| stopped.register(shard, has_other_keys, cx.waker()))
}

#[inline]
fn any_later_step(has_stopped: impl Fn(&StoppedShards) -> bool) -> bool {
    let stops = SCOPE.get().stops as usize;
    stops > 0 && LISTS.with_borrow(|lists| lists.stopped[lists.stopped.len() - stops..].iter().any(has_stopped))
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
    Undo(move || SCOPE.set(outer))
}

/// For how long the later steps together hold an item on purpose.
#[inline]
pub(crate) fn total_linger() -> Duration {
    SCOPE.get().linger
}

/// Asks the later steps to yield what they hold. The subscription keeps the number of its request, by which a step
/// behind merged streams knows whose it is.
pub(crate) fn request_flush(context: &SubscriptionContext) {
    LAST_FLUSH.set(FLUSHES.fetch_add(1, Relaxed) + 1);
    context.pipeline.flush_request.store(LAST_FLUSH.get(), Relaxed);
}

/// Sees the requests to flush within one poll.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FlushRequests(u64);

impl FlushRequests {
    pub(crate) fn from_now() -> Self {
        Self(FLUSHES.load(Relaxed))
    }

    pub(crate) fn any(self) -> bool {
        LAST_FLUSH.get() > self.0
    }

    /// Whether the subscription of this shard has made one of them.
    pub(crate) fn includes(self, shard: &ShardHandle) -> bool {
        (self.0 + 1..=LAST_FLUSH.get()).contains(&shard.state.context.pipeline.flush_request.load(Relaxed))
    }
}
