//! Reading one shard: the loop over GetRecords, or over the events of a subscription, and how it handles each response
//! (R1, R7 to R11).
//!
//! A reader runs ahead of the user by one page: [`Reader::next_page`] continues through empty responses, throttles,
//! expired iterators and errors until it holds records, and stops there.
//!
//! **It does not matter where records come from.** The [`Place`] that the reader takes them from is an iterator or a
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
        catch_up::CatchUp,
        expired_position::ExpiredPosition,
        giving_up::FailedCalls,
        pacing::Pace,
        place::{self, Opened, Place},
        quiet::QuietStretch,
        refused_position::RefusedPosition,
        shard_end::UnconfirmedEnds,
        slow_reads::SlowReads,
        stuck_iterator::StuckIterator,
    },
    state::{
        context::SubscriptionContext,
        page::Page,
        shard::{GenerationOver, Shard, ShardCounts, ShardOpening},
    },
    types::sink_position::SinkPosition,
};

mod call;
mod failures;
mod pushed;
mod response;
mod sink;

pub(crate) use self::sink::SinkDecides;
use self::{
    pushed::LastSubscription,
    sink::{Asked, SinkQuestion},
};

/// After how long a read is late: as long as the largest response takes at a shard's byte rate. A few reads that hang
/// must not keep all others from reading.
const LATE_AFTER: Duration = Duration::from_secs(5);

/// How long an iterator is used. It expires five minutes after the service returned it.
///
/// Source: <https://docs.aws.amazon.com/kinesis/latest/APIReference/API_GetShardIterator.html>.
const ITERATOR_LIFE: Duration = Duration::from_secs(290);

/// Waits for the service while it holds room, which becomes late meanwhile.
async fn holding<T>(grant: Option<&mut ReadGrant>, call: impl Future<Output = T>) -> T {
    let mut call = pin!(call);
    if let Some(grant) = grant {
        if let Ok(answer) = timeout(LATE_AFTER, &mut call).await {
            return answer;
        }
        grant.mark_late();
    }
    call.await
}

