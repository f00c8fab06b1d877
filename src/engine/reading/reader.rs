//! The read loop of one shard, over GetRecords responses or fan-out events (R1, R7 to R11).
//!
//! A reader runs one page ahead of the user: [`ShardReader::next_page`] continues through empty responses, throttles,
//! expired iterators and errors, and returns once it has records.
//!
//! **The loop is the same for polling and enhanced fan-out.** The reader's [`ReadSource`] is either an iterator or a
//! live subscription. `fan_out` has the code that only a subscription needs, `get_records` makes one GetRecords call,
//! and `response` processes the resulting response or event.
//!
//! **The reader retries GetRecords itself;** no lower layer does. The reader has to pace reads by the shard's limits,
//! so it must see every failed attempt.
//!
//! **A failure can trigger a stream check.** After a refused position, a shard that is not found or an expired
//! iterator, the next listing also checks the stream's creation time (see `coordination/coordinator/listing.rs`).

use std::{hash::BuildHasher, mem, pin::pin, sync::Arc};

use foldhash::quality::FixedState;
use tokio::time::{Duration, Instant, sleep_until, timeout};
use tracing::{Instrument, Span};

use crate::{
    client::kinesis::ListedShard,
    engine::{
        budget::{Forecast, ReadGrant},
        reading::{
            catch_up::CatchUpState,
            expired_position::ExpiredPositionDetector,
            giving_up::ReadFailureStreak,
            pacing::ReadPacer,
            quiet::QuietStretch,
            read_source::{self, OpenedSource, ReadSource},
            refused_position::RefusedPositionDetector,
            shard_end::UnconfirmedEnds,
            slow_reads::SlowReadDetector,
            stuck_iterator::StuckIteratorDetector,
        },
        state::{
            context::SubscriptionContext,
            page::Page,
            shard::{GenerationOver, Shard, ShardCounts, ShardOpening},
        },
    },
    error::{KinesisError, service::ServiceFailure},
    position::{KinesisPosition, Origin, start::tip_timestamp},
    types::sink_position::SinkPosition,
};

mod failures;
mod fan_out;
mod get_records;
mod response;
mod sink;

pub(crate) use self::sink::SinkClaimMode;
use self::{
    fan_out::FanOutReaderState,
    sink::{PendingSinkClaim, SinkClaimOutcome},
};

/// A read counts as late after this time, which is how long the largest response takes at a shard's byte rate. A few
/// hanging reads must not keep all other shards from reading.
const LATE_READ_THRESHOLD: Duration = Duration::from_secs(5);

/// How long an iterator is used before it is replaced. It expires five minutes after the service returned it.
///
/// Source: <https://docs.aws.amazon.com/kinesis/latest/APIReference/API_GetShardIterator.html>.
const ITERATOR_TTL: Duration = Duration::from_secs(290);

/// Awaits `call`, and marks `grant`, the call's reservation in the read budget, as late if the call takes longer than
/// [`LATE_READ_THRESHOLD`]. The budget may then admit another read, so that a hanging call cannot block the reads of
/// other shards. The threshold does not cancel the call.
async fn await_with_grant<T>(grant: Option<&mut ReadGrant>, call: impl Future<Output = T>) -> T {
    let mut call = pin!(call);
    if let Some(grant) = grant {
        if let Ok(result) = timeout(LATE_READ_THRESHOLD, &mut call).await {
            return result;
        }
        grant.mark_late();
    }
    call.await
}

/// Where the next read starts.
#[derive(Debug)]
enum ReadCursor {
    /// No source is open. The read loop opens a new source before the next read.
    Unopened,
    Open(ReadSource),
    /// A bounded read has reached its stop. Holds the time before which all records have been read, if known.
    AtStopPoint(Option<i64>),
    /// The shard has no more records. Holds its child shards, if the service named them.
    End(Vec<ListedShard>),
}

/// Whether the reader has lost its checkpoint, and whether that has been reported (H7).
#[derive(Debug)]
enum CheckpointLoss {
    None,
    /// The error is held back until a restart of the program would not repeat it.
    Unreported(Box<KinesisError>),
    Reported,
}

#[derive(Debug)]
struct OpeningLogEntry {
    origin: Origin,
    /// The reason for this origin, if the sink was queried or a checkpoint was stored.
    decided_by: Option<&'static str>,
    position: Option<SinkPosition>,
}

