//! Reading one shard: the loop over GetRecords, or over the events of a subscription, and how it handles each response
//! (R1, R7 to R11).
//!
//! A reader runs ahead of the user by one page: [`ShardReader::next_page`] continues through empty responses, throttles,
//! expired iterators and errors until it holds records, and stops there.
//!
//! **It does not matter where records come from.** The [`ReadSource`] that the reader takes them from is an iterator or a
//! live subscription; `pushed` has what only a subscription needs. `call` makes one GetRecords call, and `response`
//! takes up what it, or an event, brought.
//!
//! **The reader retries GetRecords itself;** nothing below it does. It has to pace reads by the shard's limits and has
//! to know about each failed attempt.
//!
//! **A failure can ask for a look at the stream.** A refused position, a shard that the service does not find and an
//! expired iterator make the next listing check the stream's creation time as well (see
//! `coordination/coordinator/listing.rs`).

use std::{hash::BuildHasher, mem, pin::pin, sync::Arc};

use foldhash::quality::FixedState;
use tokio::time::{Duration, Instant, sleep_until, timeout};
use tracing::{Instrument, Span};

use crate::{
    budget::{Forecast, ReadGrant},
    error::{KinesisError, service::ServiceFailure},
    kinesis::ListedShard,
    position::{KinesisPosition, Origin, start::tip_timestamp},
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

/// After how long a read is late: as long as the largest response takes at a shard's byte rate. A few reads that hang
/// must not keep all others from reading.
const LATE_READ_THRESHOLD: Duration = Duration::from_secs(5);

/// How long an iterator is used. It expires five minutes after the service returned it.
///
/// Source: <https://docs.aws.amazon.com/kinesis/latest/APIReference/API_GetShardIterator.html>.
const ITERATOR_TTL: Duration = Duration::from_secs(290);

/// Waits for the service while it holds room, which becomes late meanwhile.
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
    /// Nowhere: a new place has to be opened.
    Unopened,
    Open(ReadSource),
    /// The tip is reached, and reading stops there. Nothing before this time is unread.
    Stopped(Option<i64>),
    /// The shard has no more records. Its children, if the service names them.
    End(Vec<ListedShard>),
}

/// Whether the reader has lost its checkpoint (H7).
#[derive(Debug)]
enum CheckpointLoss {
    None,
    /// The error waits until a later start would not repeat it.
    Unreported(Box<KinesisError>),
    Reported,
}

/// What the line "opened the shard" says.
#[derive(Debug)]
struct OpeningLogEntry {
    origin: Origin,
    /// Why the shard opens there, if a sink was asked.
    decided_by: Option<&'static str>,
    position: Option<SinkPosition>,
}

/// The reader of one shard under one lease.
#[derive(Debug)]
pub(crate) struct ShardReader {
    context: Arc<SubscriptionContext>,
    shard: Arc<Shard>,
    opening: ShardOpening,
    cursor: ReadCursor,
    /// Where a new iterator starts: after the last record that was read, or where the shard was opened.
    resume_at: Origin,
    /// What is known to be empty behind `resume`.
    quiet: QuietStretch,
    /// A time that the service had told before the next page was asked for, or its subscription began.
    service_time_at_request: Option<i64>,
    /// What the sink has to answer before anything is read.
    pending_claim: Option<PendingSinkClaim>,
    /// None until the origin is decided, and after the line is logged.
    opening_log: Option<OpeningLogEntry>,
    pacer: ReadPacer,
    failure_streak: ReadFailureStreak,
    fan_out: FanOutReaderState,
    /// Reads in a row whose iterator had expired.
    expired_iterators: u32,
    /// Empty responses in a row that ended the shard although it is listed as open.
    unconfirmed_ends: UnconfirmedEnds,
    /// A response has ended the closed shard without children, and no record has followed.
    has_ended: bool,
    /// How many bytes the next read may bring.
    forecast: Forecast,
    /// The bytes of the last response, if there was no room for it.
    refused_bytes: Option<usize>,
    catch_up: CatchUpState,
    /// A record was read in this generation.
    has_read: bool,
    /// When the service gave the iterator.
    iterator_issued_at: Instant,
    /// A record was read since the iterator was placed. Until then, the position may lead nowhere.
    has_read_since_open: bool,
    /// Detects a place that the service does not accept.
    refused_position: RefusedPositionDetector,
    /// Detects a checkpoint that leads nowhere.
    stuck_iterator: StuckIteratorDetector,
    /// Detects a position behind which records have expired.
    expired_position: ExpiredPositionDetector,
    checkpoint_loss: CheckpointLoss,
    /// Detects that the shard lags because its reads ask for few records.
    slow_reads: SlowReadDetector,
    /// Adds consumer, stream, shard and epoch to each log line of this reader.
    span: Span,
}

/// The outcome of one call.
enum ReadStep {
    Page(Box<Page>),
    /// No page yet: read again.
    Retry,
    /// Nothing more to read: the reader gave up, or its generation is over.
    Stopped,
}

