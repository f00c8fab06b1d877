//! Encodes a dead letter as a Kinesis record. This module does no I/O.
//!
//! **JSON that is too large falls back to the envelope,** which adds only a few hundred bytes. JSON grows a binary
//! payload by a third, and a text payload by its escapes. If the envelope is too large as well, the dead letter only
//! references the record (see [`without_payload`]). A reference is always JSON, so that a reader of envelopes does not
//! mistake it for an empty record.

use bytes::Bytes;

use crate::{
    client::kinesis::PutEntry,
    config::{limits, redelivery::DeadLetterFormat},
    engine::dead_letters::{
        dead_letter::{DeadLetter, invalid_dead_letter},
        header_format, json_format,
    },
    error::KinesisError,
    types::record::Headers,
};

/// Encodes a dead letter as a record in `format`. JSON that is too large falls back to the envelope, and a letter
/// without payload is always JSON. Fails if the result exceeds the Kinesis limits for a record.
pub(super) fn encode_record(letter: &DeadLetter, format: DeadLetterFormat) -> Result<PutEntry, KinesisError> {
    let partition_key = header_format::partition_key(&letter.record);
    let json = || json_format::encode(letter, limits::max_data_bytes(partition_key));
    let data = match format {
        _ if !letter.has_payload => json().ok_or_else(|| invalid_dead_letter("its fields alone are too large"))?,
        DeadLetterFormat::Json => json().map_or_else(|| header_format::encode(letter), Ok)?,
        DeadLetterFormat::Envelope => header_format::encode(letter)?,
    };
    limits::check_record(partition_key, data.len())?;
    Ok(PutEntry { partition_key: partition_key.to_owned(), explicit_hash_key: None, data })
}

/// Returns a copy of `letter` that only references the original record, without its payload and headers.
pub(super) fn without_payload(letter: &DeadLetter) -> DeadLetter {
    let mut reference = letter.clone();
    reference.record.payload = Bytes::new();
    reference.record.headers = Headers::default();
    reference.has_payload = false;
    reference
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, option, prelude::*};

    use super::*;
    use crate::{
        engine::dead_letters::tests::with,
        types::record::{AggregateInfo, Record},
    };

    fn read(letter: &DeadLetter, format: DeadLetterFormat) -> (usize, DeadLetter) {
        let PutEntry { partition_key, data, .. } = encode_record(letter, format).unwrap();
        (data.len(), DeadLetter::parse(&partition_key, data).unwrap())
    }

    // A7, S2
    #[test]
    fn json_that_does_not_fit_falls_back_to_the_envelope_and_reads_the_same() {
        let table = [(vec![b'.'; 8 << 20], true), (vec![0xff; 8 << 20], false), (vec![1; 2 << 20], false)];
        for (payload, is_json) in table {
            let whole = with(&[("trace", b"t1")], &payload);
            let (json, letter) = read(&whole, DeadLetterFormat::Json);
            let (envelope, same) = read(&whole, DeadLetterFormat::Envelope);
            assert_eq!((json != envelope, letter == whole, same == whole), (is_json, true, true));
        }
        let most = (10 << 20) - 2;
        let refusal = encode_record(&with(&[], &vec![b'.'; most]), DeadLetterFormat::Json).unwrap_err().to_string();
        assert!(refusal.starts_with("invalid record size: expected at most 10485760 bytes"), "{refusal}");
    }

    fn bytes() -> impl Strategy<Value = Bytes> {
        let text = ".{0,20}".prop_map(Bytes::from);
        let json = r#"[\{\}"\\a:1,]{0,20}"#.prop_map(Bytes::from);
        let envelope = vec(any::<u8>(), 0..20).prop_map(|tail| Bytes::from([b"RSK2\0\0\0\0", &tail[..]].concat()));
        prop_oneof![text, json, envelope, vec(any::<u8>(), 0..40).prop_map(Bytes::from)]
    }

    fn letters() -> impl Strategy<Value = DeadLetter> {
        let names = prop_oneof![Just("kinesis-dead-letter-reason".to_owned()), Just("a".to_owned()), ".{0,8}"];
        let place = (".{1,8}", ".{1,8}", "[0-9]{1,56}", option::of("[^0-9].{0,8}"));
        let aggregated = (any::<u64>(), option::of("[0-9]{1,39}")).prop_map(|(sub_sequence_number, key)| {
            Box::new(AggregateInfo { sub_sequence_number, explicit_hash_key: key.map(Into::into) })
        });
        let why = (".{0,8}", any::<u32>(), any::<bool>(), ".{0,20}");
        let arrived_at = option::of(-62_135_596_800_000..253_402_300_800_000_i64);
        (place, why, arrived_at, vec((names, bytes()), 0..5), bytes(), option::of(aggregated)).prop_map(
            |(place, why, arrived_at, headers, payload, aggregated)| {
                let record = Record {
                    payload,
                    headers: Headers::new(headers),
                    partition_key: place.3.map(Into::into),
                    stream: place.0.into(),
                    shard: place.1.into(),
                    sequence_number: place.2.into(),
                    arrived_at,
                    aggregated,
                };
                DeadLetter {
                    record,
                    consumer: why.0.into(),
                    attempts: why.1,
                    rejected: why.2,
                    reason: why.3.into(),
                    has_payload: true,
                }
            },
        )
    }

    proptest! {
        // A7, S5
        #[test]
        fn any_record_comes_back_exactly_from_each_format(letter in letters()) {
            for format in [DeadLetterFormat::Json, DeadLetterFormat::Envelope] {
                prop_assert_eq!(&read(&letter, format).1, &letter);
                prop_assert_eq!(read(&without_payload(&letter), format).1, without_payload(&letter));
            }
        }

        // A7
        #[test]
        fn no_data_panics(data in bytes()) {
            let _ = DeadLetter::parse("k", data);
        }
    }
}
