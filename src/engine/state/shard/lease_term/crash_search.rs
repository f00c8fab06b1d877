//! Counts the leases of a shard that end without progress, and narrows the cause down to one record (A18). This module
//! does no I/O.
//!
//! **A process that dies can write nothing,** so the row always holds what would be true if it died now. A lease counts
//! itself before its first delivery, and takes that back if it ends in order. A healthy lease has no mark at all: the
//! next owner sees that it was not released.
//!
//! **The search delivers the records in groups.** The row names each group before it is out, and the next group waits
//! until it is settled. The next lease divides the last group into smaller ones. So three leases find one record among
//! 32,768. If all of them pass, the lease may have ended for another cause, so the search goes on with larger groups.

use std::mem;

use tokio::time::{Duration, Instant};

use crate::{
    config::{
        settings::Settings,
        timing::{CRASH_SEARCH_LIMIT, INITIAL_SUSPECT_PAUSE, MAX_SUSPECT_PAUSE, SOLO_WAIT_LIMIT},
    },
    lease::{CrashMark, RecordDigest},
    types::{crash_loop::CrashLoop, extended_sequence_number::ExtendedSequenceNumber},
    util::backoff::exponential_backoff,
};

/// The number of leases without progress after which the search begins.
const LEASES_BEFORE_SEARCH: u32 = 3;

/// The number of groups into which a lease divides the suspects.
const GROUPS: u32 = 32;

/// The number of records under suspicion when the search begins.
const INITIAL_SUSPECTS: u32 = GROUPS.pow(3);

/// A process can be killed for any reason while a record is out, so fewer attempts prove nothing.
const MIN_ATTEMPTS: u32 = 3;

/// A record that arrived this long after the take cannot have ended an earlier lease. The margin covers the error of
/// the service's clock.
const ARRIVAL_MARGIN_MILLIS: i64 = 5_000;

/// The record that a shard would deliver next.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NextRecord<'a> {
    pub(crate) number: &'a ExtendedSequenceNumber,
    pub(crate) offset: u64,
    pub(crate) arrived_at: Option<i64>,
    /// The number of records that are read and not delivered, including this one.
    pub(crate) available: usize,
}

/// What becomes of the next record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CrashAdmission {
    /// The record is delivered once the row holds the mark.
    Deliver,
    Wait,
    /// The record has ended the program in this many attempts, and becomes a dead letter.
    GiveUp(u32),
}

/// A record that waits to be delivered while no other is out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Suspect {
    pub(crate) number: ExtendedSequenceNumber,
    /// Whether the record was out alone when the last lease ended.
    pub(crate) is_known: bool,
    pub(crate) may_probe: bool,
    /// The number of successes and probes that the subscription must have had for an attempt to count.
    pub(crate) min_records_before: u64,
    pub(crate) not_before: Instant,
}

/// What is about to be out, in the turn of a suspect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TurnStep {
    /// An acknowledged record.
    Probe,
    /// The suspect as a probe, which does not reach the sink.
    DryRun,
    /// The suspect itself. An end of the program uses an attempt only if another record has just succeeded.
    /// `is_first` means that no record has succeeded in this subscription at all.
    Delivery { has_evidence: bool, is_first: bool },
}

/// How far a shard has settled its records.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Settled {
    /// A checkpoint may cover the records below this offset.
    pub(crate) end_offset: u64,
    /// When any shard of the subscription has last had a success.
    pub(crate) succeeded_at: Option<Instant>,
    pub(crate) has_failed_record: bool,
}

#[derive(Debug)]
enum Group {
    /// The last group is settled, and the next record begins a new one.
    Settled,
    AwaitsTurn(Suspect, u64),
    /// The records below the offset `end` may be delivered `since` this time.
    Out {
        end: u64,
        since: Instant,
    },
}

#[derive(Debug)]
struct GroupSearch {
    /// The largest number of records in a group.
    step: u32,
    /// The groups grow once the records below this offset are settled.
    until: u64,
    /// The size to which they grow, or `None` if the search is over then.
    next_step: Option<u32>,
    began_at: Instant,
    /// The attempts that the current suspect had used before this lease.
    attempts_before: u32,
    /// The inherited `goes_first`, while the suspect is that of the last lease.
    went_first: Option<bool>,
    group: Group,
}

/// Returns the size of the groups that follow once this many `suspects` have passed.
fn step_after(suspects: u32) -> Option<u32> {
    [GROUPS, GROUPS.pow(2)].into_iter().find(|step| suspects <= *step)
}

