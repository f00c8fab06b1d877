//! The trait of file formats.

use std::error::Error;

use crate::delivery::Delivery;

/// The error of an [`Encoder`].
pub type EncodeError = Box<dyn Error + Send + Sync>;

/// Builds one file in memory. [`JsonLines`](super::JsonLines) and `Parquet` are built in; `docs/object-storage.md`
/// implements another.
pub trait Encoder<T>: Send + 'static {
    /// The extension of the file, without a leading dot, such as `csv.gz`.
    fn extension(&self) -> &'static str;

    /// Appends an item. Returns the bytes that it takes in memory, which count towards
    /// [`max_bytes`](super::Files::max_bytes). It runs on the task of `write`, so leave compression to `finish`.
    ///
    /// # Errors
    ///
    /// An error rejects the record of the item. It must leave the file unchanged.
    fn add(&mut self, item: &Delivery<T>) -> Result<usize, EncodeError>;

    /// The top-level fields of the items, as far as they are known: none by default. The archive warns if a folder has
    /// the name of one. It runs on tokio's blocking pool.
    fn fields(&self) -> Vec<String> {
        Vec::new()
    }

    /// The value that one of the [`fields`](Self::fields) has in the first item, as text: none by default. A folder
    /// with the name of the field and this value hides nothing, so the archive does not warn of it.
    fn first_value(&self, _field: &str) -> Option<String> {
        None
    }

    /// Returns the content of the file. It runs on tokio's blocking pool.
    ///
    /// # Errors
    ///
    /// An error fails the commit, and its records are read again.
    fn finish(self) -> Result<Vec<u8>, EncodeError>;
}
