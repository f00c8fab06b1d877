//! A failed call on Kinesis or on a lease store: the layer between the errors of the SDK and [`KinesisError`].
//!
//! [`KinesisError`]: crate::KinesisError

use std::{error::Error, fmt, iter, num::NonZeroU16, sync::Arc};

use crate::util::truncate::{MAX_EXTERNAL_TEXT_BYTES, truncate, truncate_to};

/// A call on Kinesis. Displays as the permission that the call needs, as in `kinesis:GetRecords`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Action {
    /// `CreateStream`
    CreateStream,
    /// `DeregisterStreamConsumer`
    DeregisterStreamConsumer,
    /// `DescribeStreamConsumer`
    DescribeStreamConsumer,
    /// `DescribeStreamSummary`
    DescribeStreamSummary,
    /// `GetRecords`
    GetRecords,
    /// `GetShardIterator`
    GetShardIterator,
    /// `ListShards`
    ListShards,
    /// `PutRecord`
    PutRecord,
    /// `PutRecords`
    PutRecords,
    /// `RegisterStreamConsumer`
    RegisterStreamConsumer,
    /// `SubscribeToShard`
    SubscribeToShard,
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "kinesis:{self:?}")
    }
}

/// Why a call failed, grouped by how a caller reacts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum FailureKind {
    /// Too many calls or bytes. The same call succeeds a little later.
    Throttled,
    /// The shard iterator outlived its five minutes.
    IteratorExpired,
    /// The stream or the shard does not exist.
    NotFound,
    /// The registered consumer of enhanced fan-out does not exist.
    ConsumerNotFound,
    /// The stream, or its consumer of enhanced fan-out, is being created, changed or deleted. For `SubscribeToShard`
    /// also: another subscription of the same consumer reads the shard.
    NotReady,
    /// The credentials may not make this call, or the service does not know them.
    Denied,
    /// The credentials could not be loaded, or they or their signature have expired. The library repeats the call, and
    /// credentials that load fix it.
    Credentials,
    /// The service rejects the request. The same request would fail again.
    Rejected,
    /// The service does not accept the place at which an iterator should start: it no longer keeps the record of that
    /// sequence number, the number belongs to another shard or stream, or the time is in the future.
    InvalidPosition,
    /// The KMS key of the stream is disabled, missing or not usable in its state.
    KeyUnusable,
    /// No response: the endpoint could not be reached, or the call timed out.
    Unreachable,
    /// The response reports success, but it cannot be read, or what was asked for is missing in it. A record that the
    /// call wrote may be stored.
    Unreadable,
    /// A fault inside the service: HTTP 500 and above. The same call may succeed later.
    Unavailable,
    /// Anything else.
    Other,
}

/// The detail of a call that was not sent for lack of credentials.
pub(crate) const NO_CREDENTIALS: &str = "no credentials";

/// One failed call on Kinesis. [`source`](Error::source) is the SDK's own error.
///
/// The text of the failure names the call, the region and the response of the service, or says that no response came.
/// The sources tell why.
#[derive(Clone)]
pub struct ServiceFailure {
    action: Action,
    kind: FailureKind,
    detail: Arc<str>,
    source: Option<Arc<dyn Error + Send + Sync>>,
    includes_source: bool,
    lost_connection: bool,
    unknown_credentials: bool,
    /// The HTTP status, if a response came.
    status: Option<NonZeroU16>,
    target: Option<Arc<CallTarget>>,
}

/// Where a call went. Displays as in ` in eu-central-1`, or ` at http://127.0.0.1:4567 (us-east-1)`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CallTarget {
    pub(crate) region: String,
    /// Without a user, a password and a query. None for the region's own endpoint.
    pub(crate) endpoint: Option<String>,
}

impl fmt::Display for CallTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.endpoint {
            Some(endpoint) => write!(f, " at {endpoint} ({})", self.region),
            None => write!(f, " in {}", self.region),
        }
    }
}

impl ServiceFailure {
    pub(crate) fn new(action: Action, kind: FailureKind, detail: impl AsRef<str>) -> Self {
        let detail = truncate(detail.as_ref()).into();
        Self {
            action,
            kind,
            detail,
            source: None,
            includes_source: false,
            lost_connection: false,
            unknown_credentials: false,
            status: None,
            target: None,
        }
    }

    pub(crate) fn caused_by(mut self, source: impl Error + Send + Sync + 'static) -> Self {
        self.source = Some(into_source(source));
        self
    }

    /// Names the region and the endpoint.
    pub(crate) fn with_target(self, target: &Arc<CallTarget>) -> Self {
        Self { target: Some(Arc::clone(target)), ..self }
    }

    /// Names the proxy on the way.
    pub(crate) fn with_proxy(self, proxy: &str) -> Self {
        Self { detail: format!("{} through the proxy {proxy}", self.detail).into(), ..self }
    }

    /// Keeps a source whose text is already part of the detail.
    pub(crate) fn with_included_source(self, source: impl Error + Send + Sync + 'static) -> Self {
        Self { includes_source: true, ..self.caused_by(source) }
    }

