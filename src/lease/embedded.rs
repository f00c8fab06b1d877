//! A lease store in a local file.
//!
//! Read in this order: `worker` (the thread and its call queue), `call` (one call), `file` (opening the file and
//! running transactions), `table_transaction` (the operations on the table), `row` (the row encoding) and `failure`
//! (the error messages).

use std::{fmt, path::Path, sync::Arc};

use self::{file::LeaseFile, table_transaction::SyncNeed, worker::Worker};
use crate::{
    error::service::StoreError,
    lease::{Held, Lease, LeaseKey, LeaseStore, Leases, Renewal, Seen, StoreFuture, Take, Write},
};

mod call;
mod failure;
mod file;
mod row;
mod table_transaction;
#[cfg(test)]
mod tests;
mod worker;

/// A lease store in a local file. The leases survive the end of the process, even if it is killed, and a power loss.
///
/// This store needs no server, and is recommended for a service that runs as a single instance and has no DynamoDB.
/// Requires the cargo feature `embedded`.
///
/// ```no_run
/// use kinesis_stream::{EmbeddedLeaseStore, prelude::*};
///
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let store = EmbeddedLeaseStore::open("/var/lib/quake-archive/leases.redb")?;
/// let broker = KinesisBroker::new()
///     .consumer("quake-archive")
///     // Only one process opens the file, so a fixed ID is safe. A restart then takes the leases back immediately.
///     .owner_id("quake-archive")
///     .lease_store(store)
///     .connect()
///     .await?;
/// # drop(broker);
/// # Ok(())
/// # }
/// ```
///
/// # When writes are on the disk
///
/// Every write except a renewal is synced to disk (`fsync`) before its call returns. So
/// [`Commit::Stored`](crate::Commit::Stored) holds after a `SIGKILL`, a system crash or a power loss, unless the disk
/// itself loses synced data. A renewal is not synced, because it shows that its holder is alive, and that only matters
/// to instances in the same process, which end when the process does. Concurrent calls share one transaction and one
/// `fsync`, so a thousand shards cost hardly more than a single shard.
///
/// If the process is killed, the file stays as the last transaction left it. The next process that opens the file first
/// checks every page and repairs an interrupted transaction. If there is any other damage, `open` returns an error. It
/// never starts over with an empty file.
///
/// # One process
///
/// Only one process at a time can have the file open. A second process gets an error, and the first process continues.
/// Within a process, clones of the store share the file, so give a clone to each broker, whether the brokers are
/// different consumers or instances of the same consumer. Opening the same file twice is an error even within one
/// process.
///
/// After a process is killed, its leases still name it as their owner. With a fixed
/// [`owner_id`](crate::KinesisBroker::owner_id), the next process takes the leases back immediately. With a random
/// owner ID, it waits until they expire.
///
/// # Where to put it
///
/// Put the file on a local disk, in a directory that outlives the process. In a container, use a volume. Do not put the
/// file on NFS or another network file system, where locks and `fsync` are not reliable. This store is not for
/// instances on several hosts.
///
/// The file starts at 0.1 MB, and grows to about 2 MB for a thousand shards. Stop the process before you copy the file.
/// It is a [redb](https://docs.rs/redb) database with a versioned row format: newer versions of this crate read the
/// rows of older versions, and a file that is too new is refused.
///
/// # Blocking
///
/// Calls never block, because a dedicated thread reads and writes the file. The thread exits when the last clone of the
/// store is dropped. That drop blocks for a few milliseconds until the file is closed, so you can reopen the file
/// immediately. A subscription keeps a clone until it has ended.
///
/// # Errors
///
/// A call fails with a [`StoreError`] that names the file and the remedy. A failed call has written nothing, with one
/// exception: after a failed `fsync`, the write may or may not be on disk. The store stays usable. It reopens the file
/// for the next call, so it recovers from a full disk once space has been freed.
#[derive(Clone)]
pub struct EmbeddedLeaseStore {
    worker: Arc<Worker>,
}

