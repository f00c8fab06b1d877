//! Implements the operations of [`LeaseStore`](crate::LeaseStore) on the lease table, within one write transaction.

use std::path::Path;

use redb::{ReadableTable, StorageError, Table, TableDefinition};

use super::{failure, row};
use crate::{
    error::service::StoreError,
    lease::{
        Lease, LeaseKey, Leases, Seen, Take, Write,
        next_count::{next_count, overflow_error},
    },
};

/// The table's key: consumer, stream and shard, in that order, so that the rows of one consumer and stream are
/// adjacent.
type Key = (&'static str, &'static str, &'static str);

pub(super) const LEASES_TABLE: TableDefinition<Key, &[u8]> = TableDefinition::new("leases");

/// How soon a change must be synced to disk. The variants are ordered by urgency.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SyncNeed {
    /// Nothing changed.
    None,
    /// The change can wait for the next synced transaction.
    Later,
    /// The change must be synced before the call returns.
    Now,
}

/// The reason why an operation failed.
#[derive(Debug)]
pub(super) enum OperationError {
    /// The operation's row cannot be read or written. The other operations in the transaction can continue.
    Row(StoreError),
    /// A storage failure, which fails the whole transaction.
    File(StorageError),
}

impl From<StorageError> for OperationError {
    fn from(error: StorageError) -> Self {
        Self::File(error)
    }
}

/// The lease table, opened in a write transaction.
pub(super) struct TableTransaction<'txn> {
    path: &'txn Path,
    table: Table<'txn, Key, &'static [u8]>,
    sync_need: SyncNeed,
}

impl<'txn> TableTransaction<'txn> {
    pub(super) fn new(path: &'txn Path, table: Table<'txn, Key, &'static [u8]>) -> Self {
        Self { path, table, sync_need: SyncNeed::None }
    }

    /// Returns the most urgent [`SyncNeed`] of the operations so far.
    pub(super) fn sync_need(&self) -> SyncNeed {
        self.sync_need
    }

    /// Implements [`LeaseStore::read_leases`](crate::LeaseStore::read_leases): returns the lease rows of `consumer` and
    /// `stream`, with malformed rows listed separately.
    pub(super) fn read_leases(&self, consumer: &str, stream: &str) -> Result<Leases, OperationError> {
        let mut leases = Leases::default();
        for entry in self.table.range((consumer, stream, "")..)? {
            let (key, row) = entry?;
            let (row_consumer, row_stream, shard) = key.value();
            if (row_consumer, row_stream) != (consumer, stream) {
                break;
            }
            let key = LeaseKey { consumer: consumer.into(), stream: stream.into(), shard: shard.into() };
            let row = self.decode_row(&key, row.value());
            leases.push(key, row);
        }
        Ok(leases)
    }

    /// Implements [`LeaseStore::take`](crate::LeaseStore::take): makes `take.owner` the holder with a higher epoch, if
    /// the row has not changed since it was read (`take.seen`). Otherwise returns a refusal with the current row.
    pub(super) fn take(&mut self, take: &Take) -> Result<Write<Lease>, OperationError> {
        let row = self.get(&take.key)?;
        if row.as_ref().map(Lease::seen) != take.seen {
            return Ok(Write::Refused(row));
        }
        let mut taken =
            take.row_after(row.as_ref(), |column, number| self.next_count_for(&take.key, column, number))?;
        // The file stores no weights.
        taken.weight = None;
        self.put(&taken, SyncNeed::Now)?;
        Ok(Write::Applied(taken))
    }

    /// Implements [`LeaseStore::delete`](crate::LeaseStore::delete): removes the lease row if it still has the epoch
    /// and counter in `seen`. Otherwise returns a refusal with the current row.
    pub(super) fn delete(&mut self, key: &LeaseKey, seen: Seen) -> Result<Write, OperationError> {
        match self.get(key)? {
            Some(row) if row.seen() == seen => {
                self.sync_need = SyncNeed::Now;
                self.table.remove(table_key(key))?;
                Ok(Write::Applied(()))
            }
            row => Ok(Write::Refused(row)),
        }
    }

    /// Applies `change` to the row and increases its counter, if the row exists and satisfies `condition`. Otherwise
    /// returns a refusal with the current row. `need` determines when the change must be on disk.
    pub(super) fn update_if(
        &mut self,
        key: &LeaseKey,
        condition: impl FnOnce(&Lease) -> bool,
        need: SyncNeed,
        change: impl FnOnce(&mut Lease),
    ) -> Result<Write, OperationError> {
        match self.get(key)? {
            Some(mut row) if condition(&row) => {
                change(&mut row);
                row.counter = self.next_count_for(key, "counter", row.counter)?;
                self.put(&row, need)?;
                Ok(Write::Applied(()))
            }
            row => Ok(Write::Refused(row)),
        }
    }

    fn get(&self, key: &LeaseKey) -> Result<Option<Lease>, OperationError> {
        let row = self.table.get(table_key(key))?;
        row.map(|row| self.decode_row(key, row.value())).transpose().map_err(OperationError::Row)
    }

    /// Decodes a stored row. A row whose epoch or counter is `u64::MAX` is unreadable, because no write could increase
    /// that number.
    fn decode_row(&self, key: &LeaseKey, bytes: &[u8]) -> Result<Lease, StoreError> {
        let row =
            row::decode(key, bytes).map_err(|unreadable| failure::unreadable_row_error(self.path, key, unreadable))?;
        for (column, number) in [("epoch", row.epoch), ("counter", row.counter)] {
            if number == u64::MAX {
                return Err(overflow_error(failure::row_label(self.path, key), column, number));
            }
        }
        Ok(row)
    }

    /// Returns `number + 1` for the epoch or counter named `column`. Fails instead of returning `u64::MAX`, because a
    /// row with that value is unreadable.
    fn next_count_for(&self, key: &LeaseKey, column: &str, number: u64) -> Result<u64, OperationError> {
        next_count(failure::row_label(self.path, key), column, number, u64::MAX - 1).map_err(OperationError::Row)
    }

    /// Writes the row for `lease`, and raises the transaction's [`SyncNeed`], which decides whether its commit is
    /// synced to disk, to at least `need`.
    fn put(&mut self, lease: &Lease, need: SyncNeed) -> Result<(), OperationError> {
        self.sync_need = self.sync_need.max(need);
        self.table.insert(table_key(&lease.key), row::encode(lease).as_slice())?;
        Ok(())
    }
}

fn table_key(key: &LeaseKey) -> (&str, &str, &str) {
    (&key.consumer, &key.stream, key.shard.as_str())
}
