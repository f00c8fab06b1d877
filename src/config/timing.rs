//! The waits and probes between the stream and the sink, with the relations that they must keep.

use std::time::Duration;

// The watchdog (L10)

/// How often the watchdog checks every shard.
pub(crate) const WATCHDOG_INTERVAL: Duration = Duration::from_millis(500);

/// How long a record that has not failed may stay unsettled: the default of `HealthLimits::unsettled`.
pub(crate) const UNSETTLED_LIMIT: Duration = Duration::from_mins(5);

/// An old record is not warned of while older ones advance this often: it is in a queue that moves.
pub(crate) const QUEUE_IDLE_LIMIT: Duration = Duration::from_secs(5);

/// A record that keeps failing, or that holds up an exactly-once sink, stalls its shard this many times sooner.
pub(crate) const STALL_DIVISOR: u32 = 12;

/// How long such a record waits before it stalls its shard, by default.
pub(crate) const STALL_LIMIT: Duration = Duration::from_secs(UNSETTLED_LIMIT.as_secs() / STALL_DIVISOR as u64);

/// How long after a stall the log says that it is over. If one record is given up, the next may be about to fail.
pub(crate) const RECOVERY_LOG_DELAY: Duration = Duration::from_secs(10);

/// How long a shard may deliver nothing, at a bound or for lack of an answer, before a warning says so (A5, R9).
pub(crate) const SILENCE_LIMIT: Duration = Duration::from_secs(30);

/// How long a set may keep `in_order` waiting while the shard delivers nothing more (Z4). No shorter `patience` ends
/// another wait sooner.
pub(crate) const ACK_SET_WAIT_LIMIT: Duration = Duration::from_secs(10);

/// The most that counts of the time between two reports of an adapter that waits. While nobody polls the adapter, the
/// steps above it cannot advance either.
pub(crate) const MAX_WAIT_REPORT_GAP: Duration = Duration::from_secs(1);

/// How long a failure is reported after this instance has lost sight of it: no record is left to probe with, or
/// another instance has held the shard for that long.
pub(crate) const FAILURE_RETENTION: Duration = Duration::from_mins(1);

/// How long a run of rejections is reported after its last record, although other records are written.
pub(crate) const REJECTION_RUN_RETENTION: Duration = Duration::from_secs(2);

// The circuit breaker (B2, B3)

/// Failures within this time may be those of one call, such as the upload of a file that took a minute to fill.
pub(crate) const SAME_CALL_WINDOW: Duration = Duration::from_secs(1);

/// The pause before the first probe of an outage, without jitter, and the longest pause, with jitter.
pub(crate) const INITIAL_OUTAGE_BACKOFF: Duration = Duration::from_millis(100);
pub(crate) const MAX_OUTAGE_BACKOFF: Duration = Duration::from_secs(4);

/// How long a function has to succeed after ten records in a row have made it panic, before the panic goes on (A15).
/// A few probes with calls of 10 s fit into it.
pub(crate) const PANIC_GRACE_PERIOD: Duration = Duration::from_secs(15);

/// The most records of a probe: of the sink after a failed probe, or beyond the bounds for a gap. A lookup that is
/// merely slow then leaves most of the room to later attempts.
pub(crate) const MAX_PROBE_RECORDS: usize = 64;

// A sink at its limit (B13)

/// The pause after the first refusal of an item and of a batch, and the longest one. Jitter shortens each by up to
/// half. A batch may be the only caller of its sink, so it has to come back before a small burst has refilled.
pub(crate) const INITIAL_ITEM_BACKOFF: Duration = Duration::from_millis(200);
pub(crate) const INITIAL_BATCH_BACKOFF: Duration = Duration::from_millis(100);
pub(crate) const MAX_OVERLOAD_BACKOFF: Duration = Duration::from_secs(4);

/// The bounds of the time without an accepted call after which a step of batches backs off. The timeout exceeds the
/// upper bound only for a sink that repeatedly takes that long, or asks for such a pause.
pub(crate) const MIN_PROGRESS_TIMEOUT: Duration = Duration::from_secs(1);
pub(crate) const MAX_PROGRESS_TIMEOUT: Duration = Duration::from_mins(1);

/// The time between the retries of all refused batches of a step, after its first timeout.
pub(crate) const INITIAL_RETRY_SPACING: Duration = Duration::from_millis(500);

/// The longest `Retry-After` that is honoured.
pub(crate) const MAX_RETRY_AFTER: Duration = Duration::from_mins(5);

