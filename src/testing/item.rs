//! The items that a test subscription yields.

use bytes::Bytes;

use super::record::TestRecord;
use crate::error::KinesisError;

/// An item of a [`subscription`](fn@super::subscription): a record, a bare payload, or a `Result` that may hold an
/// [error](super::error()).
#[derive(Debug)]
pub struct TestItem(pub(super) Result<TestRecord, KinesisError>);

impl<R: Into<TestRecord>> From<Result<R, KinesisError>> for TestItem {
    fn from(item: Result<R, KinesisError>) -> Self {
        Self(item.map(Into::into))
    }
}

macro_rules! from_record {
    ($($record:ty),*) => {
        $(impl From<$record> for TestItem {
            fn from(record: $record) -> Self {
                Self(Ok(record.into()))
            }
        })*
    };
}

from_record!(TestRecord, Bytes, Vec<u8>, String, &'static [u8], &'static str);