#[derive(Debug, Default)]
enum CrashPhase {
    #[default]
    Clear,
    /// The mark is that of earlier leases, since this one has delivered nothing. `was_abandoned` means that the last
    /// owner did not release the lease.
    Inherited {
        was_abandoned: bool,
    },
    /// Records are delivered as usual, and the mark stays until the checkpoint reaches this offset.
    Counting {
        until: u64,
    },
    Searching(Box<GroupSearch>),
    /// The lease is being released, and the mark is final.
    Left,
}

/// The `crash/1` mark of one lease, and the limits on deliveries that follow from it.
#[derive(Debug, Default)]
pub(crate) struct CrashSearch {
    phase: CrashPhase,
    mark: CrashMark,
    /// The number of leases before this one that have counted.
    leases_before: u32,
    /// The service's time at the take, in Unix milliseconds.
    taken_at: Option<i64>,
    has_changed: bool,
    /// Whether the row lacks the last change of the mark. No record is delivered until it has it.
    pub(super) awaits_write: bool,
}

impl CrashSearch {
    pub(crate) fn new(mark: Option<CrashMark>, was_abandoned: bool, taken_at: Option<i64>) -> Self {
        let mark = mark.unwrap_or_default();
        let leases_before = mark.state.leases;
        let phase = if was_abandoned || leases_before > 0 {
            CrashPhase::Inherited { was_abandoned }
        } else {
            CrashPhase::Clear
        };
        Self { phase, mark, leases_before, taken_at, has_changed: false, awaits_write: false }
    }

    /// Returns whether records can be delivered without asking [`admit`](Self::admit).
    #[inline]
    pub(crate) fn is_clear(&self) -> bool {
        matches!(self.phase, CrashPhase::Clear)
    }

    /// Returns whether the first record may begin a search.
    pub(crate) fn is_search_due(&self) -> bool {
        self.mark.state.leases >= LEASES_BEFORE_SEARCH
    }

    /// Returns the state of a search that has begun.
    pub(crate) fn searching(&self) -> Option<CrashLoop> {
        matches!(self.phase, CrashPhase::Searching(_)).then_some(self.mark.state)
    }

    pub(crate) fn suspect(&self) -> Option<&Suspect> {
        let CrashPhase::Searching(search) = &self.phase else { return None };
        if let Group::AwaitsTurn(suspect, _) = &search.group { Some(suspect) } else { None }
    }

    pub(crate) fn is_group_out(&self) -> bool {
        matches!(&self.phase, CrashPhase::Searching(search) if matches!(search.group, Group::Out { .. }))
    }

    pub(crate) fn mark(&self) -> Option<&CrashMark> {
        Some(&self.mark).filter(|mark| **mark != CrashMark::default())
    }

    pub(crate) fn set_probe(&mut self, number: Option<ExtendedSequenceNumber>) {
        self.mark.probe = number;
    }

    /// Returns whether the row has to be written before the next delivery or the release, and clears that flag.
    pub(crate) fn take_changed(&mut self) -> bool {
        mem::take(&mut self.has_changed)
    }

    /// Returns whether [`admit`](Self::admit) could let the record at `offset` pass, or would begin a group with it.
    pub(crate) fn may_admit(&self, offset: u64) -> bool {
        let CrashPhase::Searching(search) = &self.phase else { return true };
        match search.group {
            Group::Settled => true,
            Group::AwaitsTurn(..) => false,
            Group::Out { end, .. } => offset < end,
        }
    }

    /// Decides what becomes of the `next` record, and begins the count, the search or a group with it.
    pub(crate) fn admit(&mut self, next: NextRecord<'_>, settings: &Settings, now: Instant) -> CrashAdmission {
        if let CrashPhase::Inherited { was_abandoned } = self.phase
            && let Some(admission) = self.begin(next, was_abandoned, settings, now)
        {
            return admission;
        }
        let CrashPhase::Searching(search) = &mut self.phase else { return CrashAdmission::Deliver };
        if matches!(search.group, Group::Settled) {
            if next.arrived_at.zip(self.taken_at).is_some_and(|(at, taken_at)| at > taken_at + ARRIVAL_MARGIN_MILLIS) {
                self.clear();
                return CrashAdmission::Deliver;
            }
            if now - search.began_at >= CRASH_SEARCH_LIMIT {
                self.give_up_search();
                return CrashAdmission::Deliver;
            }
            let available = u32::try_from(next.available).unwrap_or(u32::MAX);
            let suspects = search.step.min(available).max(1);
            self.mark.state = CrashLoop { leases: self.leases_before.saturating_add(1), suspects, attempts: 0 };
            // A single record is named only in its turn. Until then, it has no part in an end of the program.
            (self.mark.first, self.mark.goes_first) = ((suspects > 1).then(|| RecordDigest::of(next.number)), false);
            search.group = if suspects == 1 {
                let suspect = Suspect {
                    number: next.number.clone(),
                    is_known: false,
                    may_probe: false,
                    min_records_before: 1,
                    not_before: now,
                };
                Group::AwaitsTurn(suspect, next.offset)
            } else {
                self.has_changed = true;
                Group::Out { end: next.offset + u64::from(suspects), since: now }
            };
        }
        if self.may_admit(next.offset) { CrashAdmission::Deliver } else { CrashAdmission::Wait }
    }