    /// Whether the text says what the source says, so that a log need not show both.
    pub(crate) fn includes_source(&self) -> bool {
        self.includes_source
    }

    /// Notes that the connection broke before a response began.
    pub(crate) fn with_lost_connection(self) -> Self {
        Self { lost_connection: true, ..self }
    }

    /// Whether the connection broke before a response began. Connections may do so at any time.
    pub(crate) fn is_lost_connection(&self) -> bool {
        self.lost_connection
    }

    pub(crate) fn with_status(self, status: u16) -> Self {
        Self { status: NonZeroU16::new(status), ..self }
    }

    /// Whether a gateway has ended the call because it took too long.
    pub(crate) fn is_gateway_timeout(&self) -> bool {
        matches!(self.status.map(NonZeroU16::get), Some(408 | 504))
    }

    /// Notes that the service does not accept the credentials, whatever the call.
    pub(crate) fn with_unknown_credentials(self) -> Self {
        Self { unknown_credentials: true, ..self }
    }

    /// Whether the service does not accept the credentials, whatever the call. It may know them a little later.
    pub(crate) fn has_unknown_credentials(&self) -> bool {
        self.unknown_credentials
    }

    /// Whether the call was not sent for lack of credentials.
    pub(crate) fn lacks_credentials(&self) -> bool {
        self.kind == FailureKind::Credentials && *self.detail == *NO_CREDENTIALS
    }

    /// Whether Kinesis has throttled the call, rather than KMS.
    pub(crate) fn is_kinesis_throttle(&self) -> bool {
        self.kind == FailureKind::Throttled && !self.detail.contains("KMSThrottling")
    }

    /// The shard that the message names, as in "Rate exceeded for shard shardId-000000000001 in stream orders".
    pub(crate) fn named_shard(&self) -> Option<crate::types::id::ShardId> {
        const PREFIX: &str = "shardId-";
        let name = &self.detail[self.detail.find(PREFIX)?..];
        let digits = name[PREFIX.len()..].bytes().take_while(u8::is_ascii_digit).count();
        (digits > 0).then(|| name[..PREFIX.len() + digits].into())
    }

    /// The call that failed.
    #[must_use]
    pub fn action(&self) -> Action {
        self.action
    }

    /// Why the call failed.
    #[must_use]
    pub fn kind(&self) -> FailureKind {
        self.kind
    }

    /// The region that was called. None if nothing was sent.
    #[must_use]
    pub fn region(&self) -> Option<&str> {
        self.target.as_deref().map(|target| target.region.as_str())
    }

    /// The endpoint that was called, without a user and a password. None if it was the region's own endpoint, or if
    /// nothing was sent.
    #[must_use]
    pub fn endpoint(&self) -> Option<&str> {
        self.target.as_deref()?.endpoint.as_deref()
    }
}

impl fmt::Display for ServiceFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} failed", self.action)?;
        if let Some(target) = &self.target {
            write!(f, "{target}")?;
        }
        write!(f, ": {}", self.detail)?;
        match (self.kind, self.action) {
            (FailureKind::Unreadable, Action::PutRecord | Action::PutRecords) => {
                f.write_str("; the records may be stored")
            }
            _ => Ok(()),
        }
    }
}

impl fmt::Debug for ServiceFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServiceFailure")
            .field("action", &self.action)
            .field("kind", &self.kind)
            .field("detail", &self.detail)
            .field("target", &self.target)
            .field("causes", &causes(self).collect::<Vec<_>>())
            .finish_non_exhaustive()
    }
}

impl Error for ServiceFailure {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        self.source.as_deref().map(|source| source as _)
    }
}

/// The texts of all causes, outermost first.
fn causes(error: &(dyn Error + 'static)) -> impl Iterator<Item = String> {
    iter::successors(error.source(), |cause| (*cause).source()).map(ToString::to_string)
}

/// The error as a source. One whose text is very long, because a server sent a long message, is replaced by the
/// beginning of its text.
fn into_source(source: impl Error + Send + Sync + 'static) -> Arc<dyn Error + Send + Sync> {
    truncate_source(Arc::new(source))
}

/// Like [`kept`], for an error whose type is not known.
pub(crate) fn truncate_source(source: Arc<dyn Error + Send + Sync>) -> Arc<dyn Error + Send + Sync> {
    let long = iter::once(source.to_string()).chain(causes(&*source)).find(|text| text.len() > MAX_MESSAGE_BYTES);
    match long {
        None => source,
        Some(text) => Arc::new(TruncatedError(truncate(&text).into())),
    }
}

/// The beginning of the text of an error.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct TruncatedError(Box<str>);

/// The longest text of an error that holds texts from outside, each already cut, and words of this library.
const MAX_MESSAGE_BYTES: usize = 3 * MAX_EXTERNAL_TEXT_BYTES;

/// Why a call on a lease store failed, grouped by how the library reacts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum StoreErrorKind {
    /// The call may succeed later, so the library repeats it. The default.
    #[default]
    Temporary,
    /// The row is malformed, for example because a person edited it. It holds back its own shard alone, and the
    /// library repeats its writes ever more rarely.
    UnreadableRow,
    /// There are no credentials for the store, or it does not accept them. They may load later, so the library repeats
    /// the call; after the [`patience`](crate::KinesisStream::patience) of the subscription the stream yields a
    /// [`KinesisError::Lasting`](crate::KinesisError::Lasting).
    Credentials,
    /// The store cannot work as it is set up: the table is missing or has another key, or the permission is missing.
    Unusable,
}