/// Reads one shard under one lease.
#[derive(Debug)]
pub(crate) struct ShardReader {
    context: Arc<SubscriptionContext>,
    shard: Arc<Shard>,
    opening: ShardOpening,
    cursor: ReadCursor,
    /// Where a new iterator starts: after the last record read, or where the shard was opened.
    resume_at: Origin,
    /// The stretch after `resume_at` that is known to have no records.
    quiet: QuietStretch,
    /// The last time that the service had reported before the current read was sent, or its fan-out subscription
    /// started.
    service_time_at_request: Option<i64>,
    /// The estimate of the service's time when the current read was sent, or its fan-out subscription started. It
    /// cannot be calculated afterwards, because the host may be suspended in between.
    estimate_at_request: Option<i64>,
    /// The sink claim that must succeed before anything is read.
    pending_claim: Option<PendingSinkClaim>,
    /// The log line that is still to be written. `None` until the origin is decided, and after the line is logged.
    opening_log: Option<OpeningLogEntry>,
    pacer: ReadPacer,
    failure_streak: ReadFailureStreak,
    fan_out: FanOutReaderState,
    /// The number of consecutive reads whose iterator had expired.
    expired_iterators: u32,
    /// Consecutive empty responses that ended the shard although it is listed as open.
    unconfirmed_ends: UnconfirmedEnds,
    /// Whether a response ended the closed shard without naming children, and no record has followed since.
    has_ended: bool,
    /// The expected size of the next response.
    forecast: Forecast,
    /// The size of the last response, if it was discarded because the budget had no capacity for it.
    refused_bytes: Option<usize>,
    catch_up: CatchUpState,
    /// Whether a record has been read in this generation.
    has_read: bool,
    /// When the service returned the current iterator.
    iterator_issued_at: Instant,
    /// Whether a record has been read since the source was last opened. Until then, the position may have expired.
    has_read_since_open: bool,
    refused_position: RefusedPositionDetector,
    stuck_iterator: StuckIteratorDetector,
    expired_position: ExpiredPositionDetector,
    checkpoint_loss: CheckpointLoss,
    slow_reads: SlowReadDetector,
    /// Adds consumer, stream, shard and epoch to each log line of this reader.
    span: Span,
}

enum ReadStep {
    Page(Box<Page>),
    Retry,
    /// Reading has stopped, for example because the reader gave up or its generation ended.
    Stopped,
}

impl ShardReader {
    pub(crate) fn new(shard: Arc<Shard>, opening: ShardOpening, origin: Origin) -> Self {
        let context = Arc::clone(&shard.context);
        // The span has the ERROR level, so that it is enabled whenever any line is logged.
        let span = tracing::error_span!(
            "read", consumer = %context.consumer, stream = %context.stream, shard = %shard.id, epoch = opening.epoch
        );
        let forecast = match origin {
            Origin::Latest => Forecast::AtTip { since: Instant::now(), last_bytes: 0 },
            _ => Forecast::Unknown,
        };
        let seed = FixedState::default().hash_one((&context.consumer, &context.owner, shard.id.as_str()));
        Self {
            span,
            pacer: ReadPacer::new(context.settings.reads_per_second, context.settings.poll_interval).with_seed(seed),
            context,
            shard,
            opening,
            cursor: ReadCursor::Unopened,
            opening_log: Some(OpeningLogEntry { origin: origin.clone(), decided_by: None, position: None }),
            resume_at: origin,
            quiet: QuietStretch::default(),
            service_time_at_request: None,
            estimate_at_request: None,
            pending_claim: None,
            failure_streak: ReadFailureStreak::default(),
            fan_out: FanOutReaderState::default(),
            expired_iterators: 0,
            unconfirmed_ends: UnconfirmedEnds::default(),
            has_ended: false,
            forecast,
            refused_bytes: None,
            catch_up: CatchUpState::default(),
            has_read: false,
            iterator_issued_at: Instant::now(),
            has_read_since_open: false,
            refused_position: RefusedPositionDetector::default(),
            stuck_iterator: StuckIteratorDetector::default(),
            expired_position: ExpiredPositionDetector::default(),
            checkpoint_loss: CheckpointLoss::None,
            slow_reads: SlowReadDetector::default(),
        }
    }

