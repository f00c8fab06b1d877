//! Parquet files. The crate `parquet` reads the schema and writes the file.
//!
//! **An item goes into its columns at once,** so all that [`Encoder::add`] accepts can be written. A check in `finish`
//! would fail the whole file, and stall its shard.
//!
//! Read in this order: `schema`, `leaf` (which values a column takes), `column`, and `shredder`.

use std::{fmt, mem, sync::Arc};

use parquet::{
    basic::{Compression, ZstdLevel},
    file::{properties::WriterProperties, writer::SerializedFileWriter},
};
use serde::Serialize;

mod column;
mod leaf;
mod schema;
mod shredder;

use self::{
    column::{BLOCK, Column},
    schema::Schema,
    shredder::RowSlot,
};
use super::encoder::{EncodeError, Encoder};
use crate::{delivery::Delivery, error::KinesisError, util::cut::cut};

/// Encodes each payload as one row of a `.parquet` file, with zstd at level 3. Needs the feature `parquet`.
///
/// The schema is a Parquet message type. Its fields are matched by name with those that the payload serializes.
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
/// | `int64 (TIMESTAMP(unit, utc))` | a whole number in that unit, an RFC 3339 string, or a `SystemTime` |
/// | `int32 (DATE)` | days since 1970, or `YYYY-MM-DD` |
/// | `int32`, `int64` or `fixed_len_byte_array` with `DECIMAL(precision, scale)` | a number or a string |
/// | `group` | a struct or a map |
/// | `group (LIST) { repeated group list { .. element; } }` | a sequence |
/// | `group (MAP) { repeated group key_value { required .. key; .. value; } }` | a map or a struct |
///
/// Whole numbers and decimals are never rounded, so they take a float only up to 15 digits. For longer ones, decode the
/// payload to `Box<RawValue>` and not to `Value`. Times must be in the years 1 to 9999.
///
/// An `optional` field may be null or missing. An item that does not fit rejects its record, and the reason names the
/// field.
#[derive(Clone)]
#[must_use = "pass a function that clones it to `Files::new`"]
pub struct Parquet {
    schema: Arc<Schema>,
    ignores_unknown: bool,
    /// The newest rows, their bytes, and the columns of earlier blocks of rows.
    columns: Vec<Column>,
    bytes: usize,
    blocks: Vec<Vec<Column>>,
}

impl Parquet {
    /// An empty file with this schema. Clone it for each file.
    ///
    /// # Errors
    ///
    /// [`KinesisError::Invalid`] if the schema is malformed, repeats a name, or has a type that is not listed above.
    pub fn new(schema: &str) -> Result<Self, KinesisError> {
        let schema = Schema::parse(schema).map_err(|problem| KinesisError::invalid("Parquet schema", cut(&problem)))?;
        Ok(Self {
            columns: vec![Column::default(); schema.root.columns.len()],
            schema: schema.into(),
            ignores_unknown: false,
            bytes: 0,
            blocks: Vec::new(),
        })
    }

    /// Leaves out the fields that the schema lacks. By default such an item is rejected, so that no data is lost
    /// unnoticed.
    pub fn ignore_unknown_fields(self) -> Self {
        Self { ignores_unknown: true, ..self }
    }

    /// Returns the bytes of the row.
    fn end_row(&mut self) -> usize {
        let added = self.columns.iter_mut().map(Column::end_row).sum();
        self.bytes += added;
        // The buffers of a column take room even if they are empty, so a wide schema has larger blocks.
        if self.bytes >= BLOCK.max(self.columns.len() << 12) {
            self.bytes = 0;
            self.blocks.push(self.columns.iter_mut().map(Column::take_block).collect());
        }
        added
    }
}

impl<T: Serialize> Encoder<T> for Parquet {
    fn extension(&self) -> &'static str {
        "parquet"
    }

    fn add(&mut self, item: &Delivery<T>) -> Result<usize, EncodeError> {
        match RowSlot::row(&self.schema.root, &mut self.columns, self.ignores_unknown).write(item.payload()) {
            Ok(()) => Ok(self.end_row()),
            Err(misfit) => {
                self.columns.iter_mut().for_each(Column::discard_row);
                Err(format!("the item does not fit the Parquet schema: {misfit}").into())
            }
        }
    }

    fn fields(&self) -> Vec<String> {
        self.schema.message.get_fields().iter().map(|field| field.name().to_owned()).collect()
    }

    fn finish(mut self) -> Result<Vec<u8>, EncodeError> {
        let properties = WriterProperties::builder().set_compression(Compression::ZSTD(ZstdLevel::try_new(3)?));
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
        Ok(file.into_inner()?)
    }
}

impl fmt::Debug for Parquet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Parquet").field("columns", &self.columns.len()).finish_non_exhaustive()
    }
}
