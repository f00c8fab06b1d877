//! The interface between the engine and the steps that hold records: the adapters and the sinks. Steps import nothing
//! else from the engine, which `tests/integration/layers.rs` checks.
//!
//! A step that holds records follows eight rules:
//!
//! 1. **Keep records that no handler has seen in a [`Buffered`] or a [`BufferedDelivery`].** These types count the
//!    bytes of the records pushed into them. When dropped, they nack the records without using an attempt. Drop them
//!    before the step's source. Put a [`ShieldStart`] before the step's fields and a [`ShieldEnd`] after them, so that
//!    an `ack_on_drop` around the step acknowledges nothing that is dropped with it. An ending needs no shield.
//! 2. **Keep a bounded read open** while the step may still nack a record, and apply backpressure once the step has
//!    enough records from a shard. A [`FlowControlHold`] does both.
//! 3. **Check the shard before starting work.** The delivery's [`ShardHandle`] returns the [`Assignment`] and whether
//!    the shard is suspended. There is no notification when these change, so check again on a timer while holding
//!    records. A record that has waited for a slot starts only if [`admit_start`] allows it.
//! 4. **Leave retry decisions to the engine.** The step passes a [`Nack`] and a [`RetryLocation`], and the result says
//!    whether the step keeps the record. An item that the sink refuses as overloaded always stays in the step, for the
//!    delay that its [`OverloadBackoff`] returns.
//! 5. **Leave stall detection to the watchdog.** The step reports which record it is waiting for, through a
//!    [`GapWatch`] or [`ShardHandle::report_wait`], and how long it holds records intentionally. The watchdog reports
//!    stalls, and ends a wait that can never finish.
//! 6. **Keep polling the source while full,** through a [`StepInput`]. If shards share one of the step's limits, use
//!    [`SharedLimitUsage`] to decide which shard to stop, and let the other shards continue.
//! 7. **Report each call to a user function** under the step's own [`StepId`]: whether it succeeded, failed or
//!    panicked. Run the function in a [cleared](poll_scope::with_cleared_scope) scope. [`call_guarded`] does all of
//!    this for a synchronous function.
//! 8. **Cancel all calls and end** once the [`StepInput`] reports that the drain has expired, or the timeout from the
//!    [`drain_policy`] has passed.
//!
//! [`input`] is the only path from a step to its subscriptions. It communicates with them through the [`poll_scope`],
//! tracks each subscription in a [`source_subscription`], and gets its timeouts from the [`drain_policy`].

mod buffered;
mod drain_policy;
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
    delivery::{
        commit_all::ack_all,
        drop_scope::{DropScope, ShieldEnd, ShieldStart, shielded},
        failed_batch::{report_batch_halving, report_batch_nack},
        open_read::OpenReadGuard,
        positions::{blocking_record, sink_positions},
        record::StageArrival,
        shard_handle::{Generation, ShardHandle, StepEvent},
        step::{
            buffered::{Buffered, BufferedDelivery, FlowControlHold},
            drain_policy::DrainWait,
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
    engine::{
        budget::{ShardCount, SharedLimitUsage},
        state::{
            context::pipeline_state::EndingNeeds,
            failures::{judge::RetryLocation, nack::Nack, panics::PanicPayload},
            progress::{
                assignment::{Assignment, AssignmentStatus},
                settlement::{OutcomeWatch, RecordKey, RecordOutcome, TrackedOutcome},
                stage::{ResequenceStage, SinkId, StepId},
                tracker::{BlockingRecord, RecordId, RecordPosition},
            },
            shard::ChunkFit,
            waiting_shards::ShardWait,
            watchdog::{chunk_calls::CallLimit, waits::WaitingAdapter},
        },
    },
};