    /// Applies a quiet mark, which states that no record arrived between the reader's origin and `until` (R14). The
    /// reader may then open the shard at that time.
    pub(crate) fn set_quiet_until(&mut self, until: Option<i64>) {
        if let Some(until) = until {
            self.shard.set_quiet_until(self.opening.generation, until);
            self.expired_position.record_tip(until);
        }
        self.quiet = QuietStretch::from_mark(until);
    }

    /// Sets the time at which an earlier bounded read stopped at this reader's origin. That read has covered the
    /// records that arrived before that time, so their expiry is not a loss (H7).
    pub(crate) fn set_previous_stop(&mut self, stopped_at: Option<i64>) {
        self.expired_position.set_previous_stop(stopped_at, self.context.stop_point.get());
    }

    /// Makes the "opened the shard" log line say that the origin is a stored checkpoint.
    pub(crate) fn attribute_origin_to_checkpoint(&mut self) {
        if let Some(entry) = &mut self.opening_log {
            entry.decided_by = Some("the stored checkpoint, which overrides initial_position");
        }
    }

    /// Records that the origin was stored by an earlier start of the consumer, and not by a reset.
    ///
    /// If that start was at `latest`, the consumer must receive every record since then, so it is a loss if a record
    /// that arrived after the origin's time expires unread. The same holds for any time in a bounded read, which
    /// refuses a start that has already expired. Any other initial position may have been older than the retention
    /// period from the outset (H7).
    pub(crate) fn mark_resuming_earlier_start(&mut self) {
        let (settings, Origin::Timestamp(start_time)) = (&self.context.settings, &self.resume_at) else { return };
        let positions = || settings.start_at.iter().chain([&settings.initial_position]);
        let job = self.context.job.start.get();
        if positions().all(|position| *position == KinesisPosition::latest()) {
            self.expired_position.record_tip(*start_time);
        } else if let Some(job) =
            job.filter(|_| *start_time > 0 && settings.initial_position != KinesisPosition::horizon())
        {
            self.expired_position.record_tip(job.stream_created.max(*start_time));
        }
    }

    pub(crate) fn with_source(self, source: ReadSource) -> Self {
        Self { cursor: ReadCursor::Open(source), ..self }
    }

    pub(crate) fn shard(&self) -> &Arc<Shard> {
        &self.shard
    }

    pub(crate) fn opening(&self) -> &ShardOpening {
        &self.opening
    }

    /// Makes one attempt to claim the sink, if required, and to open the first source. A failure is reported, and
    /// counts towards giving up. Call [`resolve_latest`](Self::resolve_latest) afterwards.
    pub(crate) async fn open(&mut self) {
        let span = self.span.clone();
        let attempt = async {
            if self.try_claim_sink().await == SinkClaimOutcome::Claimed && !matches!(self.cursor, ReadCursor::End(_)) {
                // Ignore the returned step: after a single failure, the read loop retries.
                self.reopen().await;
            }
        };
        attempt.instrument(span).await;
    }

    /// Replaces a `LATEST` origin with the fixed `origin`, so that a later iterator does not start at a later tip and
    /// skip records (L5, R8).
    pub(crate) fn resolve_latest(&mut self, origin: Origin) {
        if self.resume_at == Origin::Latest {
            self.resume_at = origin;
        }
    }

    /// Logs where the shard opens. Logs only once, and only after the origin is decided.
    ///
    /// Call this after [`resolve_latest`](Self::resolve_latest): a user who sees the line may publish a record
    /// immediately, and opening at a later tip would skip that record (L5).
    pub(crate) fn log_opening(&mut self) {
        if let Some(OpeningLogEntry { origin, decided_by, position }) = self.opening_log.take() {
            let (shard, epoch, position) = (&self.shard.id, self.opening.epoch, position.map(tracing::field::display));
            let (passes_over, repeats) = self.shard.inherited_ack_counts().unzip();
            let repeats = repeats.filter(|repeats| *repeats > 0);
            let origin = origin.to_string();
            tracing::info!(%shard, epoch, origin, decided_by, position, passes_over, repeats, "opened the shard");
        }
    }

