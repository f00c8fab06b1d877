//! Many ackers as one, without their records (A10). `state/progress/tracker.rs` says how a pin makes that safe.

use std::{collections::BTreeMap, fmt, mem, sync::Arc, time::Duration};

use crate::{
    config::redelivery::NackReason,
    delivery::{acker::Acker, commit_all::wait_for_checkpoints, lease_handle::LeaseToken},
    error::KinesisError,
    state::{
        failures::{
            breaker::FailedAttempt,
            evidence::{FailureTick, ObservedSuccess, UserFunction},
            nack::Nack,
            streak::FailureSymptom,
        },
        progress::{
            assignment::Assignment,
            stage::{ResequenceStage, SinkId},
            tracker::{BlockingRecord, CheckpointHold, RecordId, RecordPosition},
        },
        shard::Shard,
        verdicts::OpenVerdict,
    },
    status::warnings::{WarningCause, log_failure},
    types::{commit::Commit, sink_position::SinkPosition},
};

/// The duty to settle any number of deliveries, for work that stays open for minutes: a file, a window. It holds no
/// payload, takes no room in [`max_in_flight`](crate::KinesisStream::max_in_flight), and needs the same memory for a
/// million records of a shard as for one. No checkpoint passes its records until you settle it.
///
/// **Nacking an `AckSet` reads its shards again from their checkpoints,** in order, under a new lease. That also
/// repeats later records that were acknowledged, supersedes all other deliveries and `AckSet`s of these shards, and
/// spends no attempt. Dropping an `AckSet` nacks it, whatever [`on_drop`](crate::KinesisStream::on_drop) says. If a
/// retry fails too, the next ones wait for [`retry_backoff`](crate::KinesisStream::retry_backoff), and the health is
/// stalled.
///
/// Settle it once it [is leaving](Self::is_leaving): hand-overs and the children of a shard wait for it.
/// [`fold_by_shard`](crate::DeliveryStreamExt::fold_by_shard) takes care of that.
///
/// ```
/// use kinesis_stream::{AckSet, Delivery};
///
/// fn append(file: &mut Vec<u8>, acks: &mut AckSet, line: Delivery) {
///     file.extend_from_slice(line.payload());
///     acks.insert(line);
/// }
/// ```
#[derive(Default)]
#[must_use = "dropping a set reads its records again; commit or ack it"]
pub struct AckSet {
    /// By the serial number and the generation of the shard.
    ranges: BTreeMap<(usize, u64), ShardRange>,
    /// The fold adapter that fills this `AckSet`, if the sink stores the positions of its folds.
    sink: SinkId,
}

/// The records of one generation of one shard.
struct ShardRange {
    shard: Arc<Shard>,
    epoch: u64,
    /// The pin on the first record. None if the generation was over by then.
    hold: Option<CheckpointHold>,
    last: RecordPosition,
    records: usize,
    deliveries: usize,
    /// The latest delivery of its records: the work on the set cannot have begun before.
    delivered_at: FailureTick,
    verdicts: Vec<OpenVerdict>,
}

impl ShardRange {
    fn lease(&self) -> LeaseToken {
        LeaseToken::new(Arc::clone(&self.shard), self.epoch, self.last.0)
    }

    fn is_revoked(&self) -> bool {
        self.shard.assignment(self.last.0.generation()) == Assignment::Revoked
    }

    fn merge(&mut self, mut other: Self) {
        if let Some((own_hold, other_hold)) = self.hold.zip(other.hold) {
            let (first, later) = if own_hold.record_id <= other_hold.record_id {
                (own_hold, other_hold)
            } else {
                (other_hold, own_hold)
            };
            self.shard.release_hold(later, 0);
            self.hold = Some(first);
        }
        if other.last.0 > self.last.0 {
            self.last = other.last;
        }
        self.records += other.records;
        self.deliveries += other.deliveries;
        self.delivered_at = self.delivered_at.max(other.delivered_at);
        self.verdicts.append(&mut other.verdicts);
    }

    fn ack(self) -> (Arc<Shard>, Vec<RecordId>) {
        let Self { shard, hold, last, records, delivered_at, verdicts, .. } = self;
        drop(verdicts);
        if shard.context.breaker.awaits_success() {
            shard.context.on_sink_success(shard.serial, ObservedSuccess::Ack(delivered_at));
        }
        if let Some(hold) = hold {
            shard.settle_set(hold, last.0, records);
        }
        (shard, vec![last.0])
    }

