//! Opens the lease file, and runs groups of calls in one transaction each.
//!
//! **Renewals are not synced, unless they store a checkpoint.** A crash can roll back only what an unsynced renewal
//! wrote: the counter, and possibly a mark. A take is synced, because its epoch fences the previous owner. Losing the
//! counter is harmless, because all its observers were in the one process that had the file open, and ended with that
//! process. Within the process, the counter can move back only after a failed transaction. An observer then either
//! waits longer, or takes the lease, in which case the new epoch fences the previous holder.
//!
//! **The file is created atomically.** It is created under a temporary name and then hard-linked to its final name. So
//! a process that is killed in between leaves no partial file that the next process would have to refuse as damaged.

use std::{
    any::Any,
    fs::{self, OpenOptions},
    io::{self, ErrorKind},
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
};

use redb::{
    Builder, Database, DatabaseError, Durability, ReadableTable, TableDefinition, TableHandle, backends::FileBackend,
};
use uuid::Uuid;

use super::{
    call::Call,
    failure,
    table_transaction::{LEASES_TABLE, SyncNeed, TableTransaction},
};
use crate::error::service::StoreError;

/// The table that holds the file's format version.
const METADATA_TABLE: TableDefinition<&str, u64> = TableDefinition::new("kinesis-stream");
const FORMAT_KEY: &str = "format";
const FORMAT_VERSION: u64 = 1;

/// The size of redb's cache: four times the size of a thousand rows.
const CACHE_BYTES: usize = 4 * 1024 * 1024;

/// The maximum number of consecutive unsynced transactions. The file keeps the pages that they replace until the next
/// synced transaction, so without a limit it would grow by a megabyte per day for each idle shard.
const MAX_UNSYNCED_TRANSACTIONS: u32 = 1_000;

/// Whether a missing file may be created.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OpenMode {
    /// Create the file if it is missing. Used when the user opens the store.
    Create,
    /// Fail if the file is missing. Used to reopen the file after a failure: if the file is gone, so are the
    /// checkpoints, and a new file would hide that loss.
    Existing,
}

/// A function that opens the database. It normally opens a path, but tests can substitute another backend.
pub(super) type OpenDatabase = Box<dyn Fn(OpenMode) -> Result<Database, DatabaseError> + Send>;

/// The lease file. It reopens its database after a failure.
pub(super) struct LeaseFile {
    path: PathBuf,
    open_database: OpenDatabase,
    /// The open database, or `None` after a failure. A database that has failed once fails every later call, so the
    /// next call reopens it.
    database: Option<Database>,
    /// The number of transactions since the last synced transaction.
    unsynced_transactions: u32,
}

impl LeaseFile {
    /// Opens the file at `path`, or creates it if it is missing.
    pub(super) fn open(path: &Path) -> Result<Self, StoreError> {
        // Use an absolute path, because the working directory may change before the file has to be reopened.
        let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
        let target = path.clone();
        Self::open_with(path, Box::new(move |mode| open_database_at(&target, mode)))
    }

