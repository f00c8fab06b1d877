//! Builds the errors of the embedded store. Each message names the file and the remedy.

use std::{io::ErrorKind, path::Path};

use redb::Error;

use super::row::RowDecodeError;
use crate::{
    error::service::{StoreError, StoreErrorKind},
    lease::LeaseKey,
};

fn file_error(path: &Path, problem: &str) -> StoreError {
    StoreError::new(format!("the lease file {}: {problem}", path.display()))
}

pub(super) fn database_error(path: &Path, error: Error) -> StoreError {
    let message = match &error {
        Error::DatabaseAlreadyOpen | Error::LockProtocolMismatch => {
            "it is open already. One process at a time can have it open: end the other one, or give each a separate file. \
             Within one process, clone the store that has it open"
        }
        Error::Io(io) => match io.kind() {
            ErrorKind::NotFound => "there is no such file or folder: make the folder first",
            ErrorKind::IsADirectory => "that is a folder: name a file in it",
            ErrorKind::InvalidInput => "that is a symbolic link, or no file: name the file itself",
            ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem => {
                "permission denied: this process has to read and write the file and its folder"
            }
            ErrorKind::InvalidData | ErrorKind::UnexpectedEof => {
                "that is not a file of leases, or it is damaged: name another file, or restore a copy. Removing it can \
                 skip records, because the consumer then begins where a new one does"
            }
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded => "the disk is full: make room, and the store continues",
            _ => "the disk failed",
        },
        Error::Corrupted(_) => {
            "it is damaged: restore a copy. Removing it can skip records, because the consumer then begins where a new \
             one does"
        }
        Error::UpgradeRequired(_) => "a version of the database that is too old wrote it",
        _ => "the database failed",
    };
    file_error(path, message).caused_by(error)
}

pub(super) fn panic_error(path: &Path, panic_message: &str) -> StoreError {
    file_error(path, &format!("the database panicked, so it may be damaged ({panic_message})"))
}

pub(super) fn newer_format_error(path: &Path, version: u64, supported: u64) -> StoreError {
    let remedy = "use the newer version of kinesis-stream that wrote it";
    file_error(path, &format!("its format is {version}, and this program knows {supported}: {remedy}"))
}

pub(super) fn foreign_database_error(path: &Path) -> StoreError {
    file_error(path, "that is the database of another program: name another file")
}

pub(super) fn row_label(path: &Path, key: &LeaseKey) -> String {
    format!("the lease file {}: the row {key}", path.display())
}

pub(super) fn unreadable_row_error(path: &Path, key: &LeaseKey, reason: RowDecodeError) -> StoreError {
    let message = format!("{} cannot be read: {reason}", row_label(path, key));
    StoreError::new(message).with_kind(StoreErrorKind::UnreadableRow)
}

pub(super) fn worker_ended_error(path: &Path) -> StoreError {
    file_error(path, "the thread that writes it ended, which is a bug in this library: open the file again")
}

pub(super) fn spawn_error(path: &Path, error: std::io::Error) -> StoreError {
    file_error(path, "the writer thread could not be started").caused_by(error)
}
