//! The Parquet encoder. The `parquet` crate parses the schema and writes the file.
//!
//! **Each item is converted to column values when it is added,** so every item that [`Encoder::add`] accepts can be
//! written. Validating in `finish` instead would fail the whole file and stall its shard.
//!
//! Read in this order: `schema` and `schema_text`, `leaf` (the values that a column accepts), `column`, `shredder`, and
//! `names`.

use std::{
    fmt, mem,
    sync::{Arc, Mutex},
};

use parquet::{
    basic::{Compression, Type as Physical, ZstdLevel},
    file::{
        properties::{EnabledStatistics, WriterProperties},
        writer::SerializedFileWriter,
    },
    schema::types::SchemaDescriptor,
};
use serde::Serialize;

mod column;
mod leaf;
mod names;
mod schema;
mod schema_text;
mod shredder;

use self::{
    column::{BLOCK_BYTES, Column},
    names::{ColumnUsage, FieldMatcher},
    schema::{Schema, SchemaNodeKind},
    shredder::{ConversionError, ValueShredder},
};
use super::encoder::{EncodeError, Encoder};
use crate::{
    delivery::Delivery,
    error::KinesisError,
    util::{mutex::lock, truncate::truncate},
};

/// Encodes each payload as one row of a `.parquet` file, with zstd at level 3. Needs the feature `parquet`.
///
/// The schema is a Parquet message type, and may contain comments. Schema fields are matched by name with the fields
/// that the payload serializes. As in query engines, names are case-insensitive.
///
/// ```
/// use kinesis_stream::{
///     archive::{Files, Parquet},
///     payload::LogEvent,
/// };
///
/// let empty = Parquet::new(
///     "message event {
///         required binary logGroup (STRING);
///         required int64 timestamp (TIMESTAMP(MILLIS, true));
///         required binary message (STRING);
///         optional group extractedFields (MAP) {
///             repeated group key_value { required binary key (STRING); optional binary value (STRING); }
///         }
///     }",
/// )?
/// .ignore_unknown_fields();
/// let files: Files<LogEvent, _> = Files::new(move || empty.clone());
/// # Ok::<(), kinesis_stream::KinesisError>(())
/// ```
///
/// | type | takes |
/// |---|---|
/// | `boolean` | a boolean |
/// | `int32`, `int64`, also with `INTEGER(bits, signed)` | a whole number in its range |
/// | `float`, `double` | a number |
/// | `binary (STRING)`, `binary (ENUM)` | a string, or a variant without data |
/// | `binary (JSON)` | any value, as JSON text |
/// | `binary` | bytes, or a string |
/// | `int64 (TIMESTAMP(unit, true))` | a whole number in that unit, a `SystemTime`, or a string with a zone: RFC 3339, or as in `2026-01-31 12:18:27+00` |
/// | `int64 (TIMESTAMP(unit, false))` | the same, also without a zone; the time is stored as it is written |
/// | `int32 (DATE)` | days since 1970, or `YYYY-MM-DD` |
/// | `int32`, `int64` or `fixed_len_byte_array` with `DECIMAL(precision, scale)` | a number or a string |
/// | `group` | a struct or a map |
/// | `group (LIST) { repeated group list { .. element; } }` | a sequence |
/// | `group (MAP) { repeated group key_value { required .. key; .. value; } }` | a map or a struct |
///
/// Whole numbers and decimals are never rounded, so their columns accept a float only if it has at most 15 digits. For
/// longer numbers, decode the payload to `Box<RawValue>` instead of `Value`. Times must be in the years 1 to 9999.
///
/// An `optional` field may be null or missing. If an item does not match the schema, its record is rejected with a
/// reason that names the field.
#[derive(Clone)]
#[must_use = "pass a function that clones it to `Files::new`"]
pub struct Parquet {
    schema: Arc<Schema>,
    matcher: FieldMatcher,
    /// Tracks which columns have had values, across all clones of this encoder.
    usage: Arc<Mutex<ColumnUsage>>,
    /// The columns of the current block, which holds the newest rows.
    columns: Vec<Column>,
    /// The size of the rows in `columns`.
    current_block_bytes: usize,
    /// The columns of each earlier block of rows, oldest first.
    blocks: Vec<Vec<Column>>,
}

impl Parquet {
    /// Creates an encoder for an empty file with this schema. Clone it for each file.
    ///
    /// # Errors
    ///
    /// Returns [`KinesisError::Invalid`] if the schema is malformed, repeats a name, or has a type that is not listed
    /// above. The error includes the line number.
    pub fn new(schema: &str) -> Result<Self, KinesisError> {
        let schema =
            Schema::parse(schema).map_err(|problem| KinesisError::invalid("Parquet schema", truncate(&problem)))?;
        Ok(Self {
            columns: vec![Column::default(); schema.root.columns.len()],
            schema: schema.into(),
            matcher: FieldMatcher::default(),
            usage: Arc::default(),
            current_block_bytes: 0,
            blocks: Vec::new(),
        })
    }

    /// Ignores item fields that are not in the schema.
    ///
    /// By default, an item with such a field is rejected, so that no data is lost unnoticed. If fields are ignored
    /// while a column stays empty, as happens when its name is misspelled, a single warning lists the column and the
    /// ignored fields.
    pub fn ignore_unknown_fields(mut self) -> Self {
        self.matcher.ignores_unknown = true;
        self
    }

