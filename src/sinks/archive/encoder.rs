//! The [`Encoder`] trait, which file formats implement.

use std::error::Error;

use crate::delivery::Delivery;

/// The error of an [`Encoder`].
pub type EncodeError = Box<dyn Error + Send + Sync>;

/// A file format. Each encoder builds one file in memory.
///
/// [`JsonLines`](super::JsonLines) and `Parquet` are built in. `docs/object-storage.md` shows how to implement another
/// format.
pub trait Encoder<T>: Send + 'static {
    /// Returns the file extension without a leading dot, such as `csv.gz`.
    fn extension(&self) -> &'static str;

    /// Appends an item, and returns the number of bytes that it occupies in memory.
    ///
    /// These bytes count towards [`max_bytes`](super::Files::max_bytes). This method runs on the task that calls
    /// `write`, so leave compression to `finish`.
    ///
    /// # Errors
    ///
    /// Returning an error rejects the item's record. A failed call must leave the file unchanged.
    fn add(&mut self, item: &Delivery<T>) -> Result<usize, EncodeError>;

    /// Returns the names of the items' top-level fields, if they are known. The default is an empty list.
    ///
    /// The archive logs a warning if a folder has the same name as a field. This method runs on tokio's blocking pool.
    fn fields(&self) -> Vec<String> {
        Vec::new()
    }

    /// Returns the first item's value for one of the [`fields`](Self::fields), as text. The default is `None`.
    ///
    /// A folder with the same name and value as the field hides no data, so the archive does not warn about it.
    fn first_value(&self, _field: &str) -> Option<String> {
        None
    }

    /// Finishes the file and returns its content. This method runs on tokio's blocking pool.
    ///
    /// # Errors
    ///
    /// Returning an error fails the commit, and the commit's records are read again.
    fn finish(self) -> Result<Vec<u8>, EncodeError>;
}
