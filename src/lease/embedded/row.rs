//! Encodes and decodes the rows in the file. The codec does no I/O.
//!
//! ```text
//! version 1 | { tag | u32 length | that many bytes }*
//! ```
//!
//! Numbers are big-endian, and strings are UTF-8. The consumer, stream and shard form the row's key, so the row does
//! not repeat them. An absent field decodes as `None`, so a later version of this crate can add fields and still read
//! this version's rows. This version refuses rows with unknown fields, because rewriting such a row would lose those
//! fields.

use std::{str, time::Duration};

use bytes::{Buf, BufMut};

use crate::{
    lease::{Lease, LeaseKey, QuietMark, Seen},
    position::Checkpoint,
    types::extended_sequence_number::ExtendedSequenceNumber,
};

const VERSION: u8 = 1;

const OWNER: u8 = 1;
const EPOCH: u8 = 2;
const COUNTER: u8 = 3;
const SINCE: u8 = 4;
const AT: u8 = 5;
const AFTER: u8 = 6;
const SHARD_END: u8 = 7;
/// Appears once for each parent shard.
const PARENT: u8 = 8;
const STREAM_CREATED: u8 = 9;
const WANTED_BY: u8 = 10;
const TTL_MILLIS: u8 = 11;
/// Follows [`AFTER`]. Omitted if the sub-sequence number is 0.
const SUB_SEQUENCE: u8 = 12;
const QUIET_MARK: u8 = 13;

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum RowDecodeError {
    #[error(
        "it is in version {0}, and this program knows version {VERSION}: use the newer version of kinesis-stream that wrote it"
    )]
    NewerVersion(u8),
    #[error(
        "it has a field {0} that this program does not know: use the newer version of kinesis-stream that wrote it"
    )]
    UnknownField(u8),
    #[error("it is damaged: restore a copy of the file, because removing the file can skip records")]
    Damaged,
}

/// Encodes `lease` as a row of the lease file: a version byte, followed by tagged fields. The key and the weight are
/// not included.
pub(super) fn encode(lease: &Lease) -> Vec<u8> {
    let mut row = vec![VERSION];
    put_text(&mut row, OWNER, lease.owner.as_deref());
    put_field(&mut row, EPOCH, &lease.epoch.to_be_bytes());
    put_field(&mut row, COUNTER, &lease.counter.to_be_bytes());
    match &lease.checkpoint {
        None => {}
        Some(Checkpoint::Since(unix_millis)) => put_field(&mut row, SINCE, &unix_millis.to_be_bytes()),
        Some(Checkpoint::At(number)) => put_field(&mut row, AT, number.as_str().as_bytes()),
        Some(Checkpoint::After(settled)) => {
            put_field(&mut row, AFTER, settled.sequence_number().as_str().as_bytes());
            if settled.sub_sequence_number() > 0 {
                put_field(&mut row, SUB_SEQUENCE, &settled.sub_sequence_number().to_be_bytes());
            }
        }
        Some(Checkpoint::ShardEnd) => put_field(&mut row, SHARD_END, &[]),
    }
    for parent in &lease.parents {
        put_field(&mut row, PARENT, parent.as_str().as_bytes());
    }
    if let Some(created) = lease.stream_created {
        put_field(&mut row, STREAM_CREATED, &created.to_be_bytes());
    }
    put_text(&mut row, WANTED_BY, lease.wanted_by.as_deref());
    if let Some(ttl) = lease.ttl {
        put_field(&mut row, TTL_MILLIS, &u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX).to_be_bytes());
    }
    put_text(&mut row, QUIET_MARK, lease.quiet.as_ref().map(QuietMark::as_str));
    row
}

fn put_text(row: &mut Vec<u8>, tag: u8, text: Option<&str>) {
    if let Some(text) = text {
        put_field(row, tag, text.as_bytes());
    }
}

