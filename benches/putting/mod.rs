//! Shared by the publishing benches: the bare loop.

use aws_sdk_kinesis::{Client, primitives::Blob, types::PutRecordsRequestEntry};
use bytes::Bytes;
use kinesis_stream::prelude::*;

use crate::cost::{Result, STREAM};

/// The defaults of the sink, for the bare loop.
pub(crate) const RECORDS_A_CALL: usize = 500;
pub(crate) const CALLS: usize = 8;

/// Puts the payload once for each key, with the SDK's PutRecords. Returns how many records were stored.
pub(crate) async fn bare(client: &Client, keys: impl Iterator<Item = String> + Send, payload: &Bytes) -> Result<u64> {
    let entries = keys.map(|key| {
        let entry = PutRecordsRequestEntry::builder().partition_key(key);
        entry.data(Blob::from_maybe_shared(payload.clone())).build()
    });
    stream::iter(entries)
        .chunks(RECORDS_A_CALL)
        .map(|entries| async {
            let entries = entries.into_iter().collect::<Result<Vec<_>, _>>()?;
            let put = client.put_records().stream_name(STREAM).set_records(Some(entries)).send().await?;
            Ok(put.records.iter().filter(|entry| entry.sequence_number.is_some()).count() as u64)
        })
        .buffer_unordered(CALLS)
        .try_fold(0, async |sum, put| Ok(sum + put))
        .await
}