    /// Opens the database with `open_database`, which is kept to reopen it after a failure. `path` is used in error
    /// messages.
    pub(super) fn open_with(path: PathBuf, open_database: OpenDatabase) -> Result<Self, StoreError> {
        let mut file = Self { path, open_database, database: None, unsynced_transactions: 0 };
        file.database = Some(file.open_and_check(OpenMode::Create)?);
        Ok(file)
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Drops the database, as a failed transaction does.
    #[cfg(test)]
    pub(super) fn fail(&mut self) {
        self.database = None;
    }

    /// Runs `calls` in one transaction, after reopening the database if the previous transaction failed.
    ///
    /// On success, the transaction is on disk, unless its only writes were renewals without a checkpoint. On error,
    /// none of the calls has changed anything, except that a transaction whose `fsync` failed may still be on disk.
    pub(super) fn run_calls(&mut self, calls: &mut [Box<dyn Call>]) -> Result<(), StoreError> {
        let database = match self.database.take() {
            Some(database) => database,
            None => self.open_and_check(OpenMode::Existing)?,
        };
        let (path, may_defer_sync) = (&self.path, self.unsynced_transactions < MAX_UNSYNCED_TRANSACTIONS);
        let (database, synced) = self.catch_failures(move || {
            run_transaction(path, &database, calls, may_defer_sync).map(|synced| (database, synced))
        })?;
        self.database = Some(database);
        self.unsynced_transactions = if synced { 0 } else { self.unsynced_transactions.saturating_add(1) };
        Ok(())
    }

    /// Opens the database, and checks that it is a lease file in a supported format.
    fn open_and_check(&self, mode: OpenMode) -> Result<Database, StoreError> {
        let database = self.catch_failures(|| (self.open_database)(mode))?;
        let (database, file_format) =
            self.catch_failures(|| check_or_init_format(&database).map(|file_format| (database, file_format)))?;
        match file_format {
            FileFormat::Supported => Ok(database),
            FileFormat::Newer(version) => Err(failure::newer_format_error(&self.path, version, FORMAT_VERSION)),
            FileFormat::OtherProgram => Err(failure::foreign_database_error(&self.path)),
        }
    }

    /// Runs `operation`, and converts its error or panic into a [`StoreError`]. Panics are caught because a damaged
    /// file can make redb panic.
    fn catch_failures<T, E: Into<redb::Error>>(
        &self,
        operation: impl FnOnce() -> Result<T, E>,
    ) -> Result<T, StoreError> {
        match catch_unwind(AssertUnwindSafe(operation)) {
            Ok(done) => done.map_err(|error| failure::database_error(&self.path, error.into())),
            Err(panic) => Err(failure::panic_error(&self.path, panic_text(&*panic))),
        }
    }
}

/// Extracts the message from a panic payload.
fn panic_text(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no reason given")
}

/// Opens the database at `path`. With [`OpenMode::Create`], also creates the file if it is missing, and syncs its
/// directory.
fn open_database_at(path: &Path, mode: OpenMode) -> Result<Database, DatabaseError> {
    let file = match open_existing(path) {
        Err(error) if error.kind() == ErrorKind::NotFound && mode == OpenMode::Create => {
            create_empty(path)?;
            open_existing(path)?
        }
        file => file?,
    };
    // `open_existing` refuses an empty file, so this only opens the database and never creates it.
    let database = builder().create_with_backend(FileBackend::new(file))?;
    if mode == OpenMode::Create {
        sync_folder(path)?;
    }
    Ok(database)
}

/// Opens an existing file for reading and writing.
///
/// Refuses a symbolic link, because anyone with write access to the directory could use a link to redirect this
/// process, which may have more privileges, to another file. Also refuses an empty file, which another program may have
/// created.
fn open_existing(path: &Path) -> io::Result<fs::File> {
    let path_metadata = fs::symlink_metadata(path)?;
    if !path_metadata.is_file() && !path_metadata.is_dir() {
        return Err(ErrorKind::InvalidInput.into());
    }
    let file = OpenOptions::new().read(true).write(true).open(path)?;
    let file_metadata = file.metadata()?;
    // Detect a symbolic link that replaced the file between the first check and the open.
    if !is_same_file(&file_metadata, &fs::symlink_metadata(path)?) {
        return Err(ErrorKind::InvalidInput.into());
    }
    if file_metadata.len() == 0 {
        return Err(ErrorKind::UnexpectedEof.into());
    }
    Ok(file)
}

#[cfg(unix)]
fn is_same_file(file_metadata: &fs::Metadata, path_metadata: &fs::Metadata) -> bool {
    use std::os::unix::fs::MetadataExt;
    (file_metadata.dev(), file_metadata.ino()) == (path_metadata.dev(), path_metadata.ino())
}

#[cfg(not(unix))]
fn is_same_file(_opened: &fs::Metadata, path_metadata: &fs::Metadata) -> bool {
    path_metadata.is_file()
}

/// Creates an empty database at `path` atomically, so that a process that is killed midway leaves no partial file.
///
/// The database is created under a temporary name and then hard-linked to `path`. If the file system does not support
/// hard links, it is created in place.
fn create_empty(path: &Path) -> Result<(), DatabaseError> {
    let temp_path = path.with_added_extension(format!("new-{}", Uuid::new_v4()));
    let linked = create_in_place(&temp_path).and_then(|()| Ok(fs::hard_link(&temp_path, path)?));
    let _ = fs::remove_file(&temp_path);
    // Unlike a rename, a hard link never replaces a file that another process created first.
    if linked.is_ok() || fs::symlink_metadata(path).is_ok() { Ok(()) } else { create_in_place(path) }
}

/// Creates an empty database directly at `path`. On Unix, only the current user may read or write it.
fn create_in_place(path: &Path) -> Result<(), DatabaseError> {
    let mut options = OpenOptions::new();
    options.read(true).write(true).create_new(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    drop(builder().create_with_backend(FileBackend::new(options.open(path)?))?);
    Ok(())
}

/// Syncs the directory that contains `path`, on Unix. A new file survives a power loss only once its directory entry is
/// on disk too.
fn sync_folder(path: &Path) -> io::Result<()> {
    if cfg!(unix) {
        let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
        fs::File::open(folder)?.sync_all()?;
    }
    Ok(())
}

/// Returns the redb builder for lease files, which limits the cache size and checks the file's integrity on open.
pub(super) fn builder() -> Builder {
    let mut builder = Builder::new();
    builder.set_cache_size(CACHE_BYTES).set_check_integrity_on_open(true);
    builder
}

/// The kind of database in a file: a supported lease file, a lease file with a newer format version, or another
/// program's database.
enum FileFormat {
    Supported,
    Newer(u64),
    OtherProgram,
}

/// Determines from the metadata table which program and format version wrote the database. Initializes an empty
/// database as a lease file.
fn check_or_init_format(database: &Database) -> Result<FileFormat, redb::Error> {
    let transaction = database.begin_write()?;
    let tables: Vec<_> = transaction.list_tables()?.map(|table| table.name().to_owned()).collect();
    if !tables.is_empty() && !tables.iter().any(|table| table == METADATA_TABLE.name()) {
        return Ok(FileFormat::OtherProgram);
    }
    let format = transaction.open_table(METADATA_TABLE)?.get(FORMAT_KEY)?.map(|version| version.value());
    match format {
        Some(FORMAT_VERSION) => return Ok(FileFormat::Supported),
        Some(version) => return Ok(FileFormat::Newer(version)),
        None => {}
    }
    transaction.open_table(METADATA_TABLE)?.insert(FORMAT_KEY, FORMAT_VERSION)?;
    transaction.open_table(LEASES_TABLE)?;
    transaction.commit()?;
    Ok(FileFormat::Supported)
}

/// Runs `calls` in one write transaction, and commits their changes, if any. Returns whether the transaction was synced
/// to disk.
///
/// If `may_defer_sync` is set, a transaction whose only writes are renewals without a checkpoint is not synced. A crash
/// then rolls back the counters and marks that they wrote. Losing the counters is harmless, because only this process
/// has the file open, so every observer of the counters ends with it.
fn run_transaction(
    path: &Path,
    database: &Database,
    calls: &mut [Box<dyn Call>],
    may_defer_sync: bool,
) -> Result<bool, redb::Error> {
    let mut transaction = database.begin_write()?;
    let mut rows = TableTransaction::new(path, transaction.open_table(LEASES_TABLE)?);
    for call in calls {
        call.run(&mut rows)?;
    }
    let sync_need = rows.sync_need();
    drop(rows);
    let is_synced = match sync_need {
        SyncNeed::None => {
            transaction.abort()?;
            return Ok(false);
        }
        SyncNeed::Later => !may_defer_sync,
        SyncNeed::Now => true,
    };
    transaction.set_durability(if is_synced { Durability::Immediate } else { Durability::None })?;
    transaction.commit()?;
    Ok(is_synced)
}