    /// Returns all blocks of rows, oldest first, including the current block.
    fn all_blocks(&self) -> impl Iterator<Item = &Vec<Column>> {
        self.blocks.iter().chain([&self.columns])
    }

    /// Completes the current row, and returns its size in bytes. Starts a new block if the current block is full.
    fn end_row(&mut self) -> usize {
        let added = self.columns.iter_mut().map(Column::end_row).sum();
        self.current_block_bytes += added;
        // Each column of a block has a memory overhead even if it is empty, so a wide schema uses larger blocks.
        if self.current_block_bytes >= BLOCK_BYTES.max(self.columns.len() << 12) {
            self.current_block_bytes = 0;
            self.blocks.push(self.columns.iter_mut().map(Column::take_block).collect());
        }
        added
    }
}

impl<T: Serialize> Encoder<T> for Parquet {
    fn extension(&self) -> &'static str {
        "parquet"
    }

    /// Converts the payload to one Parquet row, and returns the row's size in bytes. If the payload does not fit the
    /// schema, the partial row is discarded.
    ///
    /// If the item spells a field in two ways, such as `id` and `ID`, the row is tried again with only the schema's
    /// spelling matching that field.
    fn add(&mut self, item: &Delivery<T>) -> Result<usize, EncodeError> {
        self.matcher.case_sensitive_paths.clear();
        while let Err(error) =
            ValueShredder::for_row(&self.schema.root, &mut self.columns, &mut self.matcher).write(item.payload())
        {
            self.columns.iter_mut().for_each(Column::discard_row);
            match error {
                ConversionError::Ambiguous(path) => self.matcher.case_sensitive_paths.push(path),
                error => return Err(format!("the item does not fit the Parquet schema: {error}").into()),
            }
        }
        Ok(self.end_row())
    }

    /// Returns the first row's value of a top-level column as text, or `None` if `field` is not such a column or its
    /// type has no text form.
    fn first_value(&self, field: &str) -> Option<String> {
        let SchemaNodeKind::Group(fields, by_name) = &self.schema.root.kind else { return None };
        let field = &fields[*by_name.get(field)?];
        let SchemaNodeKind::Leaf(leaf) = field.kind else { return None };
        self.all_blocks().next()?[field.columns.start].first_value_text(leaf)
    }

    fn fields(&self) -> Vec<String> {
        self.schema.message.get_fields().iter().map(|field| field.name().to_owned()).collect()
    }

    /// Writes the buffered rows as a Parquet file with one row group, and returns its bytes. Also records which columns
    /// had values, for the warning about misspelled column names.
    fn finish(mut self) -> Result<Vec<u8>, EncodeError> {
        let is_filled = |index: &usize| self.all_blocks().any(|block| block[*index].has_values());
        lock(&self.usage).record_file(&self.schema.root, &self.matcher, (0..self.columns.len()).filter(is_filled));
        let mut properties = WriterProperties::builder().set_compression(Compression::ZSTD(ZstdLevel::try_new(3)?));
        let columns = SchemaDescriptor::new(Arc::clone(&self.schema.message));
        for column in
            columns.columns().iter().filter(|it| matches!(it.physical_type(), Physical::FLOAT | Physical::DOUBLE))
        {
            // Statistics leave out NaN, but with the legacy column order a reader would trust them as bounds.
            properties = properties.set_column_statistics_enabled(column.path().clone(), EnabledStatistics::None);
        }
        let mut file =
            SerializedFileWriter::new(Vec::new(), Arc::clone(&self.schema.message), properties.build().into())?;
        let mut rows = file.next_row_group()?;
        for (index, newest) in self.columns.into_iter().enumerate() {
            let mut writer = rows.next_column()?.ok_or("the schema has fewer columns than the rows")?;
            let blocks = self.blocks.iter_mut().map(|block| mem::take(&mut block[index]));
            blocks.chain([newest]).try_for_each(|block| block.write(writer.untyped()))?;
            writer.close()?;
        }
        rows.close()?;
        let mut content = file.into_inner()?;
        use_legacy_column_order(&mut content, columns.num_columns());
        Ok(content)
    }
}

/// Patches the footer of a finished file, replacing the column order `IEEE_754_TOTAL_ORDER` with `TYPE_DEFINED_ORDER`.
///
/// The `parquet` crate writes `IEEE_754_TOTAL_ORDER` for float columns and has no setting to change that, but older
/// readers refuse a file that contains it. The column orders are at the end of the footer, three bytes each. They are
/// followed by 9 bytes: the footer's stop byte, its length and `PAR1`.
fn use_legacy_column_order(file: &mut [u8], columns: usize) {
    const TYPE_DEFINED_ORDER: [u8; 3] = [0x1c, 0, 0];
    const IEEE_754_TOTAL_ORDER: [u8; 3] = [0x2c, 0, 0];
    let end = file.len().saturating_sub(9);
    let (orders, _) = file[end.saturating_sub(3 * columns)..end].as_chunks_mut();
    if orders.iter().all(|order| [TYPE_DEFINED_ORDER, IEEE_754_TOTAL_ORDER].contains(order)) {
        orders.fill(TYPE_DEFINED_ORDER);
    }
}

impl fmt::Debug for Parquet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Parquet").field("columns", &self.columns.len()).finish_non_exhaustive()
    }
}
