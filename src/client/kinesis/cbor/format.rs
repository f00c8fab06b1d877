//! Negotiates whether a connection uses CBOR or JSON.
//!
//! A successful CBOR response or a definite refusal of CBOR decides the format permanently. An ambiguous error, which
//! any server could return during a transient fault, decides nothing: CBOR is retried with exponential backoff.

use std::sync::{Mutex, Once};

use aws_sdk_kinesis::{config::http::HttpResponse, error::ProvideErrorMetadata, error::SdkError};
use tokio::time::{Duration, Instant};

use super::CONTENT_TYPE;
use crate::{
    config::wire_format::WireFormat,
    util::{backoff::exponential_backoff, mutex::lock},
};

/// The minimum and maximum backoff before CBOR is retried. The backoff starts with the second ambiguous refusal.
const CBOR_RETRY_DELAY_RANGE: [Duration; 2] = [Duration::from_secs(1), Duration::from_mins(5)];

/// How clearly a failed CBOR call shows that the server does not support CBOR.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::client::kinesis) enum CborRefusal {
    /// The server does not support CBOR.
    Definite,
    /// The call may have failed for another reason.
    Ambiguous,
}

#[derive(Clone, Copy, Debug)]
enum CborSupport {
    Decided(WireFormat),
    /// The format is not decided yet. There have been `refusals` ambiguous refusals, and calls use JSON until
    /// `json_until`.
    Undecided {
        refusals: u32,
        json_until: Option<Instant>,
    },
}

/// Tracks whether one connection uses CBOR or JSON.
#[derive(Debug)]
pub(in crate::client::kinesis) struct FormatNegotiator {
    support: Mutex<CborSupport>,
    /// Ensures that the warning about timestamps in seconds is logged only once.
    seconds_warning: Once,
}

impl CborSupport {
    /// Returns whether a call at `now` should be sent in CBOR rather than JSON. While the server's support is
    /// undecided, CBOR is tried except during the backoff after ambiguous refusals.
    fn is_cbor(self, now: Instant) -> bool {
        match self {
            Self::Decided(format) => format == WireFormat::Cbor,
            Self::Undecided { json_until, .. } => json_until.is_none_or(|until| until <= now),
        }
    }

    /// Returns the new state after a call was refused in CBOR and then succeeded in JSON. A definite refusal selects
    /// JSON permanently. An ambiguous refusal may be a transient fault, so from the second such refusal on, JSON is
    /// used only for a growing backoff. A format that is already decided stays.
    fn after_refusal(self, refusal: CborRefusal, now: Instant) -> Self {
        match (self, refusal) {
            (Self::Undecided { .. }, CborRefusal::Definite) => Self::Decided(WireFormat::Json),
            // Refusals during the backoff are ignored, so concurrent failures count at most twice.
            (Self::Undecided { refusals, .. }, CborRefusal::Ambiguous) if self.is_cbor(now) => {
                let json_until = (refusals > 0)
                    .then(|| now + exponential_backoff(CBOR_RETRY_DELAY_RANGE[0], CBOR_RETRY_DELAY_RANGE[1], refusals));
                Self::Undecided { refusals: refusals.saturating_add(1), json_until }
            }
            _ => self,
        }
    }
}

impl FormatNegotiator {
    /// Creates the negotiator of a connection's wire format. If JSON is `wanted`, CBOR is never tried. Otherwise calls
    /// start in CBOR, and fall back to JSON if the server refuses it.
    pub(in crate::client::kinesis) fn new(wanted: WireFormat) -> Self {
        let undecided = CborSupport::Undecided { refusals: 0, json_until: None };
        let support = if wanted == WireFormat::Json { CborSupport::Decided(wanted) } else { undecided };
        Self { support: support.into(), seconds_warning: Once::new() }
    }

    /// Returns whether the next call should be sent in CBOR.
    pub(in crate::client::kinesis) fn is_cbor(&self) -> bool {
        lock(&self.support).is_cbor(Instant::now())
    }

    /// Returns whether a failed CBOR call could be a refusal of the format, which is the case unless CBOR is known to
    /// work. This stays `true` after the switch to JSON, because other CBOR calls may still be in flight.
    pub(in crate::client::kinesis) fn may_be_refused(&self) -> bool {
        !matches!(*lock(&self.support), CborSupport::Decided(WireFormat::Cbor))
    }

    /// Records a successful CBOR response, which selects CBOR permanently unless the format is already decided.
    pub(in crate::client::kinesis) fn on_cbor_response(&self) {
        if let undecided @ CborSupport::Undecided { .. } = &mut *lock(&self.support) {
            *undecided = CborSupport::Decided(WireFormat::Cbor);
        }
    }

