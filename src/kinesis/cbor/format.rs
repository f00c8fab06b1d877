//! Which format a connection speaks.
//!
//! An answer in CBOR decides it for good, and so does a plain refusal. An error that any server may give on a bad day
//! decides nothing: CBOR is tried again, after pauses that grow.

use std::sync::{Mutex, Once};

use aws_sdk_kinesis::{config::http::HttpResponse, error::ProvideErrorMetadata, error::SdkError};
use tokio::time::{Duration, Instant};

use super::CONTENT_TYPE;
use crate::{
    config::wire_format::WireFormat,
    util::{backoff::exponential_backoff, mutex::lock},
};

/// How long CBOR is not tried after the second doubtful refusal, and at most.
const PAUSES: [Duration; 2] = [Duration::from_secs(1), Duration::from_mins(5)];

/// How a server refused a call in CBOR.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::kinesis) enum Refusal {
    /// It does not understand CBOR.
    Plain,
    /// It may have failed for another reason.
    Doubtful,
}

#[derive(Clone, Copy, Debug)]
enum CborSupport {
    Decided(WireFormat),
    /// After so many doubtful refusals, calls are in JSON until this time.
    Open {
        refusals: u32,
        json_until: Option<Instant>,
    },
}

/// The format of one connection.
#[derive(Debug)]
pub(in crate::kinesis) struct Format {
    knowledge: Mutex<CborSupport>,
    /// Logs once that times are in seconds.
    has_seconds: Once,
}

impl CborSupport {
    fn is_cbor(self, now: Instant) -> bool {
        match self {
            Self::Decided(format) => format == WireFormat::Cbor,
            Self::Open { json_until, .. } => json_until.is_none_or(|until| until <= now),
        }
    }

    /// After a call that was refused in CBOR, and succeeded in JSON.
    fn refused(self, refusal: Refusal, now: Instant) -> Self {
        match (self, refusal) {
            (Self::Open { .. }, Refusal::Plain) => Self::Decided(WireFormat::Json),
            // Calls that fail together count as one, or two.
            (Self::Open { refusals, .. }, Refusal::Doubtful) if self.is_cbor(now) => {
                let json_until = (refusals > 0).then(|| now + exponential_backoff(PAUSES[0], PAUSES[1], refusals));
                Self::Open { refusals: refusals.saturating_add(1), json_until }
            }
            _ => self,
        }
    }
}

impl Format {
    pub(in crate::kinesis) fn new(wanted: WireFormat) -> Self {
        let open = CborSupport::Open { refusals: 0, json_until: None };
        let knowledge = if wanted == WireFormat::Json { CborSupport::Decided(wanted) } else { open };
        Self { knowledge: knowledge.into(), has_seconds: Once::new() }
    }

    /// Whether to send the next call in CBOR.
    pub(in crate::kinesis) fn is_cbor(&self) -> bool {
        lock(&self.knowledge).is_cbor(Instant::now())
    }

    /// Whether the server may refuse CBOR. This stays true once it has refused it: other calls may be under way.
    pub(in crate::kinesis) fn may_be_refused(&self) -> bool {
        !matches!(*lock(&self.knowledge), CborSupport::Decided(WireFormat::Cbor))
    }

    /// The server answered in CBOR.
    pub(in crate::kinesis) fn answered_in_cbor(&self) {
        if let open @ CborSupport::Open { .. } = &mut *lock(&self.knowledge) {
            *open = CborSupport::Decided(WireFormat::Cbor);
        }
    }

    /// The server answered in JSON, after this refusal if the call was first made in CBOR.
    pub(in crate::kinesis) fn answered_in_json(&self, refusal: Option<Refusal>) {
        let Some(refusal) = refusal else { return };
        let mut knowledge = lock(&self.knowledge);
        if let (CborSupport::Open { .. }, Refusal::Plain) = (*knowledge, refusal) {
            tracing::info!("the server does not understand CBOR, so this connection speaks JSON from now on");
        }
        *knowledge = knowledge.refused(refusal, Instant::now());
    }

    /// The server wrote times in seconds.
    pub(in crate::kinesis) fn answered_in_seconds(&self) {
        self.has_seconds.call_once(|| {
            tracing::warn!("the server tells times in seconds where Kinesis tells milliseconds; they are scaled");
        });
    }
}

pub(super) fn is_cbor(response: &HttpResponse) -> bool {
    response.headers().get("content-type").is_some_and(|content| content.starts_with(CONTENT_TYPE))
}

/// Whether a call seems to have failed because the server does not understand CBOR.
///
/// Such a server answers with an error in another format that says nothing about the call itself: it cannot parse the
/// request, does not find its operation, or fails over it. A gateway that answers for a server (502 to 504) says
/// nothing about it. The call is repeated in JSON. If the server failed for another reason, a record may be stored
/// twice, as after any such failure.
pub(in crate::kinesis) fn refusal<E: ProvideErrorMetadata>(error: &SdkError<E, HttpResponse>) -> Option<Refusal> {
    let response = error.raw_response().filter(|response| !is_cbor(response))?;
    let code = error.as_service_error().and_then(|error| error.meta().code());
    match (code, response.status().as_u16()) {
        (Some("SerializationException" | "UnknownOperationException"), _) | (None, 406 | 415 | 501) => {
            Some(Refusal::Plain)
        }
        (Some("InternalFailure"), _) | (None, 400 | 404 | 500) => Some(Refusal::Doubtful),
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
        let json = Format::new(WireFormat::Json);
        assert!(!json.is_cbor());

        let open = Format::new(WireFormat::Cbor);
        assert!(open.is_cbor() && open.may_be_refused());
        open.answered_in_json(Some(Refusal::Plain));
        open.answered_in_cbor();
        assert!(!open.is_cbor() && open.may_be_refused());

        let cbor = Format::new(WireFormat::Cbor);
        cbor.answered_in_cbor();
        cbor.answered_in_json(Some(Refusal::Plain));
        assert!(cbor.is_cbor() && !cbor.may_be_refused());
    }

    #[test]
    fn cbor_is_tried_ever_less_often_while_the_refusals_are_doubtful() {
        let (start, mut knowledge, mut tried) =
            (Instant::now(), CborSupport::Open { refusals: 0, json_until: None }, vec![]);
        for second in 0..1_200 {
            let now = start + Duration::from_secs(second);
            if knowledge.is_cbor(now) {
                tried.push(second);
                knowledge = (0..20).fold(knowledge, |knowledge, _| knowledge.refused(Refusal::Doubtful, now));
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
            refusal(&SdkError::service_error(GetRecordsError::generic(meta.build()), response))
        };
        let json = "application/x-amz-json-1.1";
        for (status, content, code, expected) in [
            (400, json, Some("SerializationException"), Some(Refusal::Plain)),
            (415, "text/plain", None, Some(Refusal::Plain)),
            (404, "text/xml", None, Some(Refusal::Doubtful)),
            (500, "text/html", None, Some(Refusal::Doubtful)),
            (500, json, Some("InternalFailure"), Some(Refusal::Doubtful)),
            (400, CONTENT_TYPE, Some("SerializationException"), None),
            (400, json, Some("ExpiredIteratorException"), None),
            (429, json, None, None),
            (503, "text/html", None, None),
        ] {
            assert_eq!(refuses(status, content, code), expected, "{status} {content} {code:?}");
        }
        assert_eq!(refusal(&SdkError::<GetRecordsError, _>::timeout_error("late")), None);
    }
}
