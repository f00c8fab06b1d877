//! Converts SDK errors into [`ServiceFailure`]s.
//!
//! **Why one place.** This is the only file that maps an SDK error to a `ServiceFailure` kind, so the retry logic in
//! higher layers never depends on SDK types.

use std::{error::Error, iter};

use aws_credential_types::provider::error::CredentialsError;
use aws_sdk_kinesis::{
    config::http::HttpResponse,
    error::{ErrorMetadata, ProvideErrorMetadata, SdkError},
};

use crate::{
    error::service::{Action, FailureKind, NO_CREDENTIALS, ServiceFailure},
    util::truncate::truncate,
};

/// Converts the SDK error of a call to `action` into a [`ServiceFailure`], whose kind determines how callers react. The
/// SDK error is kept as the failure's source.
pub(crate) fn to_service_failure<E>(action: Action, error: SdkError<E, HttpResponse>) -> ServiceFailure
where
    E: ProvideErrorMetadata + Error + Send + Sync + 'static,
{
    let (mut kind, detail) = kind_and_detail(&error);
    if matches!(action, Action::GetShardIterator | Action::SubscribeToShard) && is_invalid_argument(&error) {
        kind = FailureKind::InvalidPosition;
    }
    let mut failure = ServiceFailure::new(action, kind, detail);
    if let Some(response) = error.raw_response() {
        failure = failure.with_status(response.status().as_u16());
    }
    if is_connection_lost(&error) {
        failure = failure.with_lost_connection();
    }
    if kind == FailureKind::Denied && !is_action_forbidden(&error) {
        failure = failure.with_unknown_credentials();
    }
    if is_service_error(&error) { failure.with_included_source(error) } else { failure.caused_by(error) }
}

/// Returns whether the service sent an error response. In that case, the description from [`kind_and_detail`] already
/// contains the error's full text.
pub(crate) fn is_service_error<E>(error: &SdkError<E, HttpResponse>) -> bool {
    matches!(error, SdkError::ServiceError(_))
}

/// Returns whether the connection broke before a response started. The HTTP client reports a connection reset as an I/O
/// error, and a connection closed by the peer as an "other" error with a known kind.
fn is_connection_lost<E>(error: &SdkError<E, HttpResponse>) -> bool {
    matches!(error, SdkError::DispatchFailure(failed)
        if failed.is_io() || failed.as_other().is_some())
}

/// Returns whether the service rejected an argument. For GetShardIterator and SubscribeToShard, that argument must be
/// the starting position, because earlier calls have shown that the stream and the shard are valid. The caller then
/// reports `FailureKind::InvalidPosition`.
fn is_invalid_argument<E: ProvideErrorMetadata>(error: &SdkError<E, HttpResponse>) -> bool {
    error.code() == Some("InvalidArgumentException")
}

/// Returns whether the service recognizes the credentials but does not authorize this call. Any other denial means that
/// the service rejects the credentials themselves, as it does for a few seconds after they are created or rotated. A
/// publisher retries only that second kind of denial.
fn is_action_forbidden<E: ProvideErrorMetadata>(error: &SdkError<E, HttpResponse>) -> bool {
    let forbidden_codes = [
        "AccessDenied",
        "AccessDeniedException",
        "KMSAccessDeniedException",
        "KMSOptInRequired",
        "NotAuthorized",
        "OptInRequired",
    ];
    error.code().is_some_and(|code| forbidden_codes.contains(&code))
}

/// Returns the failure kind and a description for an error from any AWS service. If no response arrived, the
/// description is generic, and only `error` itself has the reason.
pub(crate) fn kind_and_detail<E>(error: &SdkError<E, HttpResponse>) -> (FailureKind, String)
where
    E: ProvideErrorMetadata + Error + 'static,
{
    match error {
        SdkError::ServiceError(response) => {
            classify_service_error(response.err().meta(), response.raw().status().as_u16())
        }
        SdkError::ResponseError(response) => classify_unreadable_response(response.raw().status().as_u16()),
        SdkError::TimeoutError(_) | SdkError::DispatchFailure(_) => {
            classify_no_response(error, FailureKind::Unreachable)
        }
        _ => classify_no_response(error, FailureKind::Other),
    }
}

