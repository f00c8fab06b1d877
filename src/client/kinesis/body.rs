//! Collects a response body into one buffer.

use std::{future::pending, mem, sync::Arc};

use aws_sdk_kinesis::{config::http::HttpResponse, error::BoxError};
use aws_smithy_types::body::SdkBody;
use bytes::Bytes;
use futures::stream;
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use tokio::select;

use super::spare_buffers::SpareBuffers;
use crate::util::watched::Watched;

/// The maximum memory preallocated for a response's declared length. The largest page has 10 MiB of data.
const MAX_PREALLOCATED_BYTES: usize = 12 << 20;

tokio::task_local! {
    static GATE: Arc<BodyGate>;
}

/// A task-local check that decides from a response's declared length whether to receive its body.
struct BodyGate {
    admits: Box<dyn Fn(usize) -> bool + Send + Sync>,
    /// The length of the body that `admits` rejected, if any.
    refused_length: Watched<Option<usize>>,
}

/// Runs `call`, and cancels it before its response body is received if `admits` returns `false` for the body's length.
/// In that case, returns the length as the error. A shard reader uses this to avoid receiving a page that does not fit
/// into its memory budget.
///
/// The length is the `Content-Length` header capped at [`MAX_PREALLOCATED_BYTES`], or zero if the header is missing.
pub(crate) async fn with_body_admission<T>(
    admits: impl Fn(usize) -> bool + Send + Sync + 'static,
    call: impl Future<Output = T>,
) -> Result<T, usize> {
    let gate = Arc::new(BodyGate { admits: Box::new(admits), refused_length: Watched::new(None) });
    select! {
        biased;
        output = GATE.scope(Arc::clone(&gate), call) => Ok(output),
        Some(length) = gate.refused_length.wait_for(|refused| *refused) => Err(length),
    }
}

/// Returns whether the enclosing [`with_body_admission`] accepts a body of `length` bytes, and signals it to cancel the
/// call if not. Always `true` outside `with_body_admission`.
fn is_admitted(length: usize) -> bool {
    let check = |gate: &Arc<BodyGate>| {
        let is_admitted = (gate.admits)(length);
        if !is_admitted {
            gate.refused_length.modify(|refused| *refused = Some(length));
        }
        is_admitted
    };
    GATE.try_with(check).unwrap_or(true)
}

/// Replaces the response body with a single-frame body, which collects the original body and passes it through
/// `transform`.
///
/// Each frame is copied and dropped as soon as it arrives. The SDK would keep all frames until the body ends, forcing
/// the HTTP client to allocate new memory for each frame.
pub(super) fn replace(
    response: &mut HttpResponse,
    buffers: SpareBuffers,
    transform: impl FnOnce(Bytes) -> Bytes + Send + Sync + 'static,
) {
    let length = response.headers().get("content-length").and_then(|length| length.parse::<usize>().ok());
    let reserve = length.unwrap_or_default().min(MAX_PREALLOCATED_BYTES);
    let body = mem::replace(response.body_mut(), SdkBody::taken());
    let part = async move { collect_body(body, &buffers, reserve).await.map(transform).map(Frame::data) };
    *response.body_mut() = SdkBody::from_body_1_x(StreamBody::new(stream::once(part)));
}

/// Reads `body` into a pooled buffer with capacity for `reserve` bytes. If that length is not admitted, stays pending
/// until [`with_body_admission`] cancels the call.
async fn collect_body(mut body: SdkBody, buffers: &SpareBuffers, reserve: usize) -> Result<Bytes, BoxError> {
    if !is_admitted(reserve) {
        return pending().await;
    }
    let mut buffer = buffers.take(reserve);
    while let Some(part) = body.frame().await {
        if let Ok(data) = part?.into_data() {
            buffer.extend_from_slice(&data);
        }
    }
    Ok(buffers.lend(buffer))
}