/// A `u32` length (4 GiB) is sufficient, because redb limits values to 3 GiB.
fn put_field(row: &mut Vec<u8>, tag: u8, bytes: &[u8]) {
    row.put_u8(tag);
    row.put_u32(u32::try_from(bytes.len()).unwrap_or(u32::MAX));
    row.put_slice(bytes);
}

pub(super) fn decode(key: &LeaseKey, mut row: &[u8]) -> Result<Lease, RowDecodeError> {
    match row.try_get_u8() {
        Ok(VERSION) => {}
        Ok(version) if version > VERSION => return Err(RowDecodeError::NewerVersion(version)),
        _ => return Err(RowDecodeError::Damaged),
    }
    let mut lease = Lease::new(key.clone(), Seen::new(0, 0));
    while !row.is_empty() {
        let (tag, bytes) = next_field(&mut row).ok_or(RowDecodeError::Damaged)?;
        set_field(&mut lease, tag, bytes)?;
    }
    Ok(lease)
}

/// Splits the next field off the front of `row`, and returns its tag and bytes. Returns `None` if the field is
/// truncated.
fn next_field<'a>(row: &mut &'a [u8]) -> Option<(u8, &'a [u8])> {
    let tag = row.try_get_u8().ok()?;
    let length = usize::try_from(row.try_get_u32().ok()?).ok()?;
    let (bytes, rest) = row.split_at_checked(length)?;
    *row = rest;
    Some((tag, bytes))
}

