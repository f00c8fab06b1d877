//! The interface between the engine and whatever holds a record: the adapters and the sinks. They import nothing else
//! of the engine, which `tests/integration/layers.rs` checks.
//!
//! A holder follows eight rules:
//!
//! 1. **It keeps what no handler has seen in a [`Buffered`] or a [`BufferedDelivery`].** That counts the bytes of what
//!    is pushed into it, and nacks the records without an attempt when it is dropped, whatever `on_drop` says. The
//!    holder drops it before its source.
//! 2. **It keeps a bounded read open** while it may still nack a record, and applies backpressure once it has enough
//!    records of a shard. Both are part of a [`FlowControlHold`].
//! 3. **It asks two questions before it starts work,** through the [`ShardHandle`] of the delivery: what the
//!    [`Assignment`] is, and whether the shard is suspended. Nothing notifies it of a change, so it asks again on a
//!    timer while it holds records. A record that has waited for a slot starts only if [`admit_start`] says so.
//! 4. **It decides no retry.** It names a [`Nack`] and a [`RetryLocation`], and learns whether the record stays with it.
//!    What the sink refuses for overload always stays, for the pause that its [`OverloadBackoff`] gives.
//! 5. **It judges no wait.** It says which record it waits for, through a [`GapWatch`] or [`ShardHandle::report_wait`],
//!    and how long it holds records on purpose. The watchdog reports a stall, and ends a wait that cannot end.
//! 6. **It polls its source also while it is full,** through a [`StepInput`]. If shards share one of its bounds, it
//!    stops a shard by the rule of [`SharedLimitUsage`], and lets the others go on.
//! 7. **It reports each call of a function of the user's,** under a [`StepId`] of its own: when the [`StepCall`] began,
//!    and whether it has succeeded, failed or panicked. The function runs in a [cleared](poll_scope::cleared) scope.
//!    [`guarded()`] does all that for a synchronous function.
//! 8. **It cancels its calls and ends** once its [`StepInput`] is overdue, or the limit of its [`drain_policy`] has passed.
//!
//! [`input`] is the only way from a step to its subscriptions. It speaks to them through the [`poll_scope`], keeps each
//! as a [`source`], and asks the [`drain_policy`] how long to wait.

mod buffered;
mod drain_policy;
mod failed_batch;
mod gap_watch;
mod guarded;
mod hold_back;
mod input;
mod late_start;
mod overload;
pub(crate) mod poll_scope;
mod source_subscription;
mod step_retries;
mod watched_calls;

pub(crate) use crate::{
    budget::{ShardCount, SharedLimitUsage},
    delivery::{
        acker::StageArrival,
        commit_all::ack_all,
        delivered_record::RetryLocation,
        positions::{blocking_record, sink_positions},
        shard_handle::{ShardHandle, StepEvent},
        step::{
            buffered::{Buffered, BufferedDelivery, FlowControlHold, OpenReadGuard},
            drain_policy::DrainWait,
            failed_batch::{report_batch_halving, report_batch_nack},
            gap_watch::{GapWatch, next_recheck, wait_after_input_end},
            guarded::{CaughtPanic, OwningCall, call_guarded, cancel_calls, nack_before_sink, panic_reason},
            hold_back::{MAX_WAITING_ITEMS, StoppedShards},
            input::{DeliveryPoll, StepInput},
            late_start::{StartFrontiers, StartPhase, admit_start, nack_unstarted},
            overload::{OverloadBackoff, OverloadDelay},
            poll_scope::{FlushRequests, StepRole},
            step_retries::{SavedAttempts, StepRetryState},
            watched_calls::WatchedCalls,
        },
    },
    state::{
        failures::{evidence::StepCall, nack::Nack, panics::PanicPayload},
        progress::{
            assignment::{Assignment, AssignmentStatus},
            intake::SinkIntake,
            settlement::{OutcomeWatch, RecordKey, RecordOutcome, TrackedOutcome},
            stage::{ResequenceStage, SinkId, StepId},
            tracker::{BlockingRecord, RecordId, RecordPosition},
        },
        shard::ChunkFit,
        waiting_shards::ShardWait,
        watchdog::{chunk_calls::CallLimit, waits::WaitingAdapter},
    },
};
