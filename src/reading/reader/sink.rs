//! How a reader learns from the sink where it begins (Z1, Z2).
//!
//! **The sink is asked once per lease, before anything is read.** The question is also the claim: from the answer on,
//! the sink refuses what older owners write. So a seek that comes before the answer does not spare the question.
//!
//! **Without an answer nothing is read.** A reader that began elsewhere could repeat records that took effect. The
//! lease is kept meanwhile, because another instance would have to ask the same sink.

use std::sync::Arc;

use tokio::time::{Duration, Instant, sleep, timeout};

use super::Reader;
use crate::{
    budget::Forecast,
    error::{KinesisError, service::StoreError},
    position::marks::{Quiet, Resumption},
    state::shard::{Exit, ShardCounts},
    util::backoff::doubled,
};

/// How long one answer may take. The question is then repeated.
const ANSWER_LIMIT: Duration = Duration::from_secs(30);

/// The pauses after failed answers.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(30);

/// What the answer of the sink decides.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SinkDecides {
    /// Where the reader begins. The row had this quiet stretch.
    Beginning(Option<Quiet>),
    /// Nothing: a seek says where the reader begins. The sink only learns of the epoch.
    Nothing,
}

/// A question that the sink has to answer before the reader begins.
#[derive(Clone, Copy, Debug)]
pub(super) struct SinkQuestion {
    decides: SinkDecides,
    /// Failed answers in a row.
    failures: u32,
}

/// The outcome of one question.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Asked {
    /// The reader may begin.
    Answered,
    /// The sink knows this epoch or a higher one, so the lease is given up.
    Overtaken,
    Failed,
}

impl Reader {
    /// The same reader, which asks the sink before it begins. Its origin applies if the sink has no position.
    pub(crate) fn after_sink(self, decides: SinkDecides) -> Self {
        Self { question: Some(SinkQuestion { decides, failures: 0 }), ..self }
    }

    /// Asks the sink until it answers. None if the lease is given up.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: the next call asks again.
    pub(super) async fn begin_after_sink(&mut self) -> Option<()> {
        while let Some(question) = self.question {
            if question.failures > 0 {
                sleep(doubled(FIRST_PAUSE, LONGEST_PAUSE, question.failures)).await;
            }
            if self.ask_sink().await == Asked::Overtaken {
                return None;
            }
        }
        Some(())
    }

    /// Asks the sink once, if it was not asked yet.
    pub(super) async fn ask_sink(&mut self) -> Asked {
        let (Some(question), Some(sink)) = (self.question, &self.context.settings.resume_from) else {
            return Asked::Answered;
        };
        let epoch = self.opening.epoch;
        self.shard.count(|counts| counts.asked(Instant::now(), false));
        let late = |_| Err(format!("no answer within {ANSWER_LIMIT:?}").into());
        let claim = match timeout(ANSWER_LIMIT, sink.ask(self.shard.sink_key(), epoch)).await.unwrap_or_else(late) {
            Ok(claim) => claim,
            Err(source) => {
                let failures = question.failures.saturating_add(1);
                self.question = Some(SinkQuestion { failures, ..question });
                let (stream, shard) = (Arc::clone(&self.context.stream), self.shard.id.clone());
                // Only an error of this type says what can end it.
                let needs_person = source.downcast_ref().is_some_and(StoreError::needs_person);
                let error = KinesisError::resume(stream, shard, epoch, failures, source);
                self.context.log_error("the sink did not say where to resume", &error);
                self.shard.report(error.clone());
                if needs_person {
                    self.shard.sink_denied(|_| error);
                }
                return Asked::Failed;
            }
        };
        if let Some(held) = claim.overtakes(epoch) {
            tracing::warn!(held, "the sink knows this epoch or a higher one, so this instance gives the lease up");
            self.shard.overtaken_in_sink(self.opening.generation, held);
            self.shard.leave(Exit::Release { generation: self.opening.generation });
            return Asked::Overtaken;
        }
        self.shard.claimed_in_sink(epoch);
        self.question = None;
        self.shard.count(ShardCounts::placed);
        let position = claim.into_position();
        if let SinkDecides::Beginning(quiet) = question.decides
            && let Some(resumed) = self.shard.resume(self.opening.generation, position.as_ref(), quiet)
        {
            let decided_by = match &resumed {
                Resumption { moved: Some(_), .. } => "a seek or a reset that is newer than the sink's position",
                Resumption { place: Some(_), .. } if position.is_some() => "the sink",
                _ => "the initial position, since the sink has no position",
            };
            self.resume_at(resumed);
            let position = position.as_ref().map(tracing::field::display);
            tracing::info!(shard = %self.shard.id, epoch, origin = ?self.resume, decided_by, position, "opened the shard");
        }
        Asked::Answered
    }

    fn resume_at(&mut self, Resumption { place, quiet_until, lacks, .. }: Resumption) {
        match (&place, lacks) {
            (None, Some(checkpoint)) if checkpoint.origin() != self.resume => tracing::warn!(
                %checkpoint, "the sink has no position, although the consumer has a checkpoint: the shard begins anew"
            ),
            (Some(place), Some(checkpoint)) => tracing::warn!(
                %checkpoint, %place, "the sink is older than a move, after which records were settled: it resumes there"
            ),
            _ => {}
        }
        if let Some(place) = place {
            (self.resume, self.forecast) = (place.origin(), Forecast::Unknown);
            self.quiet_until(quiet_until);
        }
    }
}