    /// Chooses the phase of this lease by its `first` record. Returns that record's admission if it is a known suspect.
    fn begin(
        &mut self,
        first: NextRecord<'_>,
        was_abandoned: bool,
        settings: &Settings,
        now: Instant,
    ) -> Option<CrashAdmission> {
        let digest = RecordDigest::of(first.number);
        let has_moved = self.mark.first.is_some_and(|before| before != digest);
        let CrashLoop { leases, suspects, attempts } = self.mark.state;
        let suspects = match suspects {
            0 if has_moved || leases < LEASES_BEFORE_SEARCH => {
                self.leases_before = if has_moved { 0 } else { leases }.max(was_abandoned.into());
                self.clear_mark();
                if self.leases_before > 0 {
                    (self.mark.state.leases, self.mark.first) = (self.leases_before + 1, Some(digest));
                    (self.phase, self.has_changed) = (CrashPhase::Counting { until: first.offset + 1 }, true);
                }
                return None;
            }
            0 => INITIAL_SUSPECTS,
            // That suspect may have passed, or an exactly-once sink may resume a little earlier.
            1 if self.mark.first != Some(digest) => GROUPS,
            suspects => suspects,
        };
        let (step, until) = (suspects.div_ceil(GROUPS), first.offset + u64::from(suspects));
        let (next_step, went_first) = (step_after(suspects), (suspects == 1).then_some(self.mark.goes_first));
        let attempts_before = if suspects == 1 { attempts } else { 0 };
        let mut search =
            GroupSearch { step, until, next_step, began_at: now, attempts_before, went_first, group: Group::Settled };
        let limit = settings.retries.max_attempts.filter(|_| settings.retries.has_dead_letters());
        let admission = (suspects == 1).then(|| {
            if limit.is_some_and(|limit| attempts >= limit.max(MIN_ATTEMPTS)) {
                // The next record goes alone too, which saves a second search if it ends the program as well.
                (search.until, search.next_step) = (until + 1, None);
                search.group = Group::Out { end: until, since: now };
                return CrashAdmission::GiveUp(attempts);
            }
            // This alternates, so that a program which ends at any second or third record cannot use all attempts.
            let min_records_before = 1 + u64::from(attempts % 2);
            let may_probe = limit.is_some() && !self.mark.goes_first;
            // A program that ends at a fixed time after its start cannot hit the record after each of these pauses.
            // They also give the other shards time to provide evidence.
            let pause = if may_probe {
                exponential_backoff(INITIAL_SUSPECT_PAUSE, MAX_SUSPECT_PAUSE, attempts)
            } else {
                Duration::ZERO
            };
            let suspect = Suspect {
                number: first.number.clone(),
                is_known: true,
                may_probe,
                min_records_before,
                not_before: now + pause,
            };
            search.group = Group::AwaitsTurn(suspect, first.offset);
            CrashAdmission::Wait
        });
        self.phase = CrashPhase::Searching(Box::new(search));
        admission
    }

    /// Changes the mark for the next `step` of the suspect's turn. The last step lets the suspect pass.
    pub(crate) fn on_turn_step(&mut self, step: TurnStep, now: Instant) {
        let CrashPhase::Searching(search) = &mut self.phase else { return };
        let Group::AwaitsTurn(suspect, offset) = &search.group else { return };
        let (uses_attempt, goes_first) = match step {
            // If the probe ends the program, the suspect must get its chance without one.
            TurnStep::Probe => (false, true),
            TurnStep::DryRun => (true, false),
            // A program that ends at a fixed time may pass the suspect if that goes first once.
            TurnStep::Delivery { has_evidence, is_first } => (has_evidence, !is_first && !suspect.is_known),
        };
        self.mark.state.leases = self.leases_before.saturating_add(1);
        self.mark.state.attempts = search.attempts_before.saturating_add(uses_attempt.into());
        (self.mark.first, self.mark.goes_first) = (Some(RecordDigest::of(&suspect.number)), goes_first);
        self.has_changed = true;
        if let TurnStep::Delivery { .. } = step {
            if suspect.is_known {
                search.began_at = now;
            }
            search.group = Group::Out { end: offset + 1, since: now };
        }
    }

