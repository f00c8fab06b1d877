//! Which work of a subscription an error interrupts, and whether waiting can end it: pure.

use crate::error::{
    KinesisError,
    service::{FailureKind, StoreError, StoreErrorKind},
};

/// Work of a subscription that continues while it runs, and that can fail as a whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Work {
    ReadLeases,
    WriteLeases,
    ListShards,
    ReadShards,
    WriteDeadLetters,
    /// Reading a shard whose lease row is malformed, or is held for another stream.
    ReadRows,
}

/// Whether waiting can end a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Recovery {
    /// The failure is transient.
    Automatic,
    /// The failure may be transient or need an operator: there are no credentials, or they are not accepted.
    Uncertain,
    /// An operator has to change something: a permission, a table, a key.
    NeedsOperator,
}

impl KinesisError {
    /// The work that this error interrupts, and what can end it. None for errors that are no failed call.
    pub(crate) fn interrupts(&self) -> Option<(Work, Recovery)> {
        match self {
            // It holds back one shard, and the others continue.
            Self::Store { source, .. } if source.kind() == StoreErrorKind::UnreadableRow => None,
            Self::Store { shard: None, source, .. } => Some((Work::ReadLeases, source.recovery())),
            Self::Store { shard: Some(_), source, .. } => Some((Work::WriteLeases, source.recovery())),
            Self::List { source, .. } => Some((Work::ListShards, source.kind().recovery())),
            Self::Read { source, .. } => Some((Work::ReadShards, source.kind().recovery())),
            Self::DeadLetter { source, .. } if source.kind() == FailureKind::NotFound => {
                Some((Work::WriteDeadLetters, Recovery::NeedsOperator))
            }
            Self::DeadLetter { source, .. } => Some((Work::WriteDeadLetters, source.kind().recovery())),
            Self::DeadLetterFunction { .. } => Some((Work::WriteDeadLetters, Recovery::Automatic)),
            _ => None,
        }
    }
}

impl StoreError {
    /// Whether a person may have to end it.
    pub(crate) fn needs_person(&self) -> bool {
        self.recovery() != Recovery::Automatic
    }

    /// What can end it.
    pub(crate) fn recovery(&self) -> Recovery {
        match self.kind() {
            StoreErrorKind::Unusable => Recovery::NeedsOperator,
            StoreErrorKind::Credentials => Recovery::Uncertain,
            _ if self.may_last() => Recovery::Uncertain,
            _ => Recovery::Automatic,
        }
    }
}

impl FailureKind {
    /// What can end a failure of this kind. A stream or a shard that does not exist is no lasting failure of reading: a
    /// listing tells what became of it.
    pub(crate) fn recovery(self) -> Recovery {
        match self {
            Self::Denied | Self::KeyUnusable | Self::ConsumerNotFound => Recovery::NeedsOperator,
            Self::Credentials => Recovery::Uncertain,
            _ => Recovery::Automatic,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::service::{Action, ServiceFailure};

    // X2
    #[test]
    fn each_failed_call_names_its_work_and_what_can_end_it() {
        let store = |shard: Option<&str>, kind| KinesisError::Store {
            stream: "s".into(),
            shard: shard.map(Into::into),
            action: "reading the leases",
            source: StoreError::new("no").with_kind(kind),
        };
        let call = |kind| ServiceFailure::new(Action::GetRecords, kind, "no");
        let list = |kind| KinesisError::List { stream: "s".into(), source: call(kind) };
        let read = |kind| KinesisError::Read {
            stream: "s".into(),
            shard: "a".into(),
            failures: 1,
            gave_up: false,
            source: call(kind),
        };
        let letter = |kind| KinesisError::DeadLetter {
            stream: "s".into(),
            shard: "a".into(),
            sequence_number: "1".into(),
            dead_letter: "dead".into(),
            source: call(kind),
        };
        let table = [
            (store(None, StoreErrorKind::Unusable), Some((Work::ReadLeases, Recovery::NeedsOperator))),
            (store(None, StoreErrorKind::Temporary), Some((Work::ReadLeases, Recovery::Automatic))),
            (store(Some("a"), StoreErrorKind::Unusable), Some((Work::WriteLeases, Recovery::NeedsOperator))),
            (store(Some("a"), StoreErrorKind::Temporary), Some((Work::WriteLeases, Recovery::Automatic))),
            (store(None, StoreErrorKind::Credentials), Some((Work::ReadLeases, Recovery::Uncertain))),
            (store(Some("a"), StoreErrorKind::Credentials), Some((Work::WriteLeases, Recovery::Uncertain))),
            (store(Some("a"), StoreErrorKind::UnreadableRow), None),
            (list(FailureKind::Denied), Some((Work::ListShards, Recovery::NeedsOperator))),
            (list(FailureKind::Unavailable), Some((Work::ListShards, Recovery::Automatic))),
            (list(FailureKind::Throttled), Some((Work::ListShards, Recovery::Automatic))),
            (read(FailureKind::Denied), Some((Work::ReadShards, Recovery::NeedsOperator))),
            (read(FailureKind::KeyUnusable), Some((Work::ReadShards, Recovery::NeedsOperator))),
            (read(FailureKind::ConsumerNotFound), Some((Work::ReadShards, Recovery::NeedsOperator))),
            (read(FailureKind::Credentials), Some((Work::ReadShards, Recovery::Uncertain))),
            (read(FailureKind::NotFound), Some((Work::ReadShards, Recovery::Automatic))),
            (read(FailureKind::Unreachable), Some((Work::ReadShards, Recovery::Automatic))),
            (letter(FailureKind::NotFound), Some((Work::WriteDeadLetters, Recovery::NeedsOperator))),
            (letter(FailureKind::Denied), Some((Work::WriteDeadLetters, Recovery::NeedsOperator))),
            (letter(FailureKind::Other), Some((Work::WriteDeadLetters, Recovery::Automatic))),
            (KinesisError::NotConnected, None),
        ];
        for (error, interrupts) in table {
            assert_eq!(error.interrupts(), interrupts, "{error:?}");
        }
    }
}