/// A failed call on a lease store. Made by implementations of
/// [`LeaseStore`](crate::LeaseStore), with the database's own error inside.
#[derive(Clone, thiserror::Error)]
#[error("{message}")]
pub struct StoreError {
    message: Arc<str>,
    kind: StoreErrorKind,
    source: Option<Arc<dyn Error + Send + Sync>>,
    includes_source: bool,
    is_start_failure: bool,
    may_persist: bool,
}

impl StoreError {
    /// A failure in words, as in `"the table refused the write"`. Its kind is [`StoreErrorKind::Temporary`]. A very
    /// long text is cut.
    pub fn new(message: impl Into<Arc<str>>) -> Self {
        let message = message.into();
        let message =
            if message.len() > MAX_MESSAGE_BYTES { truncate_to(&message, MAX_MESSAGE_BYTES).into() } else { message };
        Self {
            message,
            kind: StoreErrorKind::default(),
            source: None,
            includes_source: false,
            is_start_failure: false,
            may_persist: false,
        }
    }

    /// Sets the [`kind`](Self::kind).
    #[must_use]
    pub fn with_kind(self, kind: StoreErrorKind) -> Self {
        Self { kind, ..self }
    }

    /// Why the call on the store failed.
    #[must_use]
    pub fn kind(&self) -> StoreErrorKind {
        self.kind
    }

    /// Keeps the database's error as [`source`](Error::source).
    #[must_use]
    pub fn caused_by(mut self, source: impl Error + Send + Sync + 'static) -> Self {
        self.source = Some(into_source(source));
        self
    }

    /// Keeps a source whose text the message holds already.
    #[cfg(any(test, feature = "dynamodb"))]
    pub(crate) fn with_included_source(self, source: impl Error + Send + Sync + 'static) -> Self {
        Self { includes_source: true, ..self.caused_by(source) }
    }

    /// Marks the failure with which `subscribe` gives up.
    pub(crate) fn into_start_failure(self) -> Self {
        Self { is_start_failure: true, ..self }
    }

    /// Whether `subscribe` gave up with this failure.
    pub(crate) fn is_start_failure(&self) -> bool {
        self.is_start_failure
    }

    /// Whether the text says what the source says, so that a log need not show both.
    pub(crate) fn includes_source(&self) -> bool {
        self.includes_source
    }

    /// Marks a transient failure that an operator has to end if it stays, such as a full disk (X2).
    #[cfg(feature = "postgres")]
    pub(crate) fn with_may_persist(self, may_persist: bool) -> Self {
        Self { may_persist, ..self }
    }

    pub(super) fn may_persist(&self) -> bool {
        self.may_persist
    }
}

impl fmt::Debug for StoreError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoreError")
            .field("message", &self.message)
            .field("kind", &self.kind)
            .field("causes", &causes(self).collect::<Vec<_>>())
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;
    use crate::error::{KinesisError, chain::ErrorChain};

    // X3
    #[test]
    fn an_error_is_short_although_a_server_sent_a_long_text() {
        let long = "x".repeat(300_000);
        let service = |summing_up: bool| {
            let failure = ServiceFailure::new(Action::GetRecords, FailureKind::Other, &long);
            let source = io::Error::other(io::Error::other(long.clone()));
            if summing_up { failure.with_included_source(source) } else { failure.caused_by(source) }
        };
        let store = || StoreError::new(long.as_str()).caused_by(io::Error::other(long.clone()));
        let errors = [
            KinesisError::Service { stream: "s".into(), source: service(true) },
            KinesisError::Service { stream: "s".into(), source: service(false) },
            KinesisError::Store { stream: "s".into(), shard: None, action: "reading", source: store() },
        ];
        for error in errors {
            let mut texts = vec![format!("{error:?}"), format!("{error:#?}"), ErrorChain(&error).to_string()];
            texts.extend(iter::successors(error.source(), |cause| (*cause).source()).map(|cause| format!("{cause:?}")));
            for text in texts {
                assert!(text.len() < 6_000, "{} bytes: {}", text.len(), truncate(&text));
                assert!(text.contains("300000 bytes"), "{text}");
            }
        }
    }

    #[test]
    fn a_source_of_usual_length_keeps_its_type() {
        let failure = ServiceFailure::new(Action::GetRecords, FailureKind::Other, "failed");
        assert!(failure.caused_by(io::Error::other("no route")).source().unwrap().is::<io::Error>());
        let store = StoreError::new("failed").caused_by(io::Error::other("the disk is full"));
        assert_eq!(
            format!("{store:?}"),
            r#"StoreError { message: "failed", kind: Temporary, causes: ["the disk is full"], .. }"#
        );
    }
}
