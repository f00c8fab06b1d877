//! The errors of claims and commits, and their classification as temporary or as needing an operator.

use std::{error::Error, io, iter};

use object_store::path::Path;

use super::encoder::EncodeError;
use crate::error::service::{
    StoreError,
    StoreErrorKind::{self, Credentials, Temporary, Unusable},
};

/// The `store` name of an `object_store::Error::Generic` that wraps a failure to load the broker's credentials.
pub(super) const CREDENTIALS_STORE_NAME: &str = "AWS credentials";

const ACCESS_DENIED_MESSAGE: &str =
    "access is denied: check the permissions on the bucket or folder, and on its KMS key";

/// A failure of a claim or a commit. Each message includes its cause, because the message becomes a nack reason.
#[derive(Debug, thiserror::Error)]
pub(super) enum ArchiveError {
    #[error(transparent)]
    Store(#[from] object_store::Error),
    #[error(transparent)]
    Path(#[from] object_store::path::Error),
    #[error("cannot encode a file: {0}")]
    Encode(EncodeError),
    /// Another writer has appended to the shard's log, or the claim has another epoch than the commit.
    #[error("another owner has claimed the shard in the archive")]
    Fenced,
    /// The store reported a successful copy to this path, but the file is missing or has the wrong size.
    #[error("the store has accepted the copy to {0}, but the file is not there in full")]
    NotCopied(Path),
    #[error("cannot read the log entry {path}: {problem}")]
    Unreadable { path: Path, problem: String },
    #[error("the archive belongs to the stream {0}; give each stream its own prefix")]
    OtherStream(String),
    /// The store overwrote an existing object despite `PutMode::Create`, so it cannot fence a former owner.
    #[error("the object store ignores conditional puts; use one that supports `If-None-Match: *`")]
    ConditionalPutIgnored,
}

impl From<ArchiveError> for StoreError {
    /// Converts an archive error to a `StoreError`, whose kind shows whether an operator has to act. Fencing, an
    /// incomplete copy and an unrecognized store error are temporary.
    fn from(error: ArchiveError) -> Self {
        let (kind, message) = match &error {
            ArchiveError::Store(error) => classify_store_error(error).unwrap_or((Temporary, "the object store failed")),
            ArchiveError::Fenced | ArchiveError::NotCopied(_) => return Self::new(error.to_string()),
            _ => return Self::new(crate::util::truncate::truncate(&error.to_string())).with_kind(Unusable),
        };
        Self::new(message).with_kind(kind).caused_by(FlattenedStoreError(error.to_string()))
    }
}

/// The message of an `object_store` error without its source chain, because the message already includes the sources.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct FlattenedStoreError(String);

/// Returns the error kind and a message for the operator if `error` will not go away with retries. Returns `None` for a
/// temporary error.
fn classify_store_error(error: &object_store::Error) -> Option<(StoreErrorKind, &'static str)> {
    use io::ErrorKind as Io;
    use object_store::Error as Store;
    let chain = iter::successors(Some(error as &dyn Error), |error| (*error).source());
    let io_message = chain.filter_map(|error| error.downcast_ref::<io::Error>()).find_map(|error| match error.kind() {
        Io::PermissionDenied | Io::ReadOnlyFilesystem => Some(ACCESS_DENIED_MESSAGE),
        Io::StorageFull | Io::QuotaExceeded => Some("the disk is full"),
        Io::NotADirectory | Io::InvalidFilename => Some("the path cannot be used: check the prefix"),
        _ => None,
    });
    classify_response_text(&error.to_string()).or(match error {
        Store::Generic { store: CREDENTIALS_STORE_NAME, .. } => Some((Credentials, "the credentials do not load")),
        Store::Unauthenticated { .. } => Some((Credentials, "the credentials are not accepted")),
        Store::PermissionDenied { .. } => Some((Unusable, ACCESS_DENIED_MESSAGE)),
        Store::NotImplemented { .. } | Store::NotSupported { .. } => {
            Some((Unusable, "the object store lacks an operation: it needs conditional puts and copies"))
        }
        _ => io_message.map(|message| (Unusable, message)),
    })
}

/// Classifies an `object_store` error by its message, which for most responses is the only place that shows the HTTP
/// status and the S3 error code.
///
/// Returns the error kind and a message for the operator, or `None` if the error is temporary or not recognized.
fn classify_response_text(text: &str) -> Option<(StoreErrorKind, &'static str)> {
    let contains_any = |phrases: &[&str]| phrases.iter().any(|phrase| text.contains(phrase));
    Some(if contains_any(&["<Code>KMS.Throttling", "<Code>KMS.KMSInternal", "<Code>RequestTimeout<"]) {
        return None;
    } else if contains_any(&["<Code>KMS."]) {
        (Unusable, "the KMS key of the bucket cannot be used")
    } else if contains_any(&["<Code>RequestTimeTooSkewed<"]) {
        (Unusable, "the clock of this host is wrong")
    } else if contains_any(&["<Code>NoSuchBucket<"]) {
        (Unusable, "there is no such bucket")
    } else if contains_any(&["redirect without LOCATION", "<Code>AuthorizationHeaderMalformed<"]) {
        (Unusable, "the bucket is in another region")
    } else if contains_any(&[
        "Token</Code>",
        "<Code>InvalidAccessKeyId<",
        "<Code>SignatureDoesNotMatch<",
        "status code: 401",
    ]) {
        (Credentials, "the credentials are not accepted")
    } else if contains_any(&["status code: 403", "(code: AccessDenied)"]) {
        (Unusable, ACCESS_DENIED_MESSAGE)
    } else if contains_any(&["status code: 400", "status code: 405", "status code: 501"]) {
        (Unusable, "the object store refuses the request")
    } else {
        return None;
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    // X2
    #[test]
    fn an_outage_is_transient_and_all_else_names_its_remedy() {
        let response = |status: &str, code: &str| {
            let source = format!("Server returned non-2xx status code: {status}: <Error><Code>{code}</Code></Error>");
            object_store::Error::Generic { store: "S3", source: source.into() }.into()
        };
        let file = |kind| object_store::Error::Generic { store: "local", source: io::Error::from(kind).into() }.into();
        let table: [(ArchiveError, _, _); 15] = [
            (response("403 Forbidden", "AccessDenied"), Unusable, "permissions"),
            (response("403 Forbidden", "InvalidAccessKeyId"), Credentials, "credentials"),
            (response("403 Forbidden", "RequestTimeTooSkewed"), Unusable, "clock"),
            (response("400 Bad Request", "ExpiredToken"), Credentials, "credentials"),
            (response("400 Bad Request", "KMS.DisabledException"), Unusable, "KMS key"),
            (response("400 Bad Request", "KMS.ThrottlingException"), Temporary, "failed"),
            (response("400 Bad Request", "RequestTimeout"), Temporary, "failed"),
            (response("404 Not Found", "NoSuchBucket"), Unusable, "no such bucket"),
            (response("404 Not Found", "NoSuchKey"), Temporary, "failed"),
            (response("503 Service Unavailable", "SlowDown"), Temporary, "failed"),
            (file(io::ErrorKind::StorageFull), Unusable, "disk"),
            (file(io::ErrorKind::TimedOut), Temporary, "failed"),
            (ArchiveError::Fenced, Temporary, "another owner"),
            (ArchiveError::ConditionalPutIgnored, Unusable, "conditional puts"),
            (ArchiveError::Encode("no".into()), Unusable, "cannot encode"),
        ];
        for (error, kind, says) in table {
            let error = StoreError::from(error);
            assert!(error.kind() == kind && error.to_string().contains(says), "{error:?}");
        }
    }
}