    fn nack(self, reason: &NackReason) {
        let Self { shard, last, records, verdicts, .. } = self;
        let context = &shard.context;
        for verdict in verdicts {
            OpenVerdict::nacked(&mut Some(verdict), Nack::Retry(None), reason, false);
        }
        let is_failure = context.lifecycle.is_running();
        if shard.rewind(last.0.generation(), Some(reason).filter(|_| is_failure)) && is_failure {
            shard.update_counts(|counts| counts.given_back += records as u64);
            let attempt = FailedAttempt {
                function: UserFunction::Program(ResequenceStage::SINK),
                symptom: FailureSymptom::Error,
                records: records as u64,
                is_inherited_unsettled: false,
                sibling_history: None,
                is_last_attempt: false,
                blocks_end: false,
                backoff: Duration::ZERO,
            };
            context.breaker.on_failure(attempt, &mut None, reason);
            let message = "a set of records was given back: its shard is read again from the checkpoint";
            let reason = reason.redacted();
            let severity = context.warnings.severity(WarningCause::for_consumer(message).with_reason(&reason));
            log_failure!(severity, stream = %context.stream, shard = %shard.id, ?reason, "{message}");
        }
    }
}

impl AckSet {
    /// Creates an empty `AckSet`.
    pub fn new() -> Self {
        Self::default()
    }

    pub(crate) fn for_sink(sink: SinkId) -> Self {
        Self { ranges: BTreeMap::new(), sink }
    }

    /// Takes over the duty of a delivery, a part or an acker, of any shard. Needs no runtime.
    pub fn insert(&mut self, delivery: impl Into<Acker>) {
        let mut acker: Acker = delivery.into();
        acker.delivered.leave_call();
        let (delivered, record_id) = (&*acker.delivered, acker.delivered.handle.record_id);
        let record_position = || (record_id, delivered.record.extended_sequence_number());
        let range = self.ranges.entry((delivered.handle.state.serial, record_id.generation())).or_insert_with(|| {
            let (shard, epoch) = (Arc::clone(&delivered.handle.state), delivered.handle.epoch);
            ShardRange {
                shard,
                epoch,
                hold: None,
                last: record_position(),
                records: 0,
                deliveries: 0,
                delivered_at: FailureTick::default(),
                verdicts: Vec::new(),
            }
        });
        // The parts of a record mostly follow each other, and count once then.
        let is_counted = range.records > 0 && record_id == range.last.0;
        if is_counted || range.shard.join_set(record_id, self.sink, &mut range.hold) {
            range.records += usize::from(!is_counted);
            if let Some(verdict) = OpenVerdict::for_set(delivered.verdict.as_ref()) {
                range.verdicts.push(verdict);
            }
        }
        if record_id > range.last.0 {
            range.last = record_position();
        }
        range.deliveries += 1;
        range.delivered_at = range.delivered_at.max(delivered.delivered_at);
        acker.skip();
    }

    /// Takes over the duty of another `AckSet`.
    pub fn merge(&mut self, mut other: Self) {
        for (key, mut range) in mem::take(&mut other.ranges) {
            if let Some(own) = self.ranges.remove(&key) {
                range.merge(own);
            }
            self.ranges.insert(key, range);
        }
    }

    /// How many deliveries this `AckSet` stands for.
    #[must_use]
    pub fn len(&self) -> usize {
        self.ranges.values().map(|range| range.deliveries).sum()
    }

    /// Whether this `AckSet` stands for no delivery.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// The leases of the shards in this `AckSet`, to await [`LeaseToken::leaving`].
    pub fn leases(&self) -> impl Iterator<Item = LeaseToken> {
        self.ranges.values().map(ShardRange::lease)
    }

    /// Whether a shard in this `AckSet` [is leaving](LeaseToken::leaving), so that it is time to flush.
    #[must_use]
    pub fn is_leaving(&self) -> bool {
        self.leases().any(|lease| lease.is_leaving())
    }

    /// Whether a shard in this `AckSet` was lost, repositioned by a seek, or is being read again because an `AckSet`
    /// was nacked.
    #[must_use]
    pub fn is_superseded(&self) -> bool {
        self.ranges.values().any(ShardRange::is_revoked)
    }