impl ShardReader {
    /// A reader that starts at `origin`.
    pub(crate) fn new(shard: Arc<Shard>, opening: ShardOpening, origin: Origin) -> Self {
        let context = Arc::clone(&shard.context);
        // At the level of errors, so that it is there for each line that is logged.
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

    /// Notes that no record behind its origin arrived until this time (R14).
    pub(crate) fn set_quiet_until(&mut self, until: Option<i64>) {
        if let Some(until) = until {
            self.shard.set_quiet_until(self.opening.generation, until);
            self.expired_position.record_tip(until);
        }
        self.quiet = QuietStretch::from_mark(until);
    }

    /// Notes when an earlier bounded read has stopped at this reader's origin (H7).
    pub(crate) fn set_previous_stop(&mut self, stopped_at: Option<i64>) {
        self.expired_position.set_previous_stop(stopped_at, self.context.stop_point.get());
    }

    /// Notes that an earlier start has stored the origin, and no reset. If that start was at the tip, the consumer is
    /// owed every record since. Another initial position may have been older than the retention from the first (H7).
    pub(crate) fn mark_resuming_earlier_start(&mut self) {
        let settings = &self.context.settings;
        let mut positions = settings.start_at.iter().chain(&settings.initial_position);
        if let Origin::Timestamp(start_time) = self.resume_at
            && positions.all(|position| *position == KinesisPosition::latest())
        {
            self.expired_position.record_tip(start_time);
        }
    }

    /// Returns this reader with `place` as its first place.
    pub(crate) fn with_source(self, source: ReadSource) -> Self {
        Self { cursor: ReadCursor::Open(source), ..self }
    }

    pub(crate) fn shard(&self) -> &Arc<Shard> {
        &self.shard
    }

    pub(crate) fn opening(&self) -> &ShardOpening {
        &self.opening
    }

    /// Fetches the first iterator, once. A failure is reported and counts. Call [`resolve_latest`](Self::resolve_latest) afterwards.
    pub(crate) async fn open(&mut self) {
        let span = self.span.clone();
        self.open_first().instrument(span).await;
    }

    /// Puts this origin in the place of LATEST, so that a later iterator does not begin at a later tip (L5, R8).
    pub(crate) fn resolve_latest(&mut self, origin: Origin) {
        if self.resume_at == Origin::Latest {
            self.resume_at = origin;
        }
    }

    /// Logs once where the shard opens, as soon as that is decided. Call this after [`resolve_latest`](Self::resolve_latest): whoever
    /// sees the line may publish a record at once, and a later tip would skip that record (L5).
    pub(crate) fn log_opening(&mut self) {
        if let Some(OpeningLogEntry { origin, decided_by, position }) = self.opening_log.take() {
            let (shard, epoch, position) = (&self.shard.id, self.opening.epoch, position.map(tracing::field::display));
            let (passes_over, repeats) = self.shard.inherited_ack_counts().unzip();
            let repeats = repeats.filter(|repeats| *repeats > 0);
            let origin = origin.to_string();
            tracing::info!(%shard, epoch, origin, decided_by, position, passes_over, repeats, "opened the shard");
        }
    }

    async fn open_first(&mut self) {
        if self.try_claim_sink().await != SinkClaimOutcome::Claimed || matches!(self.cursor, ReadCursor::End(_)) {
            return;
        }
        let sent_at = Instant::now();
        self.shard.update_counts(|counts| counts.on_call_sent(sent_at, false));
        match self.open_source().await {
            Ok(opened) => {
                if let Some(service_time) = opened.now {
                    self.resolve_latest(Origin::Timestamp(tip_timestamp(service_time.0)));
                }
                self.set_source(opened.source);
            }
            // One failure is no reason to stop.
            Err(failure) => drop(self.on_open_failure(failure, sent_at).await),
        }
    }

    /// Reads until there are records to deliver. None if the shard is at its end or its tip, the reader gave up, or its
    /// generation is over; the shard knows which.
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
                ReadCursor::Stopped(time) => {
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

    /// Waits until the next call may be sent: the shard has room for its records, and the pace allows it.
    async fn wait_until_ready(&self) -> Result<(), GenerationOver> {
        self.shard.wait_for_capacity(self.opening.generation).await?;
        // The timer has steps of a millisecond and would wait even for a time that has passed.
        if let Some(at) = self.pacer.next_read_at().filter(|at| *at > Instant::now()) {
            sleep_until(at).await;
        }
        Ok(())
    }

    /// Opens a new place where reading continues (R8).
    async fn reopen(&mut self) -> ReadStep {
        self.wait_until_resubscribable().await;
        let sent_at = Instant::now();
        self.shard.update_counts(|counts| counts.on_call_sent(sent_at, false));
        match self.open_source().await {
            Ok(opened) => {
                if let ReadSource::Iterator(_) = &opened.source {
                    // Reads move `resume` only. The place of the last event would bring back what they have read.
                    self.fan_out = FanOutReaderState::default();
                }
                self.set_source(opened.source);
                self.has_read_since_open = false;
                self.refused_position = RefusedPositionDetector::default();
                self.stuck_iterator = StuckIteratorDetector::default();
                ReadStep::Retry
            }
            Err(failure) => self.on_open_failure(failure, sent_at).await,
        }
    }

    fn set_source(&mut self, source: ReadSource) {
        self.shard.update_counts(ShardCounts::on_position_resolved);
        (self.cursor, self.iterator_issued_at) = (ReadCursor::Open(source), Instant::now());
    }

    async fn open_source(&mut self) -> Result<OpenedSource, ServiceFailure> {
        let clock = &self.context.service_clock;
        self.service_time_at_request = clock.last_reported();
        let opened =
            read_source::open(&self.context, &self.shard.id, &self.next_origin(), self.silence_timeout()).await?;
        clock.on_response(opened.now);
        if let Some(service_time) = opened.now {
            clock.calibrate(service_time.0, Instant::now());
        }
        Ok(opened)
    }

    /// Where a new iterator or a new subscription starts. The continuation of the last event is exact even if no record
    /// was read yet: it saves reading a second of old records again at each renewal.
    fn next_origin(&self) -> Origin {
        let continuation = self.fan_out.continuation.clone().map(Origin::After);
        let quiet =
            || self.quiet.resume_time(self.context.service_clock.lower_bound(Instant::now())).map(Origin::Timestamp);
        continuation.or_else(quiet).unwrap_or_else(|| self.resume_at.clone())
    }
}
