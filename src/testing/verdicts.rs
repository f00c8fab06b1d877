//! The handles that tell a test what became of its records.

use std::{fmt, sync::Arc};

use super::kinesis::ScriptedKinesis;
use crate::{
    dead_letters::dead_letter::DeadLetter,
    state::{
        context::SubscriptionContext,
        verdicts::{Verdict, VerdictKey},
    },
};

/// Tells what became of one delivery. Made by [`TestRecord::build`](super::TestRecord::build).
#[derive(Clone)]
pub struct VerdictHandle {
    context: Arc<SubscriptionContext>,
    key: VerdictKey,
}

impl VerdictHandle {
    /// The outcome of the delivery so far: an ack, a nack, a reject or a drop, or [`Verdict::Open`] if there is none
    /// yet.
    #[must_use]
    pub fn get(&self) -> Verdict {
        self.context.verdicts.verdicts_for(&self.key).pop().unwrap_or(Verdict::Open)
    }
}

impl fmt::Debug for VerdictHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("VerdictHandle").field(&self.get()).finish()
    }
}

/// Tells what became of many records, in the order in which the test gave them. Made by [`batch`](super::batch()) and
/// [`subscription`](fn@super::subscription).
#[derive(Clone)]
pub struct Verdicts {
    context: Arc<SubscriptionContext>,
    kinesis: Arc<ScriptedKinesis>,
    keys: Vec<VerdictKey>,
}

impl Verdicts {
    pub(super) fn new(context: Arc<SubscriptionContext>, kinesis: Arc<ScriptedKinesis>, keys: Vec<VerdictKey>) -> Self {
        Self { context, kinesis, keys }
    }

    /// The last outcome of each record.
    #[must_use]
    pub fn all(&self) -> Vec<Verdict> {
        (0..self.keys.len()).map(|index| self.get(index)).collect()
    }

    /// The last outcome of the record at this index. Errors in the list of a subscription do not count.
    ///
    /// # Panics
    ///
    /// There is no such record.
    #[must_use]
    pub fn get(&self, index: usize) -> Verdict {
        self.attempts(index).pop().unwrap_or(Verdict::Open)
    }

    /// The outcomes of the record at this index, one for each time it was delivered.
    ///
    /// # Panics
    ///
    /// There is no such record.
    #[must_use]
    pub fn attempts(&self, index: usize) -> Vec<Verdict> {
        self.context.verdicts.verdicts_for(&self.keys[index])
    }

    /// The dead letters that were written, in order. There are none unless the stream of a
    /// [`subscription`](fn@super::subscription) has a [`dead_letter`](crate::KinesisStream::dead_letter) stream.
    #[must_use]
    pub fn dead_letters(&self) -> Vec<DeadLetter> {
        self.kinesis.dead_letters()
    }

    pub(super) fn into_handle(self, index: usize) -> VerdictHandle {
        VerdictHandle { key: self.keys[index].clone(), context: self.context }
    }
}

impl fmt::Debug for Verdicts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Verdicts").field(&self.all()).finish()
    }
}