/// Returns the failure kind and a description for an error response. A known error code takes precedence over the HTTP
/// status.
fn classify_service_error(meta: &ErrorMetadata, status: u16) -> (FailureKind, String) {
    // The SDK also reports a successful response that it cannot parse as a service error.
    if meta.code().is_none() && is_success(status) {
        return classify_unreadable_response(status);
    }
    let kind = meta
        .code()
        .and_then(|code| kind_from_code_and_message(code, meta.message()))
        .unwrap_or_else(|| kind_from_status(status));
    let detail = match (meta.code(), meta.message()) {
        (Some(code), Some(message)) => format!("{code}: {message}"),
        (Some(code), None) => code.to_owned(),
        (None, Some(message)) => format!("HTTP {status}: {message}"),
        (None, None) => format!("HTTP {status} without an error code"),
    };
    (kind, truncate(&detail).into_owned())
}

/// Returns the failure kind for an error code and its message, or `None` if the code is unknown.
///
/// The service uses the same codes for a signature that does not match and for a signature whose timestamp is too old
/// or in the future, for example after the process was suspended. Only the message distinguishes the two. A bad
/// timestamp is not classified as a denial, because the next signature will be valid.
fn kind_from_code_and_message(code: &str, message: Option<&str>) -> Option<FailureKind> {
    let is_signature_time_error = || {
        let message = message.unwrap_or_default();
        ["Signature expired", "Signature not yet current"].iter().any(|text| message.contains(text))
    };
    match kind_from_code(code) {
        Some(FailureKind::Denied) if is_signature_time_error() => Some(FailureKind::Credentials),
        kind => kind,
    }
}

/// Returns the failure kind and a description for a response that cannot be parsed, because it came from a gateway
/// instead of Kinesis, or because the server closed the connection partway through.
fn classify_unreadable_response(status: u16) -> (FailureKind, String) {
    (kind_from_status(status), format!("HTTP {status} with an answer that cannot be read"))
}

/// Returns the failure for an error inside a successful response: a PutRecords entry, or a frame of an event stream.
pub(crate) fn embedded_failure(action: Action, code: &str, message: Option<&str>) -> ServiceFailure {
    let kind = kind_from_code_and_message(code, message).unwrap_or(FailureKind::Other);
    let detail = message.map_or_else(|| code.to_owned(), |message| format!("{code}: {message}"));
    ServiceFailure::new(action, kind, detail)
}

/// Returns the failure for a successful response that is missing a required value. `missing` names that value.
pub(crate) fn missing_field_failure(action: Action, missing: &str) -> ServiceFailure {
    ServiceFailure::new(action, FailureKind::Unreadable, format!("the answer holds no {missing}"))
}