/// Where the next read starts.
#[derive(Debug)]
enum Cursor {
    /// Nowhere: a new place has to be opened.
    Lost,
    At(Place),
    /// The tip is reached, and reading stops there. Nothing before this time is unread.
    Tip(Option<i64>),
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
struct OpeningLine {
    origin: Origin,
    /// Why the shard opens there, if a sink was asked.
    decided_by: Option<&'static str>,
    position: Option<SinkPosition>,
}

/// The reader of one shard under one lease.
#[derive(Debug)]
pub(crate) struct Reader {
    context: Arc<SubscriptionContext>,
    shard: Arc<Shard>,
    opening: ShardOpening,
    cursor: Cursor,
    /// Where a new iterator starts: after the last record that was read, or where the shard was opened.
    resume: Origin,
    /// What is known to be empty behind `resume`.
    quiet: QuietStretch,
    /// A time that the service had told before the next page was asked for, or its subscription began.
    told: Option<i64>,
    /// What the sink has to answer before anything is read.
    question: Option<SinkQuestion>,
    /// None until the origin is decided, and after the line is logged.
    opening_line: Option<OpeningLine>,
    pace: Pace,
    failed_calls: FailedCalls,
    last_subscription: LastSubscription,
    /// Reads in a row whose iterator had expired.
    expired: u32,
    /// Empty responses in a row that ended the shard although it is listed as open.
    unconfirmed_ends: UnconfirmedEnds,
    /// A response has ended the closed shard without children, and no record has followed.
    has_ended: bool,
    /// How many bytes the next read may bring.
    forecast: Forecast,
    /// The bytes of the last response, if there was no room for it.
    refused_bytes: Option<usize>,
    catch_up: CatchUp,
    /// A record was read in this generation.
    has_read: bool,
    /// When the service gave the iterator.
    placed_at: Instant,
    /// A record was read since the iterator was placed. Until then, the position may lead nowhere.
    read_since_placed: bool,
    /// Detects a place that the service does not accept.
    refused_position: RefusedPosition,
    /// Detects a checkpoint that leads nowhere.
    stuck_iterator: StuckIterator,
    /// Detects a position behind which records have expired.
    expired_position: ExpiredPosition,
    loss: CheckpointLoss,
    /// Detects that the shard lags because its reads ask for few records.
    slow_reads: SlowReads,
    /// Adds consumer, stream, shard and epoch to each log line of this reader.
    span: Span,
}

/// The outcome of one call.
enum ReadStep {
    Page(Box<Page>),
    /// No page yet: read again.
    Again,
    /// Nothing more to read: the reader gave up, or its generation is over.
    Stopped,
}

impl Reader {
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
            pace: Pace::new(context.settings.reads_per_second, context.settings.poll_interval).seeded(seed),
            context,
            shard,
            opening,
            cursor: Cursor::Lost,
            opening_line: Some(OpeningLine { origin: origin.clone(), decided_by: None, position: None }),
            resume: origin,
            quiet: QuietStretch::default(),
            told: None,
            question: None,
            failed_calls: FailedCalls::default(),
            last_subscription: LastSubscription::default(),
            expired: 0,
            unconfirmed_ends: UnconfirmedEnds::default(),
            has_ended: false,
            forecast,
            refused_bytes: None,
            catch_up: CatchUp::default(),
            has_read: false,
            placed_at: Instant::now(),
            read_since_placed: false,
            refused_position: RefusedPosition::default(),
            stuck_iterator: StuckIterator::default(),
            expired_position: ExpiredPosition::default(),
            loss: CheckpointLoss::None,
            slow_reads: SlowReads::default(),
        }
    }

    /// Notes that no record behind its origin arrived until this time (R14).
    pub(crate) fn quiet_until(&mut self, until: Option<i64>) {
        if let Some(until) = until {
            self.shard.set_quiet_until(self.opening.generation, until);
            self.expired_position.at_tip(until);
        }
        self.quiet = QuietStretch::marked(until);
    }

    /// Notes when an earlier bounded read has stopped at this reader's origin (H7).
    pub(crate) fn follows_stop(&mut self, stopped_at: Option<i64>) {
        self.expired_position.follow_stop(stopped_at, self.context.stop_point.get());
    }

    /// Notes that an earlier start has stored the origin, and no reset. If that start was at the tip, the consumer is
    /// owed every record since. Another initial position may have been older than the retention from the first (H7).
    pub(crate) fn resumes_earlier_start(&mut self) {
        let settings = &self.context.settings;
        let mut positions = settings.start_at.iter().chain(&settings.initial_position);
        if let Origin::Timestamp(began) = self.resume
            && positions.all(|position| *position == KinesisPosition::latest())
        {
            self.expired_position.at_tip(began);
        }
    }

    /// Returns this reader with `place` as its first place.
    pub(crate) fn at(self, place: Place) -> Self {
        Self { cursor: Cursor::At(place), ..self }
    }

    pub(crate) fn shard(&self) -> &Arc<Shard> {
        &self.shard
    }

    pub(crate) fn opening(&self) -> &ShardOpening {
        &self.opening
    }

    /// Fetches the first iterator, once. A failure is reported and counts. Call [`pin_tip`](Self::pin_tip) afterwards.
    pub(crate) async fn open(&mut self) {
        let span = self.span.clone();
        self.open_first().instrument(span).await;
    }

    /// Puts this origin in the place of LATEST, so that a later iterator does not begin at a later tip (L5, R8).
    pub(crate) fn pin_tip(&mut self, origin: Origin) {
        if self.resume == Origin::Latest {
            self.resume = origin;
        }
    }

    /// Logs once where the shard opens, as soon as that is decided. Call this after [`pin_tip`](Self::pin_tip): whoever
    /// sees the line may publish a record at once, and a later tip would skip that record (L5).
    pub(crate) fn log_opening(&mut self) {
        if let Some(OpeningLine { origin, decided_by, position }) = self.opening_line.take() {
            let (shard, epoch, position) = (&self.shard.id, self.opening.epoch, position.map(tracing::field::display));
            let (passes_over, repeats) = self.shard.inherited_ack_counts().unzip();
            let repeats = repeats.filter(|repeats| *repeats > 0);
            let origin = origin.to_string();
            tracing::info!(%shard, epoch, origin, decided_by, position, passes_over, repeats, "opened the shard");
        }
    }

    async fn open_first(&mut self) {
        if self.ask_sink().await != Asked::Answered || matches!(self.cursor, Cursor::End(_)) {
            return;
        }
        let sent_at = Instant::now();
        self.shard.update_counts(|counts| counts.on_call_sent(sent_at, false));
        match self.open_place().await {
            Ok(opened) => {
                if let Some(told) = opened.now {
                    self.pin_tip(Origin::Timestamp(tip_timestamp(told.0)));
                }
                self.place_at(opened.place);
            }
            // One failure is no reason to stop.
            Err(failure) => drop(self.not_opened(failure, sent_at).await),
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
        self.begin_after_sink().await?;
        loop {
            self.report_loss().await;
            match &mut self.cursor {
                Cursor::End(children) => {
                    self.shard.mark_at_end(self.opening.generation, mem::take(children));
                    return None;
                }
                Cursor::Tip(time) => {
                    self.shard.mark_at_tip(self.opening.generation, *time);
                    return None;
                }
                Cursor::At(_) | Cursor::Lost => {}
            }
            self.wait_for_turn().await.ok()?;
            let step = match &self.cursor {
                Cursor::At(Place::Iterator(iterator)) => self.read(iterator.clone()).await,
                Cursor::At(Place::Feed(_)) => self.next_event().await,
                _ => self.find_place().await,
            };
            match step {
                ReadStep::Again => {}
                ReadStep::Page(page) => return Some(*page),
                ReadStep::Stopped => return None,
            }
        }
    }

    /// Waits until the next call may be sent: the shard has room for its records, and the pace allows it.
    async fn wait_for_turn(&self) -> Result<(), GenerationOver> {
        self.shard.wait_for_capacity(self.opening.generation).await?;
        // The timer has steps of a millisecond and would wait even for a time that has passed.
        if let Some(at) = self.pace.next_read().filter(|at| *at > Instant::now()) {
            sleep_until(at).await;
        }
        Ok(())
    }

    /// Opens a new place where reading continues (R8).
    async fn find_place(&mut self) -> ReadStep {
        self.outlive_last_subscription().await;
        let sent_at = Instant::now();
        self.shard.update_counts(|counts| counts.on_call_sent(sent_at, false));
        match self.open_place().await {
            Ok(opened) => {
                if let Place::Iterator(_) = &opened.place {
                    // Reads move `resume` only. The place of the last event would bring back what they have read.
                    self.last_subscription = LastSubscription::default();
                }
                self.place_at(opened.place);
                self.read_since_placed = false;
                self.refused_position = RefusedPosition::default();
                self.stuck_iterator = StuckIterator::default();
                ReadStep::Again
            }
            Err(failure) => self.not_opened(failure, sent_at).await,
        }
    }

    fn place_at(&mut self, place: Place) {
        self.shard.update_counts(ShardCounts::on_position_resolved);
        (self.cursor, self.placed_at) = (Cursor::At(place), Instant::now());
    }

    async fn open_place(&mut self) -> Result<Opened, ServiceFailure> {
        let clock = &self.context.service_clock;
        self.told = clock.last_reported();
        let opened = place::open(&self.context, &self.shard.id, &self.place_to_open(), self.patience()).await?;
        clock.on_response(opened.now);
        if let Some(told) = opened.now {
            clock.calibrate(told.0, Instant::now());
        }
        Ok(opened)
    }

    /// Where a new iterator or a new subscription starts. The continuation of the last event is exact even if no record
    /// was read yet: it saves reading a second of old records again at each renewal.
    fn place_to_open(&self) -> Origin {
        let continuation = self.last_subscription.continuation.clone().map(Origin::After);
        let quiet = || self.quiet.end(self.context.service_clock.lower_bound(Instant::now())).map(Origin::Timestamp);
        continuation.or_else(quiet).unwrap_or_else(|| self.resume.clone())
    }
}
