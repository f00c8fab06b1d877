//! Failures of single calls to Kinesis or a lease store. These types are the layer between the SDK's errors and
//! [`KinesisError`].
//!
//! [`KinesisError`]: crate::KinesisError

use std::{error::Error, fmt, iter, num::NonZeroU16, sync::Arc};

use crate::util::{
    escape::escape,
    truncate::{MAX_EXTERNAL_TEXT_BYTES, truncate, truncate_to},
};

/// A Kinesis API operation. Displays as the permission that the call needs, as in `kinesis:GetRecords`.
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
    /// `IncreaseStreamRetentionPeriod`
    IncreaseStreamRetentionPeriod,
    /// `ListShards`
    ListShards,
    /// `PutRecord`
    PutRecord,
    /// `PutRecords`
    PutRecords,
    /// `RegisterStreamConsumer`
    RegisterStreamConsumer,
    /// `StartStreamEncryption`
    StartStreamEncryption,
    /// `SubscribeToShard`
    SubscribeToShard,
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "kinesis:{self:?}")
    }
}

/// The reason why a call failed, grouped by how a caller should react.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum FailureKind {
    /// The rate limit on calls or bytes was exceeded. The same call succeeds a little later.
    Throttled,
    /// The shard iterator has expired. An iterator is valid for five minutes.
    IteratorExpired,
    /// The stream or the shard does not exist.
    NotFound,
    /// The registered consumer for enhanced fan-out does not exist.
    ConsumerNotFound,
    /// The stream, or its enhanced fan-out consumer, is being created, updated or deleted. For `SubscribeToShard`, this
    /// can also mean that another subscription of the same consumer is reading the shard.
    NotReady,
    /// The credentials do not permit this call, or the service does not recognize them.
    Denied,
    /// The credentials could not be loaded, or the credentials or their signature have expired. The library retries the
    /// call, and the failure ends once valid credentials load.
    Credentials,
    /// The service rejects the request. The same request would fail again.
    Rejected,
    /// The service does not accept an iterator's starting position: it no longer retains the record with that sequence
    /// number, the number belongs to another shard or stream, or the timestamp is in the future.
    InvalidPosition,
    /// The stream's KMS key is disabled, missing, or in a state in which it cannot be used.
    KeyUnusable,
    /// No response: the endpoint could not be reached, or the call timed out.
    Unreachable,
    /// The response reports success, but it cannot be parsed, or the requested data is missing from it. A record that
    /// the call wrote may have been stored.
    Unreadable,
    /// A fault inside the service: HTTP 500 and above. The same call may succeed later.
    Unavailable,
    /// Any other failure.
    Other,
}

/// The `detail` text of a call that was not sent because no credentials were found.
pub(crate) const NO_CREDENTIALS: &str = "no credentials";

/// A failed call to Kinesis. Its [`source`](Error::source) is the SDK's own error.
///
/// The message names the call and the region, and either gives the service's response or says that no response arrived.
/// The chain of sources gives the cause.
#[derive(Clone)]
pub struct ServiceFailure {
    action: Action,
    kind: FailureKind,
    detail: Arc<str>,
    source: Option<Arc<dyn Error + Send + Sync>>,
    includes_source: bool,
    lost_connection: bool,
    unknown_credentials: bool,
    /// The HTTP status, if a response was received.
    status: Option<NonZeroU16>,
    target: Option<Arc<CallTarget>>,
}

/// The region and endpoint that a call was sent to. Displays as in ` in eu-central-1`, or
/// ` at http://127.0.0.1:4567 (us-east-1)`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CallTarget {
    pub(crate) region: String,
    /// The endpoint URL, without the user name, password and query. `None` for the region's default endpoint.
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
    /// A very long `detail` is truncated.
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
        self.source = Some(printable_source(Arc::new(source)));
        self
    }

    /// Attaches the region and endpoint that were called, so that the message names them.
    pub(crate) fn with_target(self, target: &Arc<CallTarget>) -> Self {
        Self { target: Some(Arc::clone(target)), ..self }
    }

    pub(crate) fn with_proxy(self, proxy: &str) -> Self {
        Self { detail: format!("{} through the proxy {proxy}", self.detail).into(), ..self }
    }

    /// Sets a source whose message is already part of `detail`, so that `ErrorChain` does not print it twice.
    pub(crate) fn with_included_source(self, source: impl Error + Send + Sync + 'static) -> Self {
        Self { includes_source: true, ..self.caused_by(source) }
    }

    /// Returns whether the message already includes the source's message, so that a log does not need to show both.
    pub(crate) fn includes_source(&self) -> bool {
        self.includes_source
    }

    /// Marks the failure as a connection that was lost before the response started.
    pub(crate) fn with_lost_connection(self) -> Self {
        Self { lost_connection: true, ..self }
    }

    /// Returns whether the connection was lost before the response started. This can happen to any connection at any
    /// time.
    pub(crate) fn is_lost_connection(&self) -> bool {
        self.lost_connection
    }

    pub(crate) fn with_status(self, status: u16) -> Self {
        Self { status: NonZeroU16::new(status), ..self }
    }

    pub(crate) fn is_gateway_timeout(&self) -> bool {
        matches!(self.status.map(NonZeroU16::get), Some(408 | 504))
    }

    /// Marks the failure as a rejection of the credentials themselves, as opposed to a missing permission for this
    /// call.
    pub(crate) fn with_unknown_credentials(self) -> Self {
        Self { unknown_credentials: true, ..self }
    }

    /// Returns whether the service rejected the credentials themselves, as opposed to denying this particular call. The
    /// service may recognize the credentials a little later.
    pub(crate) fn has_unknown_credentials(&self) -> bool {
        self.unknown_credentials
    }

    pub(crate) fn lacks_credentials(&self) -> bool {
        self.kind == FailureKind::Credentials && *self.detail == *NO_CREDENTIALS
    }

    /// Returns whether the call was throttled by Kinesis itself, and not by KMS.
    pub(crate) fn is_kinesis_throttle(&self) -> bool {
        self.kind == FailureKind::Throttled && !self.detail.contains("KMSThrottling")
    }

    /// Returns the shard that the error message names, if any, as in "Rate exceeded for shard shardId-000000000001 in
    /// stream orders".
    pub(crate) fn named_shard(&self) -> Option<crate::types::id::ShardId> {
        const PREFIX: &str = "shardId-";
        let name = &self.detail[self.detail.find(PREFIX)?..];
        let digits = name[PREFIX.len()..].bytes().take_while(u8::is_ascii_digit).count();
        (digits > 0).then(|| name[..PREFIX.len() + digits].into())
    }

    /// Returns the operation that failed.
    #[must_use]
    pub fn action(&self) -> Action {
        self.action
    }

    /// Returns the reason why the call failed.
    #[must_use]
    pub fn kind(&self) -> FailureKind {
        self.kind
    }

    /// Returns the region that was called, or `None` if nothing was sent.
    #[must_use]
    pub fn region(&self) -> Option<&str> {
        self.target.as_deref().map(|target| target.region.as_str())
    }

    /// Returns the endpoint that was called, without the user name and password. Returns `None` if it was the region's
    /// default endpoint, or if nothing was sent.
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
        write!(f, ": {}", escape(&self.detail))?;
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