/// How often a refused item may take the place of a call that has just succeeded.
pub(crate) const EARLY_RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// How long a record may be refused before it stalls its shard.
pub(crate) const OVERLOAD_STALL_LIMIT: Duration = Duration::from_mins(2);

// Waits for an earlier record (A10, A12)

/// How long a gap is awaited before the first probe, and the time between probes.
pub(crate) const FIRST_GAP_PROBE_DELAY: Duration = Duration::from_secs(1);
pub(crate) const GAP_PROBE_INTERVAL: Duration = Duration::from_millis(500);

/// The bounds of the time between two checks of a record that another task may settle or let go of.
pub(crate) const MIN_RECHECK_INTERVAL: Duration = Duration::from_millis(5);
pub(crate) const MAX_RECHECK_INTERVAL: Duration = Duration::from_millis(200);

/// How often open folds check whether they are due, and sealed ones whether they are complete.
pub(crate) const FOLD_RECHECK: Duration = Duration::from_millis(100);

/// How long an adapter waits for a record that may never come: a sealed fold whose position no sink stores, or any
/// adapter whose source the user has cut off.
pub(crate) const STRAGGLER_WAIT: Duration = Duration::from_secs(1);

/// A shard of which records come again twice within this time gets a fold for each record, until none has for as long.
pub(crate) const FOLD_REPEAT_WINDOW: Duration = Duration::from_mins(2);

// Batches and their handlers (A8, B1)

/// How often an adapter that holds records checks whether their shard is leaving, is resumed or has its lease again. A
/// batch with a shorter `max_wait` needs no such check.
pub(crate) const ASSIGNMENT_RECHECK: Duration = Duration::from_secs(1);

/// How long a batch that someone still holds is awaited after the handler's answer. A writer on another thread often
/// answers just before it drops its clone. After that the handler has kept the batch.
pub(crate) const BATCH_CLONE_TIMEOUT: Duration = Duration::from_millis(10);

/// How often to check whether another thread has dropped its clone: until `BATCH_CLONE_TIMEOUT`, and after it.
pub(crate) const CLONE_RECHECK: Duration = Duration::from_millis(1);
pub(crate) const LATE_CLONE_RECHECK: Duration = Duration::from_millis(100);

/// How many calls of a halving follow a success at full speed, and the time between later ones, of all shards together.
pub(crate) const HALVING_BURST: u32 = 100;
pub(crate) const HALVING_INTERVAL: Duration = Duration::from_millis(100);

// Sinks that store positions (Z1, Z2, Z7)

/// How long one answer of the sink may take.
pub(crate) const SINK_CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// The first and the longest pause after a question that has failed.
pub(crate) const SINK_RETRY_BACKOFF: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(30)];

/// How long after the last write for a shard the sink stores a front that has no rows.
pub(crate) const POSITION_UPDATE_INTERVAL: Duration = Duration::from_mins(1);

/// That time if the front passes a dead letter, whose record a restart would also write as a row.
pub(crate) const DEAD_LETTER_UPDATE_INTERVAL: Duration = Duration::from_secs(1);

/// How long such a front may delay the release of a lease beyond the drain.
pub(crate) const DEAD_LETTER_UPDATE_WAIT: Duration = Duration::from_secs(3);

/// How long after its last claim another program still counts towards `patience`. Health forgets it much earlier.
pub(crate) const CLAIM_CONFLICT_RETENTION: Duration = Duration::from_hours(1);

/// An error that carries a record counts as handled if the program keeps it this long, and polls on.
pub(crate) const RETAINED_ERROR_WAIT: Duration = Duration::from_secs(5);

/// How long such an error may be queued behind records that are in the program's steps.
pub(crate) const MAX_ERROR_QUEUE_TIME: Duration = Duration::from_secs(20);

/// How long such an error may take to reach the sink once nothing is before it.
pub(crate) const ERROR_TRANSIT_TIME: Duration = Duration::from_millis(20);

// Closing (L9)

/// Signals within this time are one request to stop.
pub(crate) const SIGNAL_DEBOUNCE: Duration = Duration::from_secs(1);

/// The default of `drain_timeout`.
pub(crate) const DEFAULT_DRAIN_TIMEOUT: Duration = Duration::from_secs(20);

/// How long after its drain a close is over at the latest (L9).
pub(crate) const CLOSE_LIMIT: Duration = Duration::from_secs(5);

/// How long after its drain a close still waits for anything. The rest of the [`CLOSE_LIMIT`] is for the program
/// to end.
pub(crate) const CLOSE_MARGIN: Duration = Duration::from_millis(4_500);