fn set_field(lease: &mut Lease, tag: u8, bytes: &[u8]) -> Result<(), RowDecodeError> {
    let text = || str::from_utf8(bytes).map_err(|_| RowDecodeError::Damaged);
    let number = || bytes.try_into().map_err(|_| RowDecodeError::Damaged);
    match tag {
        OWNER => lease.owner = Some(text()?.into()),
        EPOCH => lease.epoch = u64::from_be_bytes(number()?),
        COUNTER => lease.counter = u64::from_be_bytes(number()?),
        SINCE => lease.checkpoint = Some(Checkpoint::Since(i64::from_be_bytes(number()?))),
        AT => lease.checkpoint = Some(Checkpoint::At(text()?.into())),
        AFTER => lease.checkpoint = Some(Checkpoint::After(ExtendedSequenceNumber::new(text()?, 0))),
        SUB_SEQUENCE => {
            let Some(Checkpoint::After(settled)) = &mut lease.checkpoint else { return Err(RowDecodeError::Damaged) };
            *settled = ExtendedSequenceNumber::new(settled.sequence_number().clone(), u64::from_be_bytes(number()?));
        }
        SHARD_END => lease.checkpoint = Some(Checkpoint::ShardEnd),
        PARENT => lease.parents.push(text()?.into()),
        STREAM_CREATED => lease.stream_created = Some(i64::from_be_bytes(number()?)),
        WANTED_BY => lease.wanted_by = Some(text()?.into()),
        TTL_MILLIS => lease.ttl = Some(Duration::from_millis(u64::from_be_bytes(number()?))),
        QUIET_MARK => lease.quiet = Some(text()?.into()),
        unknown => return Err(RowDecodeError::UnknownField(unknown)),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn key() -> LeaseKey {
        LeaseKey { consumer: "default".into(), stream: "orders".into(), shard: "shardId-0".into() }
    }

    fn bare() -> Lease {
        Lease::new(key(), Seen::new(1, 2))
    }

    fn checkpoints() -> impl Strategy<Value = Option<Checkpoint>> {
        prop_oneof![
            Just(None),
            any::<i64>().prop_map(|unix_millis| Some(Checkpoint::Since(unix_millis))),
            any::<String>().prop_map(|number| Some(Checkpoint::At(number.into()))),
            any::<(String, u64)>()
                .prop_map(|(number, sub)| Some(Checkpoint::After(ExtendedSequenceNumber::new(number, sub)))),
            Just(Some(Checkpoint::ShardEnd)),
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(kinesis_stream_seeds::cases(256)))]
            #[test]
            fn a_row_is_read_as_it_was_written(
                names in any::<(Option<String>, Option<String>, Option<String>)>(),
                numbers in any::<(u64, u64, Option<i64>, Option<u64>)>(),
                checkpoint in checkpoints(),
                parents in any::<Vec<String>>(),
            ) {
                let lease = Lease {
                    key: key(),
                    owner: names.0.map(Into::into),
                    epoch: numbers.0,
                    counter: numbers.1,
                    checkpoint,
                    parents: parents.into_iter().map(Into::into).collect(),
                    stream_created: numbers.2,
                    wanted_by: names.1.map(Into::into),
                    is_foreign: false,
                    ttl: numbers.3.map(Duration::from_millis),
    quiet: names.2.as_deref().map(Into::into),
    weight: None,
    in_memory: crate::lease::InMemory(false),
                };
                prop_assert_eq!(decode(&key(), &encode(&lease)), Ok(lease));
            }

            #[test]
            fn bytes_that_are_no_row_are_an_error_and_no_panic(bytes in any::<Vec<u8>>()) {
                let _ = decode(&key(), &bytes);
                let _ = decode(&key(), &[&[VERSION], bytes.as_slice()].concat());
            }
        }

    // Users have files with these bytes: a change of this test means that version 1 can no longer be read.
    #[test]
    fn the_bytes_of_version_1_do_not_change() {
        let lease = Lease {
            owner: Some("a".into()),
            checkpoint: Some(Checkpoint::After(ExtendedSequenceNumber::new("49", 0))),
            parents: vec!["p".into(), "q".into()],
            stream_created: Some(-1),
            wanted_by: Some("b".into()),
            ttl: Some(Duration::from_secs(10)),
            ..bare()
        };
        let bytes = b"\x01\
            \x01\0\0\0\x01a\
            \x02\0\0\0\x08\0\0\0\0\0\0\0\x01\
            \x03\0\0\0\x08\0\0\0\0\0\0\0\x02\
            \x06\0\0\0\x0249\
            \x08\0\0\0\x01p\
            \x08\0\0\0\x01q\
            \x09\0\0\0\x08\xff\xff\xff\xff\xff\xff\xff\xff\
            \x0a\0\0\0\x01b\
            \x0b\0\0\0\x08\0\0\0\0\0\0\x27\x10";
        assert_eq!(encode(&lease), bytes);
        assert_eq!(decode(&key(), bytes), Ok(lease.clone()));

        let inside = Lease { checkpoint: Some(Checkpoint::After(ExtendedSequenceNumber::new("49", 258))), ..lease };
        let sub_sequence = b"\x0c\0\0\0\x08\0\0\0\0\0\0\x01\x02";
        let place = bytes.windows(2).position(|two| two == b"49").unwrap() + 2;
        let bytes = [&bytes[..place], sub_sequence, &bytes[place..]].concat();
        assert_eq!(encode(&inside), bytes);
        assert_eq!(decode(&key(), &bytes), Ok(inside.clone()));

        let marked = inside.with_quiet(Some("quiet/1 1 7 at 49".into()));
        let bytes = [&bytes[..], b"\x0d\0\0\0\x11quiet/1 1 7 at 49"].concat();
        assert_eq!(encode(&marked), bytes);
        assert_eq!(decode(&key(), &bytes), Ok(marked));
    }

    #[test]
    fn a_row_of_a_newer_version_is_refused_and_not_misread() {
        let row = encode(&bare());
        assert_eq!(decode(&key(), &[&[2], &row[1..]].concat()), Err(RowDecodeError::NewerVersion(2)));
        assert_eq!(
            decode(&key(), &[row.as_slice(), &[14, 0, 0, 0, 0]].concat()),
            Err(RowDecodeError::UnknownField(14))
        );
        for damaged in [&row[..row.len() - 1], &[], &[0], &[1, 1, 0, 0, 0, 1, 0xff], &[1, 2, 0, 0, 0, 1, 0]] {
            assert_eq!(decode(&key(), damaged), Err(RowDecodeError::Damaged), "{damaged:?}");
        }
    }
}
