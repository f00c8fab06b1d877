//! Classifies an error by the subscription work that it interrupts, and by whether it can clear without an operator.
//! The logic is pure.

use crate::error::{
    KinesisError,
    service::{FailureKind, ServiceFailure, StoreError, StoreErrorKind},
};

/// A kind of work that a subscription does for as long as it runs, and that can fail as a whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SubscriptionWork {
    ReadLeases,
    WriteLeases,
    ListShards,
    ReadShards,
    WriteDeadLetters,
    /// Reading a shard whose lease row is malformed, or is held for another stream.
    ReadShardWithBadRow,
}

/// Whether a failure can clear without an operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Recovery {
    Automatic,
    /// The failure may be transient, or may need an operator. For example, credentials are missing or are not accepted.
    Uncertain,
    /// An operator has to change something, such as a permission, a table or a key.
    NeedsOperator,
}

impl KinesisError {
    /// Returns the work that this error interrupts, and whether recovery needs an operator. Returns `None` if the error
    /// is not a failed call for any [`SubscriptionWork`], or concerns only one malformed lease row. The failure tracker
    /// groups ongoing failures by this work, and escalates them to `Lasting` errors if they may need an operator.
    pub(crate) fn interrupted_work(&self) -> Option<(SubscriptionWork, Recovery)> {
        match self {
            // A malformed row blocks only its own shard, and the other shards continue.
            Self::Store { source, .. } if source.kind() == StoreErrorKind::UnreadableRow => None,
            Self::Store { shard: None, source, .. } => Some((SubscriptionWork::ReadLeases, source.recovery())),
            Self::Store { shard: Some(_), source, .. } => Some((SubscriptionWork::WriteLeases, source.recovery())),
            Self::List { source, .. } => Some((SubscriptionWork::ListShards, source.recovery())),
            Self::Read { source, .. } => Some((SubscriptionWork::ReadShards, source.recovery())),
            Self::DeadLetter { source, .. } if source.kind() == FailureKind::NotFound => {
                Some((SubscriptionWork::WriteDeadLetters, Recovery::NeedsOperator))
            }
            Self::DeadLetter { source, .. } => Some((SubscriptionWork::WriteDeadLetters, source.recovery())),
            Self::DeadLetterFunction { .. } => Some((SubscriptionWork::WriteDeadLetters, Recovery::Automatic)),
            _ => None,
        }
    }
}

impl StoreError {
    pub(crate) fn may_need_operator(&self) -> bool {
        self.recovery() != Recovery::Automatic
    }

    /// `Recovery::Uncertain` means that it may be transient but needs an operator if it persists, as with missing
    /// credentials or a full disk.
    pub(crate) fn recovery(&self) -> Recovery {
        match self.kind() {
            StoreErrorKind::Unusable => Recovery::NeedsOperator,
            StoreErrorKind::Credentials => Recovery::Uncertain,
            _ if self.may_persist() => Recovery::Uncertain,
            _ => Recovery::Automatic,
        }
    }
}

impl ServiceFailure {
    /// `Recovery::Uncertain` means that the credentials do not load, have expired, or are unknown to the service, as
    /// new keys are for a few seconds.
    pub(crate) fn recovery(&self) -> Recovery {
        if self.has_unknown_credentials() { Recovery::Uncertain } else { self.kind().recovery() }
    }

    /// Returns whether a call that prepares a subscription may succeed within a minute. An unreachable endpoint is more
    /// often misconfigured than temporarily down, so it fails immediately after the SDK's own retries.
    pub(crate) fn may_pass_soon(&self) -> bool {
        matches!(self.kind(), FailureKind::Throttled | FailureKind::Unavailable)
            || self.recovery() == Recovery::Uncertain
    }
}

impl FailureKind {
    /// `NotFound` counts as transient: if a read finds no stream or shard, a shard listing shows what happened to it.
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
    use crate::error::service::Action;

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
            (store(None, StoreErrorKind::Unusable), Some((SubscriptionWork::ReadLeases, Recovery::NeedsOperator))),
            (store(None, StoreErrorKind::Temporary), Some((SubscriptionWork::ReadLeases, Recovery::Automatic))),
            (
                store(Some("a"), StoreErrorKind::Unusable),
                Some((SubscriptionWork::WriteLeases, Recovery::NeedsOperator)),
            ),
            (store(Some("a"), StoreErrorKind::Temporary), Some((SubscriptionWork::WriteLeases, Recovery::Automatic))),
            (store(None, StoreErrorKind::Credentials), Some((SubscriptionWork::ReadLeases, Recovery::Uncertain))),
            (store(Some("a"), StoreErrorKind::Credentials), Some((SubscriptionWork::WriteLeases, Recovery::Uncertain))),
            (store(Some("a"), StoreErrorKind::UnreadableRow), None),
            (list(FailureKind::Denied), Some((SubscriptionWork::ListShards, Recovery::NeedsOperator))),
            (list(FailureKind::Unavailable), Some((SubscriptionWork::ListShards, Recovery::Automatic))),
            (list(FailureKind::Throttled), Some((SubscriptionWork::ListShards, Recovery::Automatic))),
            (read(FailureKind::Denied), Some((SubscriptionWork::ReadShards, Recovery::NeedsOperator))),
            (read(FailureKind::KeyUnusable), Some((SubscriptionWork::ReadShards, Recovery::NeedsOperator))),
            (read(FailureKind::ConsumerNotFound), Some((SubscriptionWork::ReadShards, Recovery::NeedsOperator))),
            (read(FailureKind::Credentials), Some((SubscriptionWork::ReadShards, Recovery::Uncertain))),
            (read(FailureKind::NotFound), Some((SubscriptionWork::ReadShards, Recovery::Automatic))),
            (read(FailureKind::Unreachable), Some((SubscriptionWork::ReadShards, Recovery::Automatic))),
            (letter(FailureKind::NotFound), Some((SubscriptionWork::WriteDeadLetters, Recovery::NeedsOperator))),
            (letter(FailureKind::Denied), Some((SubscriptionWork::WriteDeadLetters, Recovery::NeedsOperator))),
            (letter(FailureKind::Other), Some((SubscriptionWork::WriteDeadLetters, Recovery::Automatic))),
            (KinesisError::NotConnected, None),
        ];
        for (error, interrupts) in table {
            assert_eq!(error.interrupted_work(), interrupts, "{error:?}");
        }
    }
}
