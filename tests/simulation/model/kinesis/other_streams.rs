//! Other streams than the one that is read, such as a dead-letter stream.

use std::sync::Arc;

use tokio::time::Duration;

use super::{Answer, Kinesis};
use crate::{
    client::kinesis::{StreamSize, StreamSummary, StreamUpdate},
    config::stream_arn::is_arn,
    error::service::FailureKind,
    util::mutex::lock,
};

/// How long a stream is being updated after a change.
const UPDATE_MILLIS: i64 = 20_000;

/// How long a stream still stores plain records after its encryption has been set up.
const ENCRYPTION_LAG_MILLIS: i64 = 5_000;

/// The settings of a created stream. A change shows at once, although it takes effect later.
#[derive(Debug)]
pub(super) struct OtherStream {
    max_record_kib: i32,
    retention: Duration,
    /// The key, and the time from which records are encrypted with it.
    encryption: Option<(Arc<str>, i64)>,
    updating_until: i64,
}

impl OtherStream {
    pub(super) fn describe(&self, summary: StreamSummary, now: i64) -> StreamSummary {
        StreamSummary {
            is_updating: now < self.updating_until,
            retention: Some(self.retention),
            max_record_kib: Some(self.max_record_kib),
            kms_key: self.encryption.as_ref().map(|(key, _)| Arc::clone(key)),
            ..summary
        }
    }

    pub(super) fn encrypts_at(&self, now: i64) -> bool {
        self.encryption.as_ref().is_some_and(|(_, from)| now >= *from)
    }
}

/// The ARN of a stream. A name belongs to the account of the stream that is read.
pub(super) fn arn_of(stream: &str) -> Arc<str> {
    if is_arn(stream) {
        return stream.into();
    }
    let own = Kinesis::arn();
    format!("{}/{stream}", own.split_once('/').unwrap().0).into()
}

impl Kinesis {
    /// Deletes another stream than the one that is read.
    pub(crate) fn lacks(&self, stream: &str) {
        lock(&self.state).lacking.insert(stream.to_owned());
    }

    pub(crate) fn create_other(&self, stream: &str, size: StreamSize) -> Answer<()> {
        let mut state = lock(&self.state);
        if !state.lacking.remove(stream) {
            return Err(FailureKind::NotReady);
        }
        let created = OtherStream {
            max_record_kib: size.max_record_kib.unwrap_or(1_024),
            retention: Duration::from_hours(24),
            encryption: None,
            updating_until: i64::MIN,
        };
        state.others.insert(stream.to_owned(), created);
        Ok(())
    }

    pub(crate) fn update_other(&self, stream: &str, update: &StreamUpdate) -> Answer<()> {
        let (mut state, now) = (lock(&self.state), self.millis());
        let other = state.others.get_mut(stream).ok_or(FailureKind::NotFound)?;
        if now < other.updating_until {
            return Err(FailureKind::NotReady);
        }
        match update {
            StreamUpdate::Encrypt(key) => {
                other.encryption = Some((Arc::clone(key), now + UPDATE_MILLIS + ENCRYPTION_LAG_MILLIS));
            }
            StreamUpdate::RaiseRetention(retention) if *retention > other.retention => other.retention = *retention,
            StreamUpdate::RaiseRetention(_) => return Err(FailureKind::Rejected),
        }
        other.updating_until = now + UPDATE_MILLIS;
        Ok(())
    }
}