/// From this long after the drain on, the last writes of all shards go out at once.
pub(crate) const FINAL_WRITES_DELAY: Duration = Duration::from_secs(2);

// The end of a bounded read (B6)

/// After this time without a verdict, unfinished chunks are asked to go out.
pub(crate) const READ_END_FLUSH_DELAY: Duration = Duration::from_millis(100);

/// After this time without a verdict, the stream ends.
pub(crate) const READ_END_TIMEOUT: Duration = Duration::from_secs(4);

/// The longer time while a resequencer or a fold waits for a record, which a slow step above it may still give back.
pub(crate) const READ_END_GAP_TIMEOUT: Duration = Duration::from_secs(30);

const fn is_shorter(one: Duration, other: Duration) -> bool {
    one.as_nanos() < other.as_nanos()
}

const _: () = {
    // A stall is reported within 30 s, and before a bounded read gives up on the record.
    let reported = STALL_LIMIT.saturating_add(WATCHDOG_INTERVAL);
    assert!(is_shorter(reported, Duration::from_secs(30)) && is_shorter(reported, READ_END_GAP_TIMEOUT));
    // A program that keeps an error does not stall its shard.
    assert!(is_shorter(RETAINED_ERROR_WAIT, ACK_SET_WAIT_LIMIT));
    assert!(is_shorter(RETAINED_ERROR_WAIT, MAX_ERROR_QUEUE_TIME) && is_shorter(MAX_ERROR_QUEUE_TIME, STALL_LIMIT));
    // A new stall is logged as one.
    assert!(is_shorter(RECOVERY_LOG_DELAY, STALL_LIMIT));
    // The more exact warning comes first.
    assert!(is_shorter(STALL_LIMIT, SILENCE_LIMIT) && is_shorter(SILENCE_LIMIT, UNSETTLED_LIMIT));
    // An adapter that is polled reports its wait without a gap, and probes on time.
    assert!(is_shorter(MAX_RECHECK_INTERVAL, MAX_WAIT_REPORT_GAP) && is_shorter(FOLD_RECHECK, MAX_WAIT_REPORT_GAP));
    assert!(
        is_shorter(MIN_RECHECK_INTERVAL, MAX_RECHECK_INTERVAL) && is_shorter(MAX_RECHECK_INTERVAL, GAP_PROBE_INTERVAL)
    );
    // Probes get their chance before a wait ends in an error or counts as a stall.
    assert!(is_shorter(FIRST_GAP_PROBE_DELAY, ACK_SET_WAIT_LIMIT) && is_shorter(MAX_OUTAGE_BACKOFF, STALL_LIMIT));
    assert!(
        is_shorter(INITIAL_OUTAGE_BACKOFF, MAX_OUTAGE_BACKOFF) && is_shorter(MAX_OUTAGE_BACKOFF, FAILURE_RETENTION)
    );
    // A turn does not replace every pause, and a refused record gets turns before it stalls its shard.
    assert!(is_shorter(MAX_OVERLOAD_BACKOFF, EARLY_RETRY_INTERVAL));
    assert!(is_shorter(EARLY_RETRY_INTERVAL, OVERLOAD_STALL_LIMIT));
    // A step backs off before its refused records stall their shards.
    assert!(
        is_shorter(INITIAL_RETRY_SPACING, MAX_OVERLOAD_BACKOFF)
            && is_shorter(MAX_PROGRESS_TIMEOUT, OVERLOAD_STALL_LIMIT)
    );
    // The next owner of a shard reports a failure before the last one forgets it.
    assert!(is_shorter(reported, FAILURE_RETENTION));
    assert!(is_shorter(CLONE_RECHECK, BATCH_CLONE_TIMEOUT) && is_shorter(BATCH_CLONE_TIMEOUT, LATE_CLONE_RECHECK));
    // The last checkpoints and releases fit into a close.
    assert!(is_shorter(DEAD_LETTER_UPDATE_WAIT, CLOSE_MARGIN) && is_shorter(FINAL_WRITES_DELAY, CLOSE_MARGIN));
    // A chunk goes out, and a fold stops waiting for stragglers, before a bounded read ends.
    assert!(is_shorter(READ_END_FLUSH_DELAY.saturating_add(STRAGGLER_WAIT), READ_END_TIMEOUT));
    assert!(is_shorter(READ_END_TIMEOUT, READ_END_GAP_TIMEOUT));
};
