//! The task that writes dead letters for records that were rejected or have exhausted their attempts.
//!
//! The task runs only if the subscription has a dead-letter destination. `subscription/` starts it, and records reach
//! it through `state/queues/dead_letter_queue.rs`.
//!
//! Read in this order:
//!
//! - `writer`: the task,
//! - `circuit`: the circuit breaker, which limits writes after failures,
//! - `destination`: a single write, to a stream or through the user's function,
//! - `dead_letter`: builds the `DeadLetter` for a record,
//! - `json_format` and `header_format`: the two dead-letter formats,
//! - `parse`: reads a dead letter in either format,
//! - `record`: encodes a dead letter as a Kinesis record.
//!
//! **Why a task writes dead letters.** A record may be nacked on any thread, even outside a runtime, and writing its
//! dead letter must not depend on the subscription being polled. The record goes through the dead-letter queue and is
//! settled after the write. So the checkpoint passes the record only after its dead letter is stored.
//!
//! **A record that is being written counts as in flight,** so closing and hand-over wait for it. A queued record does
//! not count. If the lease ends before the write starts, the record is dropped unsettled, and the shard's next owner
//! redelivers it.

mod circuit;
pub(crate) mod dead_letter;
mod destination;
mod header_format;
mod json_format;
mod parse;
mod record;
mod writer;

pub(crate) use crate::engine::dead_letters::writer::start;

/// Fuzz target: parses `data` as a dead letter, and checks that it survives a round trip through each format.
#[cfg(fuzzing)]
pub(crate) fn fuzz(data: &[u8]) {
    use crate::config::redelivery::DeadLetterFormat;

    let Ok(letter) = dead_letter::DeadLetter::parse("k", bytes::Bytes::copy_from_slice(data)) else { return };
    for format in [DeadLetterFormat::Json, DeadLetterFormat::Envelope] {
        // Encoding may fail: not every string is a valid partition key, and not every header fits into an envelope.
        let Ok(record) = record::encode_record(&letter, format) else { continue };
        let again = dead_letter::DeadLetter::parse(&record.partition_key, record.data).expect("it was written here");
        assert_eq!(again.original(), letter.original());
        assert_eq!(
            (again.reason(), again.attempts(), again.is_rejected()),
            (letter.reason(), letter.attempts(), letter.is_rejected())
        );
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::dead_letter::DeadLetter;
    use crate::types::record::{Headers, Record};

    /// A dead letter for tests.
    pub(super) fn letter() -> DeadLetter {
        let record = Record {
            payload: Bytes::new(),
            headers: Headers::default(),
            partition_key: Some("ak".into()),
            stream: "quakes".into(),
            shard: "shardId-000000000000".into(),
            sequence_number: "4959".into(),
            arrived_at: Some(1_796_109_083_045),
            aggregated: None,
        };
        let (consumer, reason) = ("billing".into(), "no \"customer\"".into());
        DeadLetter { record, consumer, attempts: 5, rejected: true, reason, has_payload: true }
    }

    /// The same with these headers and this payload.
    pub(super) fn with(headers: &[(&str, &[u8])], payload: &[u8]) -> DeadLetter {
        let mut letter = letter();
        let headers = headers.iter().map(|(name, value)| ((*name).to_owned(), Bytes::copy_from_slice(value)));
        letter.record.headers = Headers::new(headers.collect());
        letter.record.payload = Bytes::copy_from_slice(payload);
        letter
    }
}
