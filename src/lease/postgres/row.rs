//! The row format: the columns in `columns.sql`, and the text encoding of a checkpoint.

use std::time::Duration;

use tokio_postgres::{Row, types::FromSql};

use crate::{
    client::postgres::name::TableName,
    error::service::{StoreError, StoreErrorKind},
    lease::{Lease, LeaseKey, QuietMark, Seen, next_count::overflow_error},
    position::Checkpoint,
    types::{extended_sequence_number::ExtendedSequenceNumber, id::ShardId},
};

/// The row format version, which is stored in the `format` column.
pub(super) const FORMAT: i32 = 1;

/// The columns that statements return: the stream and shard, and the columns that [`decode_lease`] reads. A table may
/// have additional columns.
pub(super) const COLUMNS: &str = "stream, shard, format, owner, epoch, counter, checkpoint, parents, stream_created, \
                                  wanted_by, ttl_millis, quiet, weight";

/// The maximum `bigint`. A row whose epoch or counter has reached this value is unreadable.
pub(super) const MAX_BIGINT: u64 = i64::MAX.unsigned_abs();

pub(super) fn bigint(number: impl TryInto<i64>) -> i64 {
    number.try_into().unwrap_or(i64::MAX)
}

pub(super) fn decode_lease(table: &TableName, key: &LeaseKey, row: &Row) -> Result<Lease, StoreError> {
    let lease = decode_columns(key, row).map_err(|reason| {
        StoreError::new(format!("{} cannot be read: {reason}", table.row_label(key)))
            .with_kind(StoreErrorKind::UnreadableRow)
    })?;
    match [("epoch", lease.epoch), ("counter", lease.counter)].into_iter().find(|(_, number)| *number == MAX_BIGINT) {
        Some((column, number)) => Err(overflow_error(table.row_label(key), column, number)),
        None => Ok(lease),
    }
}

/// Checks the row's format version, and decodes its columns. The error is the reason why the row is unreadable.
fn decode_columns(key: &LeaseKey, row: &Row) -> Result<Lease, String> {
    let format: i32 = get_column(row, "format")?;
    if format != FORMAT {
        return Err(format!(
            "its format is {format}, and this program knows {FORMAT}: use the version of kinesis-stream that wrote it"
        ));
    }
    let text = |column| get_column::<Option<&str>>(row, column);
    let count = |column| {
        let number = get_column::<Option<i64>>(row, column)?;
        number.map(u64::try_from).transpose().map_err(|_| malformed_column(column))
    };
    let required = |column| count(column)?.ok_or_else(|| malformed_column(column));
    let checkpoint =
        text("checkpoint")?.map(|text| parse_checkpoint(text).ok_or_else(|| malformed_column("checkpoint")));
    Ok(Lease::new(key.clone(), Seen::new(required("epoch")?, required("counter")?))
        .with_owner(text("owner")?.map(Into::into))
        .with_checkpoint(checkpoint.transpose()?)
        .with_parents(get_column::<Vec<&str>>(row, "parents")?.into_iter().map(ShardId::from).collect())
        .with_stream_created(get_column(row, "stream_created")?)
        .with_wanted_by(text("wanted_by")?.map(Into::into))
        .with_ttl(count("ttl_millis")?.map(Duration::from_millis))
        .with_quiet(text("quiet")?.map(QuietMark::from))
        .with_weight(count("weight")?))
}

fn get_column<'a, T: FromSql<'a>>(row: &'a Row, column: &str) -> Result<T, String> {
    row.try_get(column).map_err(|_| malformed_column(column))
}

fn malformed_column(column: &str) -> String {
    format!("the column {column} is malformed or has another type; fix the row, because deleting it can skip records")
}

/// Encodes `checkpoint` as text. Fails if the text could not be parsed back, because the sequence number is not all
/// digits.
pub(super) fn checkpoint_text(checkpoint: &Checkpoint) -> Result<String, StoreError> {
    let text = match checkpoint {
        Checkpoint::Since(millis) => format!("since {millis}"),
        Checkpoint::At(number) => format!("at {}", number.as_str()),
        Checkpoint::After(settled) => {
            format!("after {} {}", settled.sequence_number().as_str(), settled.sub_sequence_number())
        }
        Checkpoint::ShardEnd => "SHARD_END".to_owned(),
    };
    match parse_checkpoint(&text) {
        Some(_) => Ok(text),
        None => {
            Err(StoreError::new(format!("the checkpoint {checkpoint} cannot be stored: a sequence number is digits")))
        }
    }
}

fn parse_checkpoint(text: &str) -> Option<Checkpoint> {
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    match text.split(' ').collect::<Vec<_>>()[..] {
        ["since", millis] => millis.parse().ok().map(Checkpoint::Since),
        ["at", number] if is_number(number) => Some(Checkpoint::At(number.into())),
        ["after", number, sub] if is_number(number) => {
            Some(Checkpoint::After(ExtendedSequenceNumber::new(number, sub.parse().ok()?)))
        }
        ["SHARD_END"] => Some(Checkpoint::ShardEnd),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // Rows hold these texts: a change needs a new format.
    #[test]
    fn a_checkpoint_is_stored_as_text() {
        let table = [
            (Checkpoint::Since(-1), "since -1"),
            (Checkpoint::At("0049".into()), "at 0049"),
            (Checkpoint::After(ExtendedSequenceNumber::new("49", 0)), "after 49 0"),
            (Checkpoint::After(ExtendedSequenceNumber::new("49", u64::MAX)), "after 49 18446744073709551615"),
            (Checkpoint::ShardEnd, "SHARD_END"),
        ];
        for (checkpoint, text) in table {
            assert_eq!(checkpoint_text(&checkpoint).unwrap(), text);
            assert_eq!(parse_checkpoint(text), Some(checkpoint));
        }
    }

    #[test]
    fn the_error_for_a_malformed_column_advises_against_deleting_the_row() {
        let said = malformed_column("parents");
        assert!(said.ends_with("; fix the row, because deleting it can skip records"), "{said}");
    }

    #[test]
    fn a_malformed_checkpoint_is_neither_read_nor_written() {
        for text in ["", "49", "at", "at ", "at x", "after 49", "after 49 -1", "after 49 0 0", "since soon", "LATEST"] {
            assert_eq!(parse_checkpoint(text), None, "{text}");
        }
        for number in ["", "4 9", "x"] {
            assert!(checkpoint_text(&Checkpoint::At(number.into())).is_err(), "{number}");
            assert!(checkpoint_text(&Checkpoint::After(ExtendedSequenceNumber::new(number, 0))).is_err(), "{number}");
        }
    }
}