    /// Takes back what the suspect's turn has put in the mark, because the program has outlived it.
    pub(crate) fn on_survived(&mut self) {
        let CrashPhase::Searching(search) = &self.phase else { return };
        if self.mark.state.suspects == 1 {
            let before = self.mark.clone();
            self.mark.state.attempts = search.attempts_before;
            self.mark.goes_first = search.went_first.unwrap_or(false);
            self.mark.first.take_if(|_| search.went_first.is_none());
            self.has_changed |= self.mark != before;
        }
    }

    /// Closes a group that is settled, and ends a search that has passed its largest groups or takes too long.
    pub(crate) fn check(&mut self, settled: Settled, now: Instant) {
        let CrashPhase::Searching(search) = &mut self.phase else { return };
        match &mut search.group {
            Group::Out { end, .. } if settled.end_offset >= *end => {
                if settled.end_offset >= search.until {
                    let Some(step) = search.next_step else { return self.clear() };
                    (search.step, search.next_step) = (step, step_after(step * GROUPS));
                    search.until = settled.end_offset + u64::from(step * GROUPS);
                }
                (search.group, search.attempts_before, search.went_first) = (Group::Settled, 0, None);
                // The checkpoint of this write passes a single suspect, before another record can end the program.
                self.has_changed |= self.mark.state.suspects == 1;
                self.on_survived();
            }
            // The turn of a known suspect has its own limits, and is what all earlier leases have led to.
            Group::AwaitsTurn(suspect, _) if suspect.is_known => {}
            _ if now - search.began_at >= CRASH_SEARCH_LIMIT => self.give_up_search(),
            // A record that fails without ending the program needs time to use its attempts.
            Group::Out { since, .. } if !settled.has_failed_record => {
                if now - settled.succeeded_at.unwrap_or(*since).max(*since) >= SOLO_WAIT_LIMIT {
                    self.give_up_search();
                }
            }
            Group::Settled | Group::AwaitsTurn(..) | Group::Out { .. } => {}
        }
    }

    /// Lets the records pass as usual for the rest of this lease, and blames none of them.
    pub(crate) fn give_up_search(&mut self) {
        self.on_survived();
        if let CrashPhase::Searching(search) = &self.phase {
            // If one of the remaining suspects ends the program, the next lease goes on with the search.
            self.phase = CrashPhase::Counting { until: search.until };
        }
    }

    /// Ends the count if a checkpoint for the records below `end_offset`, which is about to be stored, shows progress.
    pub(crate) fn on_checkpoint(&mut self, end_offset: u64) {
        if matches!(self.phase, CrashPhase::Counting { until } if until <= end_offset) {
            self.clear_mark();
        }
    }

    /// Ends the count and the search, because no suspect is left.
    pub(crate) fn clear(&mut self) {
        self.has_changed |= self.mark.state.leases > 0;
        self.clear_mark();
    }

    fn clear_mark(&mut self) {
        (self.phase, self.mark) =
            (CrashPhase::Clear, CrashMark { probe: self.mark.probe.take(), ..CrashMark::default() });
    }

    /// Makes the mark final before the release. `has_crashed` means that the pipeline has ended by itself after a
    /// delivery or during a search. `has_moved` means that a checkpoint may cover a record of this lease.
    pub(crate) fn on_release(&mut self, has_crashed: bool, has_moved: bool) {
        match self.phase {
            CrashPhase::Counting { .. } if has_moved && !has_crashed => self.clear(),
            CrashPhase::Counting { .. } | CrashPhase::Searching(_) if !has_crashed => {
                self.on_survived();
                self.has_changed |= mem::replace(&mut self.mark.state.leases, self.leases_before) != self.leases_before;
            }
            CrashPhase::Clear if has_crashed && !has_moved => (self.mark.state.leases, self.has_changed) = (1, true),
            _ => {}
        }
        self.phase = CrashPhase::Left;
    }
}

#[cfg(test)]
mod tests;