    /// Removes the deliveries of the shards for which it [is superseded](Self::is_superseded). They are delivered
    /// again, here or elsewhere, so a window that kept them would count them twice.
    ///
    /// ```
    /// fn count(window: &mut kinesis_stream::AckSet) -> usize {
    ///     window.remove_superseded();
    ///     window.len()
    /// }
    /// ```
    pub fn remove_superseded(&mut self) {
        for (_, range) in self.ranges.extract_if(.., |_, range| range.is_revoked()) {
            range.nack(&NackReason::Dropped);
        }
    }

    /// The positions to store in your sink with the records of this `AckSet`, at most one for each shard. Each covers
    /// only whole records that are settled or in this `AckSet`, with all their predecessors.
    #[must_use]
    pub fn sink_positions(&self) -> Vec<SinkPosition> {
        let position = |range: &ShardRange| {
            let is_own = |obstacle: &BlockingRecord| {
                obstacle.stage.is_none()
                    && obstacle.hold_count == 1
                    && range.hold.is_some_and(|hold| hold.record_id == obstacle.record_id)
            };
            let reach = range.shard.position_limit(range.last.0.generation(), is_own).ok()?;
            let covered = if reach.blocker_for(range.last.0).is_some() { reach.last? } else { range.last.clone() };
            Some(range.shard.offer_position(range.epoch, covered))
        };
        self.ranges.values().filter_map(position).collect()
    }

    /// For a set of one shard: its epoch and its last record. `beyond` is the end of the settled records behind that,
    /// which its position covers from now on.
    pub(crate) fn extend_end(&mut self, settled_end: Option<RecordPosition>) -> Option<(u64, RecordPosition)> {
        let range = self.ranges.values_mut().next()?;
        if let Some(settled_end) = settled_end.filter(|settled_end| range.last.0 < settled_end.0) {
            range.last = settled_end;
        }
        Some((range.epoch, range.last.clone()))
    }

    /// Discards a set whose records are still open, because they come again.
    pub(crate) fn discard(mut self) {
        for range in mem::take(&mut self.ranges).into_values() {
            range.hold.into_iter().for_each(|hold| range.shard.release_hold(hold, range.records));
        }
    }

    /// The shard of a set of one shard.
    #[cfg(feature = "object-store")]
    pub(crate) fn shard_handle(&self) -> Option<super::shard_handle::ShardHandle> {
        let ShardRange { shard, epoch, last, .. } = self.ranges.values().next()?;
        Some(super::shard_handle::ShardHandle { state: Arc::clone(shard), record_id: last.0, epoch: *epoch })
    }

    /// Settles all deliveries without waiting, as [`Delivery::ack`](crate::Delivery::ack) does.
    pub fn ack(mut self) {
        self.settle();
    }

    /// Settles all deliveries, and waits for their checkpoints.
    ///
    /// # Errors
    ///
    /// This method fails as [`commit_all`](crate::commit_all) does.
    ///
    /// # Cancel safety
    ///
    /// The first poll settles all.
    pub async fn commit(mut self) -> Result<Commit, KinesisError> {
        wait_for_checkpoints(self.settle()).await
    }

    /// Nacks all deliveries: their shards are read again within
    /// [`renew_interval`](crate::KinesisStream::renew_interval), or after a backoff if they have failed before.
    pub fn nack(mut self) {
        self.nack_all(&NackReason::Nacked);
    }

    /// Like [`nack`](Self::nack), with a reason for the log and the health.
    pub fn nack_because(mut self, reason: impl fmt::Display) {
        self.nack_all(&NackReason::from_message(reason));
    }

    fn settle(&mut self) -> Vec<(Arc<Shard>, Vec<RecordId>)> {
        mem::take(&mut self.ranges).into_values().map(ShardRange::ack).collect()
    }

    fn nack_all(&mut self, reason: &NackReason) {
        for range in mem::take(&mut self.ranges).into_values() {
            range.nack(reason);
        }
    }
}

impl Drop for AckSet {
    fn drop(&mut self) {
        self.nack_all(&NackReason::Dropped);
    }
}

impl<D: Into<Acker>> Extend<D> for AckSet {
    fn extend<I: IntoIterator<Item = D>>(&mut self, deliveries: I) {
        deliveries.into_iter().for_each(|delivery| self.insert(delivery));
    }
}

impl<D: Into<Acker>> FromIterator<D> for AckSet {
    fn from_iter<I: IntoIterator<Item = D>>(deliveries: I) -> Self {
        let mut set = Self::new();
        set.extend(deliveries);
        set
    }
}

impl fmt::Debug for AckSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AckSet").field("len", &self.len()).field("shards", &self.ranges.len()).finish_non_exhaustive()
    }
}