impl EmbeddedLeaseStore {
    /// Opens the file at `path`, or creates it if it does not exist. The parent directory must exist. On Unix, a new
    /// file is readable and writable only by the user that runs this process.
    ///
    /// This call blocks the thread while it reads the whole file, which takes a few milliseconds for up to thousands of
    /// shards. It does not need a runtime. The file is opened here instead of at the first store call, so that an
    /// unusable file is reported immediately.
    ///
    /// # Errors
    ///
    /// The error names the file and says why it cannot be used:
    ///
    /// - Its directory does not exist, or this process may not read or write the file.
    /// - The file is already open, in this or another process.
    /// - The path is a symbolic link, which is not followed.
    /// - The file is not a lease file, is empty or damaged, or is another program's database.
    /// - A newer version of this crate wrote the file.
    pub fn open(path: impl AsRef<Path>) -> Result<Self, StoreError> {
        Self::from_file(LeaseFile::open(path.as_ref())?)
    }

    fn from_file(file: LeaseFile) -> Result<Self, StoreError> {
        Ok(Self { worker: Arc::new(Worker::start(file)?) })
    }

    /// Applies `change` to the row on the worker thread, if `held` still holds the lease. `sync_need` determines when
    /// the change must be on disk.
    fn write_as_holder(
        &self,
        held: &Held,
        sync_need: SyncNeed,
        change: impl FnOnce(&mut Lease) + Send + 'static,
    ) -> StoreFuture<'_, Write> {
        let held = held.clone();
        Box::pin(self.worker.run(move |rows| rows.update_if(&held.key, |row| row.is_held_by(&held), sync_need, change)))
    }

    fn set_wanted_by(&self, key: &LeaseKey, seen: Seen, by: Option<Arc<str>>) -> StoreFuture<'_, Write> {
        let (key, is_as_seen) = (key.clone(), move |row: &Lease| row.seen() == seen);
        Box::pin(self.worker.run(move |rows| rows.update_if(&key, is_as_seen, SyncNeed::Now, |row| row.wanted_by = by)))
    }
}

impl fmt::Debug for EmbeddedLeaseStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EmbeddedLeaseStore").field("path", &self.worker.path()).finish_non_exhaustive()
    }
}

impl LeaseStore for EmbeddedLeaseStore {
    fn read_leases<'a>(&'a self, consumer: &'a str, stream: &'a str) -> StoreFuture<'a, Leases> {
        let (consumer, stream) = (consumer.to_owned(), stream.to_owned());
        Box::pin(self.worker.run(move |rows| rows.read_leases(&consumer, &stream)))
    }

    fn take<'a>(&'a self, take: &'a Take) -> StoreFuture<'a, Write<Lease>> {
        let take = take.clone();
        Box::pin(self.worker.run(move |rows| rows.take(&take)))
    }

    fn renew_with<'a>(&'a self, held: &'a Held, renewal: &'a Renewal) -> StoreFuture<'a, Write> {
        let sync_need = if renewal.checkpoint.is_some() { SyncNeed::Now } else { SyncNeed::Later };
        // Instances on a single host have no load to balance, so the file stores no weights.
        let renewal = renewal.clone().with_weight(None);
        self.write_as_holder(held, sync_need, |row| renewal.apply_to(row))
    }

    fn release<'a>(&'a self, held: &'a Held) -> StoreFuture<'a, Write> {
        self.write_as_holder(held, SyncNeed::Now, |row| row.owner = None)
    }

    fn ask<'a>(&'a self, key: &'a LeaseKey, seen: Seen, by: &'a str) -> StoreFuture<'a, Write> {
        self.set_wanted_by(key, seen, Some(by.into()))
    }

    fn withdraw_ask<'a>(&'a self, key: &'a LeaseKey, seen: Seen) -> StoreFuture<'a, Write> {
        self.set_wanted_by(key, seen, None)
    }

    fn delete<'a>(&'a self, key: &'a LeaseKey, seen: Seen) -> StoreFuture<'a, Write> {
        let key = key.clone();
        Box::pin(self.worker.run(move |rows| rows.delete(&key, seen)))
    }
}

/// Decodes `bytes` as a row, and checks that a valid row survives re-encoding. See [`crate::fuzzing`].
#[cfg(fuzzing)]
pub(crate) fn fuzz_row(bytes: &[u8]) {
    let key = LeaseKey::new("consumer", "stream", "shard");
    if let Ok(lease) = row::decode(&key, bytes) {
        assert_eq!(row::decode(&key, &row::encode(&lease)), Ok(lease));
    }
}