fn causes(error: &(dyn Error + 'static)) -> impl Iterator<Item = String> {
    iter::successors(error.source(), |cause| (*cause).source()).map(ToString::to_string)
}

/// Returns `source` unchanged, unless its message or the message of a cause exceeds `MAX_MESSAGE_BYTES` or could
/// control a terminal. In that case, returns a [`PrintableError`] with the start of the first such message.
pub(crate) fn printable_source(source: Arc<dyn Error + Send + Sync>) -> Arc<dyn Error + Send + Sync> {
    // Many errors span lines, and callers may rely on their types.
    let is_command = |ch: char| ch.is_control() && !ch.is_ascii_whitespace();
    let is_unfit = |text: &String| text.len() > MAX_MESSAGE_BYTES || text.contains(is_command);
    let unfit = iter::once(source.to_string()).chain(causes(&*source)).find(is_unfit);
    match unfit {
        None => source,
        Some(text) => Arc::new(PrintableError(escape(&truncate(&text)).into())),
    }
}

/// A replacement for an error whose message is unfit to print. Holds the escaped start of the message.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct PrintableError(Box<str>);

/// The maximum length of an error message. It is large enough for a message that combines this library's own words with
/// external texts that are already truncated.
const MAX_MESSAGE_BYTES: usize = 3 * MAX_EXTERNAL_TEXT_BYTES;

/// The reason why a call to a lease store failed, grouped by how the library reacts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum StoreErrorKind {
    /// The call may succeed later, so the library retries it. This is the default.
    #[default]
    Temporary,
    /// The lease row is malformed, for example because it was edited manually. Only that row's shard is blocked, and
    /// the library retries its writes with increasing backoff.
    UnreadableRow,
    /// There are no credentials for the store, or the store does not accept them. Credentials may load later, so the
    /// library retries the call. Once the failure has persisted for the subscription's
    /// [`patience`](crate::KinesisStream::patience), the stream yields a
    /// [`KinesisError::Lasting`](crate::KinesisError::Lasting).
    Credentials,
    /// The store cannot work with its current setup: the table is missing or has a different key, or a permission is
    /// missing.
    Unusable,
}

/// A failed call to a lease store. Implementations of [`LeaseStore`](crate::LeaseStore) create this error, with the
/// database's own error as its source.
#[derive(Clone, thiserror::Error)]
#[error("{}", escape(message))]
pub struct StoreError {
    message: Arc<str>,
    kind: StoreErrorKind,
    source: Option<Arc<dyn Error + Send + Sync>>,
    includes_source: bool,
    is_start_failure: bool,
    may_persist: bool,
}

impl StoreError {
    /// Creates an error with the given message, such as `"the table refused the write"`. Its kind is
    /// [`StoreErrorKind::Temporary`]. A very long message is truncated.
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

    /// Returns the reason why the call to the store failed.
    #[must_use]
    pub fn kind(&self) -> StoreErrorKind {
        self.kind
    }

    /// Sets the database's error as the [`source`](Error::source).
    #[must_use]
    pub fn caused_by(mut self, source: impl Error + Send + Sync + 'static) -> Self {
        self.source = Some(printable_source(Arc::new(source)));
        self
    }

    /// Sets a source whose text is already part of the message, so that `ErrorChain` does not print it twice.
    #[cfg(any(test, feature = "dynamodb"))]
    pub(crate) fn with_included_source(self, source: impl Error + Send + Sync + 'static) -> Self {
        Self { includes_source: true, ..self.caused_by(source) }
    }

    /// Marks this error as the reason why `subscribe` fails, which makes its class `Fatal` instead of `Transient`.
    pub(crate) fn into_start_failure(self) -> Self {
        Self { is_start_failure: true, ..self }
    }

    pub(crate) fn is_start_failure(&self) -> bool {
        self.is_start_failure
    }

    /// Returns whether the message already includes the source's message, so that a log does not need to show both.
    pub(crate) fn includes_source(&self) -> bool {
        self.includes_source
    }

    /// Sets whether this transient failure needs an operator if it persists, as a full disk does (X2).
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
