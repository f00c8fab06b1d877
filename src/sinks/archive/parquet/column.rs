//! Buffers the values and levels of one column until the file is written.

use aws_smithy_types::DateTime;
use bytes::Bytes;
use foldhash::HashSet;
use parquet::{
    column::writer::{ColumnWriter, ColumnWriterImpl},
    data_type::{ByteArray, DataType},
    errors::{ParquetError, Result},
};

use super::leaf::{ColumnValue, LeafType};

/// The size at which buffered rows are moved to a block, so that the buffers are reused instead of growing further.
pub(super) const BLOCK_BYTES: usize = 16 << 10;

/// The definition level and the repetition level of a value or a null.
pub(super) type Levels = (i16, i16);

/// The buffered values of one column, with their definition and repetition levels.
#[derive(Clone, Default)]
pub(super) struct Column {
    definition_levels: Vec<i16>,
    repetition_levels: Vec<i16>,
    /// One word for each non-null value: the number itself, or the value's end offset in `bytes`.
    words: Vec<u64>,
    bytes: Vec<u8>,
    /// The lengths of the level vectors, `words` and `bytes` after the last complete row.
    row_start_lengths: [usize; 3],
}

impl Column {
    #[inline]
    pub(super) fn push_null(&mut self, (definition, repetition): Levels) {
        self.definition_levels.push(definition);
        self.repetition_levels.push(repetition);
    }

    /// Appends a non-null value with its levels.
    #[inline]
    pub(super) fn push(&mut self, levels: Levels, value: ColumnValue<'_>) {
        // A non-null value has definition level 0 only in a column that stores no levels. `push_null` is reused here
        // because it appends just the levels.
        if levels.0 > 0 {
            self.push_null(levels);
        }
        match value {
            ColumnValue::Word(word) => return self.words.push(word),
            ColumnValue::Bytes(bytes) => self.bytes.extend_from_slice(bytes),
            ColumnValue::BigEndian(number, bytes) => {
                self.bytes.extend_from_slice(&number.to_be_bytes()[size_of::<i128>() - bytes..]);
            }
        }
        self.words.push(self.bytes.len() as u64);
    }

    /// Moves the buffered rows into a new column without spare capacity. This column keeps its buffers for reuse.
    pub(super) fn take_block(&mut self) -> Self {
        let block = self.clone();
        self.row_start_lengths = [0; 3];
        self.discard_row();
        self.bytes.shrink_to(BLOCK_BYTES);
        block
    }

    pub(super) fn has_values(&self) -> bool {
        !self.words.is_empty()
    }

    /// Returns the first row's value of a top-level column, formatted like a partition value. A null becomes the empty
    /// string.
    ///
    /// Returns `None` if the column is empty, or if its type is not text, integer, boolean or date. The archive
    /// compares the value with the partition of the same name, and does not warn that the folder hides the column if
    /// they are equal.
    pub(super) fn first_value_text(&self, leaf: LeafType) -> Option<String> {
        if self.definition_levels.first() == Some(&0) {
            return Some(String::new());
        }
        let word = *self.words.first()?;
        Some(match leaf {
            LeafType::Text => String::from_utf8_lossy(self.bytes.get(..word.try_into().ok()?)?).into(),
            LeafType::Integer { is_signed: true, .. } => word.cast_signed().to_string(),
            LeafType::Integer { is_signed: false, .. } => word.to_string(),
            LeafType::Boolean => (word != 0).to_string(),
            LeafType::Date => DateTime::from_secs(word.cast_signed() * 86_400).to_string().get(..10)?.into(),
            _ => return None,
        })
    }

    /// Returns whether any two of the last `count` values are equal. Used to detect duplicate keys in a map.
    pub(super) fn has_duplicates_in_last(&self, count: usize) -> bool {
        let (mut words, mut texts) = (HashSet::default(), HashSet::default());
        let end_of = |index: Option<usize>| index.and_then(|index| self.words[index].try_into().ok()).unwrap_or(0);
        // If `bytes` is empty, the words are either numbers or the identical end offsets of empty strings, so they can
        // be compared directly.
        let mut is_new = |index: usize| match &self.bytes[..] {
            [] => words.insert(self.words[index]),
            bytes => texts.insert(&bytes[end_of(index.checked_sub(1))..end_of(Some(index))]),
        };
        count > 1 && !(self.words.len() - count..self.words.len()).all(&mut is_new)
    }

    /// Marks the current row as complete, and returns the number of bytes that it added to this column.
    #[inline]
    pub(super) fn end_row(&mut self) -> usize {
        let size = |[levels, words, bytes]: [usize; 3]| levels * size_of::<Levels>() + words * size_of::<u64>() + bytes;
        let before = size(self.row_start_lengths);
        self.row_start_lengths = [self.definition_levels.len(), self.words.len(), self.bytes.len()];
        size(self.row_start_lengths) - before
    }

    /// Removes everything that was appended to this Parquet column after the last complete row. This undoes the partial
    /// row of an item that does not fit the schema.
    pub(super) fn discard_row(&mut self) {
        let [levels, words, bytes] = self.row_start_lengths;
        self.definition_levels.truncate(levels);
        self.repetition_levels.truncate(levels);
        self.words.truncate(words);
        self.bytes.truncate(bytes);
    }

    /// Writes the buffered rows to a Parquet column writer, converting each word to the writer's physical type.
    #[expect(clippy::cast_possible_truncation, reason = "each word was made of such a value")]
    pub(super) fn write(mut self, writer: &mut ColumnWriter<'_>) -> Result<()> {
        let (bytes, mut start) = (Bytes::from(std::mem::take(&mut self.bytes)), 0);
        let mut array =
            |end: u64| ByteArray::from(bytes.slice(std::mem::replace(&mut start, end as usize)..end as usize));
        match writer {
            ColumnWriter::BoolColumnWriter(writer) => self.write_as(writer, |word| word != 0),
            ColumnWriter::Int32ColumnWriter(writer) => self.write_as(writer, |word| word.cast_signed() as i32),
            ColumnWriter::Int64ColumnWriter(writer) => self.write_as(writer, u64::cast_signed),
            ColumnWriter::FloatColumnWriter(writer) => self.write_as(writer, |bits| f64::from_bits(bits) as f32),
            ColumnWriter::DoubleColumnWriter(writer) => self.write_as(writer, f64::from_bits),
            ColumnWriter::ByteArrayColumnWriter(writer) => self.write_as(writer, array),
            ColumnWriter::FixedLenByteArrayColumnWriter(writer) => self.write_as(writer, |end| array(end).into()),
            ColumnWriter::Int96ColumnWriter(_) => Err(ParquetError::NYI("INT96".into())),
        }
    }

    /// Converts each word with `value`, and writes the results as one batch together with the levels, if the column has
    /// any.
    fn write_as<T: DataType>(self, writer: &mut ColumnWriterImpl<'_, T>, value: impl FnMut(u64) -> T::T) -> Result<()> {
        let values: Vec<_> = self.words.into_iter().map(value).collect();
        // The current block is empty if the last row filled the previous block.
        if values.is_empty() && self.definition_levels.is_empty() {
            return Ok(());
        }
        let [definitions, repetitions] =
            [&self.definition_levels[..], &self.repetition_levels].map(|levels| (!levels.is_empty()).then_some(levels));
        writer.write_batch(&values, definitions, repetitions).map(drop)
    }
}