/// Returns the failure kind and a description for a call that received no response, including a request that could not
/// be signed. The kind is `Credentials` if a credentials error is among the causes, and `kind` otherwise.
fn classify_no_response(error: &(dyn Error + 'static), kind: FailureKind) -> (FailureKind, String) {
    let mut causes = iter::successors(error.source(), |cause| (*cause).source());
    if causes.any(<dyn Error>::is::<CredentialsError>) {
        return (FailureKind::Credentials, NO_CREDENTIALS.to_owned());
    }
    let detail = if kind == FailureKind::Unreachable { "no answer" } else { "the request could not be sent" };
    (kind, detail.to_owned())
}

/// Returns the failure kind for an error code, or `None` if the code is unknown. Covers the codes of the Kinesis API,
/// the [KMS] errors that Kinesis passes on, and the [common] AWS errors.
///
/// Two cases are misleading. A disabled or missing KMS key is neither a missing stream nor an invalid request, since
/// the same request succeeds once the key is restored. `LimitExceeded` means a rate limit for most calls, but for
/// `CreateStream` it can also mean the shard quota.
///
/// [KMS]: https://docs.aws.amazon.com/kinesis/latest/APIReference/API_GetRecords.html#API_GetRecords_Errors
/// [common]: https://docs.aws.amazon.com/kinesis/latest/APIReference/CommonErrors.html
fn kind_from_code(code: &str) -> Option<FailureKind> {
    let kind = match code {
        "ProvisionedThroughputExceededException"
        | "LimitExceededException"
        | "KMSThrottlingException"
        | "Throttling"
        | "ThrottlingException"
        | "ThrottledException"
        | "RequestThrottled"
        | "RequestThrottledException"
        | "RequestLimitExceeded"
        | "TooManyRequestsException"
        | "BandwidthLimitExceeded"
        | "SlowDown" => FailureKind::Throttled,
        "ExpiredIteratorException" => FailureKind::IteratorExpired,
        "ResourceNotFoundException" => FailureKind::NotFound,
        "ResourceInUseException" => FailureKind::NotReady,
        "ExpiredToken" | "ExpiredTokenException" | "RequestExpired" | "RequestTimeTooSkewed" => {
            FailureKind::Credentials
        }
        "AccessDenied"
        | "AccessDeniedException"
        | "IncompleteSignature"
        | "IncompleteSignatureException"
        | "InvalidAccessKeyId"
        | "InvalidClientTokenId"
        | "InvalidSignature"
        | "InvalidSignatureException"
        | "KMSAccessDeniedException"
        | "KMSOptInRequired"
        | "MissingAuthenticationToken"
        | "MissingAuthenticationTokenException"
        | "NotAuthorized"
        | "OptInRequired"
        | "SignatureDoesNotMatch"
        | "UnrecognizedClientException" => FailureKind::Denied,
        "InternalFailure"
        | "InternalFailureException"
        | "InternalServerError"
        | "ServiceUnavailable"
        | "ServiceUnavailableException" => FailureKind::Unavailable,
        "ExpiredNextTokenException"
        | "InvalidAction"
        | "InvalidArgumentException"
        | "InvalidParameterCombination"
        | "InvalidParameterValue"
        | "MissingParameter"
        | "SerializationException"
        | "UnknownOperationException"
        | "ValidationError"
        | "ValidationException" => FailureKind::Rejected,
        "KMSDisabledException" | "KMSInvalidStateException" | "KMSNotFoundException" => FailureKind::KeyUnusable,
        _ => return None,
    };
    Some(kind)
}

/// Returns the failure kind for an HTTP status, for responses without a known error code. A bare 503 counts as an
/// outage instead of throttling, because throttling is not reported and an outage must be.
fn kind_from_status(status: u16) -> FailureKind {
    match status {
        429 => FailureKind::Throttled,
        401 | 403 => FailureKind::Denied,
        413 => FailureKind::Rejected,
        500.. => FailureKind::Unavailable,
        status if is_success(status) => FailureKind::Unreadable,
        _ => FailureKind::Other,
    }
}

fn is_success(status: u16) -> bool {
    (200..300).contains(&status)
}

#[cfg(test)]
mod tests {
    use std::io;

    use aws_sdk_kinesis::{error::ConnectorError, operation::get_records::GetRecordsError};
    use aws_smithy_types::{body::SdkBody, retry::ErrorKind};

    use super::*;
    use crate::error::chain::ErrorChain;

    type Failed = SdkError<GetRecordsError, HttpResponse>;

    fn response(status: u16) -> HttpResponse {
        HttpResponse::new(status.try_into().unwrap(), SdkBody::empty())
    }

    fn answered(status: u16, meta: ErrorMetadata) -> ServiceFailure {
        to_service_failure(Action::GetRecords, Failed::service_error(GetRecordsError::generic(meta), response(status)))
    }

    fn with_code(code: &str) -> ServiceFailure {
        answered(400, ErrorMetadata::builder().code(code).message("why").build())
    }

    fn dispatch(error: ConnectorError) -> ServiceFailure {
        to_service_failure(Action::GetRecords, Failed::dispatch_failure(error))
    }

    #[derive(Debug, thiserror::Error)]
    #[error("{0}")]
    struct Around(&'static str, #[source] io::Error);

    #[test]
    fn each_code_has_the_kind_by_which_a_caller_reacts() {
        let table = [
            (FailureKind::Throttled, "ProvisionedThroughputExceededException LimitExceededException"),
            (FailureKind::Throttled, "KMSThrottlingException ThrottlingException SlowDown TooManyRequestsException"),
            (FailureKind::IteratorExpired, "ExpiredIteratorException"),
            (FailureKind::NotFound, "ResourceNotFoundException"),
            (FailureKind::NotReady, "ResourceInUseException"),
            (FailureKind::Denied, "AccessDenied AccessDeniedException KMSAccessDeniedException KMSOptInRequired"),
            (FailureKind::Credentials, "ExpiredToken ExpiredTokenException RequestExpired RequestTimeTooSkewed"),
            (FailureKind::Denied, "UnrecognizedClientException InvalidSignatureException"),
            (FailureKind::Denied, "MissingAuthenticationTokenException InvalidClientTokenId"),
            (FailureKind::Rejected, "InvalidArgumentException ValidationException SerializationException"),
            (FailureKind::Rejected, "ExpiredNextTokenException UnknownOperationException"),
            (FailureKind::KeyUnusable, "KMSDisabledException KMSInvalidStateException KMSNotFoundException"),
            (
                FailureKind::Unavailable,
                "InternalFailureException InternalFailure InternalServerError ServiceUnavailable",
            ),
            (FailureKind::Other, "NeverHeardOfException"),
        ];
        for (kind, code) in table.iter().flat_map(|(kind, codes)| codes.split(' ').map(move |code| (kind, code))) {
            assert_eq!(with_code(code).kind(), *kind, "{code}");
        }
    }

    // P4
    #[test]
    fn a_denial_says_whether_the_service_knows_the_credentials() {
        let table = [
            (false, "AccessDeniedException KMSAccessDeniedException ThrottlingException"),
            (true, "UnrecognizedClientException InvalidClientTokenId SignatureDoesNotMatch"),
        ];
        for (is_unknown, code) in table.iter().flat_map(|(is, codes)| codes.split(' ').map(move |code| (is, code))) {
            assert_eq!(with_code(code).has_unknown_credentials(), *is_unknown, "{code}");
        }
        assert!(answered(403, ErrorMetadata::builder().build()).has_unknown_credentials());
    }

    #[test]
    fn a_response_without_a_known_code_is_classified_by_its_status() {
        let bare = |status| answered(status, ErrorMetadata::builder().build()).kind();
        assert_eq!(bare(429), FailureKind::Throttled);
        assert_eq!(bare(403), FailureKind::Denied);
        assert_eq!(bare(413), FailureKind::Rejected);
        for (status, kind) in [
            (200, FailureKind::Unreadable),
            (400, FailureKind::Other),
            (404, FailureKind::Other),
            (500, FailureKind::Unavailable),
        ] {
            assert_eq!(bare(status), kind, "{status}");
        }
        assert_eq!((bare(502), bare(503)), (FailureKind::Unavailable, FailureKind::Unavailable));
        let unreadable = Failed::response_error("unexpected token '<'", response(429));
        assert_eq!(to_service_failure(Action::GetRecords, unreadable).kind(), FailureKind::Throttled);
    }

    #[test]
    fn a_failure_carries_the_code_and_message_of_the_service() {
        let text = |status, meta| answered(status, meta).to_string();
        let meta = ErrorMetadata::builder;
        let denied = meta().code("AccessDeniedException").message("User: x is not authorized").build();
        assert_eq!(text(400, denied), "kinesis:GetRecords failed: AccessDeniedException: User: x is not authorized");
        assert_eq!(text(400, meta().code("Odd").build()), "kinesis:GetRecords failed: Odd");
        assert_eq!(text(400, meta().message("no").build()), "kinesis:GetRecords failed: HTTP 400: no");
        assert_eq!(text(500, meta().build()), "kinesis:GetRecords failed: HTTP 500 without an error code");
        let long = answered(400, meta().code("Odd").message("x".repeat(300_000)).build());
        let said = [long.to_string(), format!("{long:?}"), long.source().unwrap().to_string()];
        assert!(said.iter().all(|said| said.len() < 2_000), "{said:?}");
        let gateway = Failed::response_error("unexpected token '<'", response(502));
        assert_eq!(
            to_service_failure(Action::PutRecord, gateway).to_string(),
            "kinesis:PutRecord failed: HTTP 502 with an answer that cannot be read"
        );
    }

    // P4
    #[test]
    fn only_408_and_504_are_timeouts_of_a_gateway() {
        for (status, expected) in [(408, true), (500, false), (503, false), (504, true)] {
            let page = Failed::response_error("unexpected token '<'", response(status));
            assert_eq!(to_service_failure(Action::PutRecords, page).is_gateway_timeout(), expected, "{status}");
            assert_eq!(answered(status, ErrorMetadata::builder().build()).is_gateway_timeout(), expected, "{status}");
        }
    }

    #[test]
    fn the_sources_hold_the_cause_of_a_missing_response() {
        let refused = Around("tcp connect error", io::Error::other("Connection refused (os error 111)"));
        let refused = dispatch(ConnectorError::io(Around("client error (Connect)", io::Error::other(refused)).into()));
        assert_eq!(refused.kind(), FailureKind::Unreachable);
        assert_eq!(
            ErrorChain(&refused).to_string(),
            "kinesis:GetRecords failed: no answer: dispatch failure: io error: client error (Connect): tcp connect error: \
             Connection refused (os error 111)"
        );

        let late =
            to_service_failure(Action::ListShards, Failed::timeout_error("operation timeout occurred after 30s"));
        assert_eq!(late.kind(), FailureKind::Unreachable);
        assert_eq!(late.to_string(), "kinesis:ListShards failed: no answer");
        assert!(ErrorChain(&late).to_string().ends_with(": operation timeout occurred after 30s"));

        let unmade = to_service_failure(Action::PutRecord, Failed::construction_failure("no such field"));
        assert_eq!(unmade.kind(), FailureKind::Other);
        assert_eq!(unmade.to_string(), "kinesis:PutRecord failed: the request could not be sent");
        assert!(ErrorChain(&unmade).to_string().ends_with(": no such field"));
    }

    // H7
    #[test]
    fn only_an_invalid_argument_of_an_iterator_request_is_an_invalid_position() {
        let kind = |action, code| {
            let meta = ErrorMetadata::builder().code(code).message("StartingSequenceNumber 49 is invalid").build();
            to_service_failure(action, Failed::service_error(GetRecordsError::generic(meta), response(400))).kind()
        };
        assert_eq!(kind(Action::GetShardIterator, "InvalidArgumentException"), FailureKind::InvalidPosition);
        assert_eq!(kind(Action::GetRecords, "InvalidArgumentException"), FailureKind::Rejected);
        for code in ["ValidationException", "SerializationException", "InvalidParameterValue"] {
            assert_eq!(kind(Action::GetShardIterator, code), FailureKind::Rejected, "{code}");
        }
        let bare = ErrorMetadata::builder().build();
        let gateway = Failed::service_error(GetRecordsError::generic(bare), response(413));
        assert_eq!(to_service_failure(Action::GetShardIterator, gateway).kind(), FailureKind::Rejected);
    }

    // L3
    #[test]
    fn missing_credentials_are_named_and_may_come_later() {
        let none = CredentialsError::not_loaded("no providers in chain provided credentials");
        let denied = dispatch(ConnectorError::other(none.into(), None));
        assert_eq!(denied.kind(), FailureKind::Credentials);
        assert_eq!(
            ErrorChain(&denied).to_string(),
            "kinesis:GetRecords failed: no credentials: dispatch failure: other: the credential provider was not enabled: \
             no providers in chain provided credentials"
        );
    }

    // R10, L3
    #[test]
    fn a_signature_that_is_too_old_or_too_young_is_no_wrong_one() {
        let kind = |code: &str, message: &str| {
            answered(400, ErrorMetadata::builder().code(code).message(message).build()).kind()
        };
        let expired = "Signature expired: 20260101T000000Z is now earlier than 20260101T000500Z";
        let young = "Signature not yet current: 20260101T001000Z is still later than 20260101T000500Z";
        let wrong = "The request signature we calculated does not match the signature you provided.";
        for code in ["InvalidSignatureException", "SignatureDoesNotMatch"] {
            assert_eq!(kind(code, expired), FailureKind::Credentials);
            assert_eq!(kind(code, young), FailureKind::Credentials);
            assert_eq!(kind(code, wrong), FailureKind::Denied);
        }
    }

    // R10
    #[test]
    fn a_connection_that_breaks_before_the_response_is_told_apart_from_a_timeout() {
        let closed = |kind| ConnectorError::other(io::Error::other("incomplete message").into(), kind);
        let table = [
            (dispatch(ConnectorError::io(io::Error::other("connection reset by peer").into())), true),
            (dispatch(closed(Some(ErrorKind::TransientError))), true),
            (dispatch(closed(None)), false),
            (dispatch(ConnectorError::timeout(io::Error::other("late").into())), false),
            (to_service_failure(Action::GetRecords, Failed::timeout_error("late")), false),
            (to_service_failure(Action::GetRecords, Failed::response_error("cut off", response(200))), false),
            (with_code("InternalFailure"), false),
        ];
        for (failure, is_lost) in table {
            assert_eq!(failure.is_lost_connection(), is_lost, "{failure:?}");
        }
    }

    // X3
    #[test]
    fn the_error_of_the_sdk_stays_the_source() {
        let failure = with_code("AccessDeniedException");
        assert!(failure.source().unwrap().is::<Failed>());
    }
}