    /// Reads until there are records to deliver, and returns the reader together with the page.
    ///
    /// Returns `None` if the shard has reached its end or the stop of a bounded read, the reader gave up, or its
    /// generation ended. The shard's state records which.
    pub(crate) async fn next_page(mut self) -> Option<(Self, Page)> {
        let (stop, span) = (self.opening.stop.clone(), self.span.clone());
        let page = async move { self.read_until_page().await.map(|page| (self, page)) };
        stop.run_until_cancelled(page).instrument(span).await?
    }

    async fn read_until_page(&mut self) -> Option<Page> {
        self.claim_sink_with_retries().await?;
        loop {
            self.report_loss().await;
            match &mut self.cursor {
                ReadCursor::End(children) => {
                    self.shard.mark_at_end(self.opening.generation, mem::take(children));
                    return None;
                }
                ReadCursor::AtStopPoint(time) => {
                    self.shard.mark_at_tip(self.opening.generation, *time);
                    return None;
                }
                ReadCursor::Open(_) | ReadCursor::Unopened => {}
            }
            self.wait_until_ready().await.ok()?;
            let step = match &self.cursor {
                ReadCursor::Open(ReadSource::Iterator(iterator)) => self.get_records(iterator.clone()).await,
                ReadCursor::Open(ReadSource::Feed(_)) => self.next_event().await,
                _ => self.reopen().await,
            };
            match step {
                ReadStep::Retry => {}
                ReadStep::Page(page) => return Some(*page),
                ReadStep::Stopped => return None,
            }
        }
    }

    async fn wait_until_ready(&self) -> Result<(), GenerationOver> {
        self.shard.wait_for_capacity(self.opening.generation).await?;
        // The timer has millisecond granularity, and would sleep even for a deadline that has passed.
        if let Some(at) = self.pacer.next_read_at().filter(|at| *at > Instant::now()) {
            sleep_until(at).await;
        }
        Ok(())
    }

    /// Opens a new iterator or fan-out subscription at the position where reading continues (R8), and resets the checks
    /// that apply to a single source. Resolves a `LATEST` origin to the service time of the response.
    async fn reopen(&mut self) -> ReadStep {
        self.wait_until_resubscribable().await;
        let sent_at = Instant::now();
        self.shard.update_counts(|counts| counts.on_call_sent(sent_at, false));
        match self.open_source().await {
            Ok(opened) => {
                if let Some(service_time) = opened.now {
                    self.resolve_latest(Origin::Timestamp(tip_timestamp(service_time.0)));
                }
                if let ReadSource::Iterator(_) = &opened.source {
                    // Polling advances only `resume_at`. Reopening at the last event's continuation would repeat the
                    // polled records.
                    self.fan_out = FanOutReaderState::default();
                }
                self.shard.update_counts(ShardCounts::on_position_resolved);
                (self.cursor, self.iterator_issued_at) = (ReadCursor::Open(opened.source), Instant::now());
                self.has_read_since_open = false;
                self.refused_position = RefusedPositionDetector::default();
                self.stuck_iterator = StuckIteratorDetector::default();
                ReadStep::Retry
            }
            Err(failure) => self.on_open_failure(failure, sent_at).await,
        }
    }

    async fn open_source(&mut self) -> Result<OpenedSource, ServiceFailure> {
        let clock = &self.context.service_clock;
        self.service_time_at_request = clock.last_reported();
        let opened =
            read_source::open(&self.context, &self.shard.id, &self.next_origin(), self.silence_timeout()).await?;
        clock.on_response(opened.now);
        self.estimate_at_request = clock.lower_bound(Instant::now());
        Ok(opened)
    }

    /// Returns where a new iterator or fan-out subscription starts: after the last event's continuation, or else at the
    /// quiet mark (the time until which the shard is known to have no further records), or else at `resume_at`.
    ///
    /// The continuation is exact even if no record has been read yet, which avoids rereading a second of old records
    /// each time the subscription is renewed.
    fn next_origin(&self) -> Origin {
        let continuation = self.fan_out.continuation.clone().map(Origin::After);
        let quiet =
            || self.quiet.resume_time(self.context.service_clock.lower_bound(Instant::now())).map(Origin::Timestamp);
        continuation.or_else(quiet).unwrap_or_else(|| self.resume_at.clone())
    }
}