    /// Records a successful JSON response. `refusal` is how the server refused the same call in CBOR, or `None` if CBOR
    /// was not tried, in which case nothing changes. While the format is undecided, a definite refusal switches the
    /// connection to JSON permanently, and repeated ambiguous refusals switch it temporarily.
    pub(in crate::client::kinesis) fn on_json_response(&self, refusal: Option<CborRefusal>) {
        let Some(refusal) = refusal else { return };
        let mut support = lock(&self.support);
        if let (CborSupport::Undecided { .. }, CborRefusal::Definite) = (*support, refusal) {
            tracing::info!("the server does not understand CBOR, so this connection speaks JSON from now on");
        }
        *support = support.after_refusal(refusal, Instant::now());
    }

    /// Warns, once per connection, that the server sends timestamps in seconds instead of milliseconds.
    pub(in crate::client::kinesis) fn warn_timestamps_in_seconds(&self) {
        self.seconds_warning.call_once(|| {
            tracing::warn!("the server tells times in seconds where Kinesis tells milliseconds; they are scaled");
        });
    }
}

pub(super) fn is_cbor(response: &HttpResponse) -> bool {
    response.headers().get("content-type").is_some_and(|content| content.starts_with(CONTENT_TYPE))
}

/// Returns the kind of refusal if a call seems to have failed because the server does not support CBOR, and `None` for
/// any other error.
///
/// Such a server responds with a non-CBOR error that is unrelated to the content of the call: it cannot parse the
/// request, does not find the operation, or fails internally. A gateway error (502 to 504) reveals nothing about the
/// server. The caller retries a refused call in JSON. If the server actually failed for another reason, a record may be
/// stored twice, as after any such failure.
pub(in crate::client::kinesis) fn classify_refusal<E: ProvideErrorMetadata>(
    error: &SdkError<E, HttpResponse>,
) -> Option<CborRefusal> {
    let response = error.raw_response().filter(|response| !is_cbor(response))?;
    match (error.code(), response.status().as_u16()) {
        (Some("SerializationException" | "UnknownOperationException"), _) | (None, 406 | 415 | 501) => {
            Some(CborRefusal::Definite)
        }
        (Some("InternalFailure"), _) | (None, 400 | 404 | 500) => Some(CborRefusal::Ambiguous),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use aws_sdk_kinesis::operation::get_records::GetRecordsError;
    use aws_smithy_types::{body::SdkBody, error::ErrorMetadata};

    use super::*;

    #[test]
    fn the_first_answer_decides() {
        let json = FormatNegotiator::new(WireFormat::Json);
        assert!(!json.is_cbor());

        let open = FormatNegotiator::new(WireFormat::Cbor);
        assert!(open.is_cbor() && open.may_be_refused());
        open.on_json_response(Some(CborRefusal::Definite));
        open.on_cbor_response();
        assert!(!open.is_cbor() && open.may_be_refused());

        let cbor = FormatNegotiator::new(WireFormat::Cbor);
        cbor.on_cbor_response();
        cbor.on_json_response(Some(CborRefusal::Definite));
        assert!(cbor.is_cbor() && !cbor.may_be_refused());
    }

    #[test]
    fn cbor_is_tried_ever_less_often_while_the_refusals_are_doubtful() {
        let (start, mut knowledge, mut tried) =
            (Instant::now(), CborSupport::Undecided { refusals: 0, json_until: None }, vec![]);
        for second in 0..1_200 {
            let now = start + Duration::from_secs(second);
            if knowledge.is_cbor(now) {
                tried.push(second);
                knowledge =
                    (0..20).fold(knowledge, |knowledge, _| knowledge.after_refusal(CborRefusal::Ambiguous, now));
            }
        }
        assert_eq!(tried, [0, 1, 3, 7, 15, 31, 63, 127, 255, 511, 811, 1_111]);
    }

    #[test]
    fn only_an_error_that_says_nothing_about_the_call_refuses_cbor() {
        let refuses = |status: u16, content: &'static str, code: Option<&str>| {
            let mut response = HttpResponse::new(status.try_into().unwrap(), SdkBody::empty());
            response.headers_mut().insert("content-type", content);
            let mut meta = ErrorMetadata::builder();
            if let Some(code) = code {
                meta = meta.code(code);
            }
            classify_refusal(&SdkError::service_error(GetRecordsError::generic(meta.build()), response))
        };
        let json = "application/x-amz-json-1.1";
        for (status, content, code, expected) in [
            (400, json, Some("SerializationException"), Some(CborRefusal::Definite)),
            (415, "text/plain", None, Some(CborRefusal::Definite)),
            (404, "text/xml", None, Some(CborRefusal::Ambiguous)),
            (500, "text/html", None, Some(CborRefusal::Ambiguous)),
            (500, json, Some("InternalFailure"), Some(CborRefusal::Ambiguous)),
            (400, CONTENT_TYPE, Some("SerializationException"), None),
            (400, json, Some("ExpiredIteratorException"), None),
            (429, json, None, None),
            (503, "text/html", None, None),
        ] {
            assert_eq!(refuses(status, content, code), expected, "{status} {content} {code:?}");
        }
        assert_eq!(classify_refusal(&SdkError::<GetRecordsError, _>::timeout_error("late")), None);
    }
}
