//! Chooses and reads the acknowledged record that tests a function when no new record can (B3).
//!
//! **Only the newest acknowledged record of a shard is safe to repeat,** since no later record of its key has been
//! written. The children of a shard that has ended may have written that key, so its record serves only while no shard
//! has an ack.

use std::{
    sync::{Arc, Weak},
    task::{Context, Poll},
};

use futures::FutureExt;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use crate::{
    delivery::{Delivery, probe::Probe},
    engine::{
        reading::reread::read_record,
        state::{
            context::SubscriptionContext,
            failures::{evidence::UserFunction, evidence_wait::ProbeRequest},
            progress::tracker::AckedRecord,
            shard::{ProbeLease, Shard, Shards},
        },
    },
    types::{id::ShardId, record::RetainedRecord},
    util::mutex::lock,
};

/// An acknowledged record, and the lease under which it would be delivered again.
struct Candidate {
    shard: Arc<Shard>,
    lease: ProbeLease,
    /// The record's own shard, which differs from `shard` if it has ended.
    origin: ShardId,
    acked: AckedRecord,
}

pub(super) struct ReadyProbe {
    shard: Arc<Shard>,
    lease: ProbeLease,
    record: RetainedRecord,
    pub(super) probe: Arc<Probe>,
}

impl ReadyProbe {
    /// Returns the delivery, unless the function has succeeded or the shard has changed since the record was chosen.
    pub(super) fn into_delivery(self, now: Instant) -> Option<Delivery> {
        let is_current = self.shard.probe_lease(now) == Some(self.lease);
        (is_current && self.shard.context.breaker.needs_probe(self.probe.target.function))
            .then(|| Delivery::from_probe(self.shard, self.lease, self.record, self.probe))
    }
}

#[derive(Default)]
enum ProberState {
    #[default]
    Idle,
    Reading(Box<(ProbeRequest, Candidate)>, AbortOnDropHandle<Result<RetainedRecord, String>>),
    /// The probe for this function waits for its turn, or is in the pipeline.
    Sent(UserFunction, Weak<Probe>),
}

/// Serves the breaker's requests for probes, one at a time.
#[derive(Default)]
pub(super) struct Prober {
    state: ProberState,
    /// The record of the last probe, so that an outage needs only one read.
    last_read: Option<(ShardId, RetainedRecord)>,
}

impl Prober {
    #[inline]
    pub(super) fn is_active(&self) -> bool {
        !matches!(self.state, ProberState::Idle) || self.last_read.is_some()
    }

    /// Starts reading the record for a requested probe, and returns the probe once the record is read.
    pub(super) fn poll_probe(
        &mut self,
        context: &Arc<SubscriptionContext>,
        shards: &Shards,
        now: Instant,
        cx: &mut Context<'_>,
    ) -> Option<ReadyProbe> {
        if let ProberState::Sent(function, probe) = &self.state
            && probe.strong_count() == 0
        {
            context.breaker.on_probe_ended(*function, true);
            self.state = ProberState::Idle;
        }
        self.last_read.take_if(|_| !context.breaker.awaits_success());
        let request = context.breaker.take_probe_request().filter(|_| matches!(self.state, ProberState::Idle));
        if let Some(request) = request {
            let Some(candidate) = choose(context, shards, &request, now) else {
                return report_missing(context, &request, "this instance knows of no acknowledged record");
            };
            let is_same = |(shard, record): &mut (ShardId, RetainedRecord)| {
                *shard == candidate.origin && record.extended_sequence_number() == candidate.acked.number
            };
            if let Some((_, record)) = self.last_read.take_if(is_same) {
                return self.prepare(&request, candidate, record, now);
            }
            let read = read_record(Arc::clone(context), candidate.origin.clone(), candidate.acked.number.clone());
            self.state =
                ProberState::Reading(Box::new((request, candidate)), AbortOnDropHandle::new(tokio::spawn(read)));
        }
        let ProberState::Reading(_, task) = &mut self.state else { return None };
        let Poll::Ready(result) = task.poll_unpin(cx) else { return None };
        let ProberState::Reading(reading, _) = std::mem::take(&mut self.state) else { return None };
        let (request, candidate) = *reading;
        match result.unwrap_or_else(|error| Err(error.to_string())) {
            Ok(record) => self.prepare(&request, candidate, record, now),
            Err(cause) => report_missing(context, &request, &cause),
        }
    }

    fn prepare(
        &mut self,
        request: &ProbeRequest,
        Candidate { shard, lease, origin, acked }: Candidate,
        record: RetainedRecord,
        now: Instant,
    ) -> Option<ReadyProbe> {
        self.last_read = Some((origin.clone(), record.clone()));
        if shard.context.check_max_age(record.arrived_at, now).is_some() {
            return report_missing(&shard.context, request, "the record is older than `max_age`");
        }
        let probe =
            Arc::new(Probe { shard: origin, part: acked.part, target: request.target, frontier: lease.frontier });
        self.state = ProberState::Sent(request.target.function, Arc::downgrade(&probe));
        Some(ReadyProbe { shard, lease, record, probe })
    }
}

/// Chooses the record for a probe. The blocked shard's own record comes first. The other shards take turns
/// with it only if it has expired or does not reach the function. If it fails there, the sink may be down for this
/// shard.
fn choose(context: &SubscriptionContext, shards: &Shards, request: &ProbeRequest, now: Instant) -> Option<Candidate> {
    let all = shards.all();
    let own_record = |shard: &Arc<Shard>| {
        let (lease, acked) = (shard.probe_lease(now)?, shard.newest_ack()?);
        Some(Candidate { shard: Arc::clone(shard), lease, origin: shard.id.clone(), acked })
    };
    let mut candidates: Vec<_> = all.iter().filter_map(own_record).collect();
    candidates.sort_by_key(|candidate| candidate.origin != request.shard);
    if !candidates.is_empty() {
        return Some(candidates.swap_remove(request.misses % candidates.len()));
    }
    let shard = shards.get(&request.shard)?;
    let lease = shard.probe_lease(now)?;
    let (origin, acked) = lock(&context.pipeline.last_ack_of_ended_shard).clone()?;
    (!all.iter().any(|shard| shard.may_have_acks())).then_some(Candidate { shard, lease, origin, acked })
}

fn report_missing(context: &SubscriptionContext, request: &ProbeRequest, cause: &str) -> Option<ReadyProbe> {
    context.warn_of_missing_probe(&request.shard, cause);
    context.breaker.on_probe_ended(request.target.function, false);
    None
}
