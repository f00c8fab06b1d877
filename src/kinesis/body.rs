//! The body of a response, collected into one buffer.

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

/// The most memory that is reserved for the length that a response claims. The largest page has 10 MiB of data.
const MAX_PREALLOCATED_BYTES: usize = 12 << 20;

tokio::task_local! {
    static GATE: Arc<BodyGate>;
}

struct BodyGate {
    admits: Box<dyn Fn(usize) -> bool + Send + Sync>,
    /// The length of the body that was not admitted.
    refused_length: Watched<Option<usize>>,
}

/// Makes a call, and abandons it before the body of its response is received unless `admits` takes its length. The
/// error is that length.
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

/// Whether the caller waits for a body of this length.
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

/// Replaces the body with one part: what `change` makes of all of it.
///
/// Each part that arrives is copied and dropped at once. The SDK alone would keep all parts until the last one, so that
/// the HTTP client needs new memory for each of them.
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
