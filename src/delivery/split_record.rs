//! A record that was split. Its parts share it, and the last one to go settles the record (A9).

use std::{
    mem,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use crate::{
    delivery::{
        acker::Acker,
        part_stages::PartStages,
        part_verdicts::{FailedPart, PartVerdicts},
    },
    state::progress::{settlement::Settlement, stage::Stage},
    types::record::Kept,
    util::mutex::lock,
};

/// See the module. It tells the shard its stage under its own lock, so that the changes arrive in order.
pub(super) struct SplitRecord {
    pub(super) whole: Acker,
    pub(super) record: Kept,
    /// The bytes of the record that each part stands for.
    pub(super) share: usize,
    /// A part has reached the sink.
    is_written: AtomicBool,
    pub(super) verdicts: Mutex<PartVerdicts>,
}

impl SplitRecord {
    pub(super) fn new(whole: Acker, parts: usize) -> Self {
        let record = Kept::clone(&whole.delivered.record);
        let mut verdicts = PartVerdicts { history: whole.delivered.history, ..PartVerdicts::default() };
        verdicts.stages.add(whole.delivered.stage, parts);
        let share = record.bytes() / parts.max(1);
        Self { whole, record, share, is_written: false.into(), verdicts: verdicts.into() }
    }

    pub(super) fn written(&self) {
        self.is_written.store(true, Relaxed);
    }

    /// Changes the open parts. Returns the stage of the record, or none if a part has failed or none is open.
    pub(super) fn change(&self, change: impl FnOnce(&mut PartStages)) -> Option<Stage> {
        let (whole, mut verdicts) = (&*self.whole.delivered, lock(&self.verdicts));
        let before = verdicts.stages.least();
        change(&mut verdicts.stages);
        let stage = verdicts.stages.least().filter(|_| verdicts.worst.is_none())?;
        if Some(stage) > before {
            _ = whole.handle.state.arrive(whole.handle.ticket, stage);
            whole.arrived(stage);
        } else if Some(stage) < before {
            whole.handle.state.set_back(whole.handle.ticket, stage, false);
        }
        Some(stage)
    }

    /// Notes that a part at this stage was nacked.
    pub(super) fn failed(&self, stage: Stage, part: FailedPart, settlement: Option<Settlement>) {
        let (whole, mut verdicts) = (&*self.whole.delivered, lock(&self.verdicts));
        let is_retried = part.decided.is_retry();
        verdicts.stages.remove(stage);
        verdicts.add(part, settlement);
        if is_retried {
            verdicts.is_retried = true;
            whole.handle.state.set_back(whole.handle.ticket, Stage::DELIVERED, verdicts.is_folded);
        }
        whole.handle.state.part_failed();
    }

    /// Notes that a fold is about to take a part. Returns whether it is the last open one, or none if the record comes
    /// again anyway.
    pub(super) fn enter_fold(&self, stores_position: bool) -> Option<bool> {
        let mut verdicts = lock(&self.verdicts);
        verdicts.is_folded |= stores_position && !verdicts.is_retried;
        (!verdicts.is_retried).then(|| verdicts.stages.open() == 1)
    }

    /// How many parts are open. None if one has failed.
    pub(super) fn open_parts(&self) -> Option<usize> {
        let verdicts = lock(&self.verdicts);
        verdicts.worst.is_none().then(|| verdicts.stages.open())
    }
}

impl Drop for SplitRecord {
    fn drop(&mut self) {
        let verdicts = mem::take(self.verdicts.get_mut().unwrap_or_else(PoisonError::into_inner));
        let whole = &mut *self.whole.delivered;
        whole.history = verdicts.history;
        Settlement::adopt(&mut whole.settlement, verdicts.settlements);
        let Some(FailedPart { attempts, nack, decided, reason }) = verdicts.worst else {
            return self.whole.settle(*self.is_written.get_mut());
        };
        whole.attempts = attempts;
        whole.release(nack, decided, reason);
    }
}
