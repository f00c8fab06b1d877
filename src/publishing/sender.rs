//! The sender task of a sink, which sends the accumulator's requests and passes the responses back to it.
//!
//! **A sink needs a task.** Lingering, backoff and sending must continue while the sink is not polled: a pipeline's
//! acks depend on them, and a pipeline that waits for its source does not poll its sink. `publish_all` needs no task,
//! because its future is polled until every record is settled.
//!
//! **The call timeout limits an attempt, and `delivery_timeout` limits a record.** The sender waits for a call in
//! flight even after the record's timeout, because only the response shows whether the record was stored.

use std::sync::Arc;

use futures::{
    FutureExt, StreamExt,
    future::{BoxFuture, try_join},
    stream::FuturesUnordered,
};
use tokio::{
    select,
    time::{Duration, Instant, timeout},
};
use tracing::Instrument;

use crate::{
    client::kinesis::{Service, listing_pages::list_all_pages},
    publishing::{
        accumulator::{PutRequest, PutResponse},
        meter::PublishMeter,
        relays::SuccessorSearch,
        shard_map::{ListRequest, ListResponse, MAX_LISTING_WAIT},
        shared::{SenderStep, SinkShared},
    },
    util::timer::sleep_until_some,
};

/// Returns the sender's future, which sends accepted records until no record and no handle is left. If the future is
/// dropped early or panics, it fails all unsettled records as interrupted.
pub(super) fn run(shared: Arc<SinkShared>) -> impl Future<Output = ()> + Send + 'static {
    // The span has the error level, so that it is enabled for events of every level.
    let span = tracing::error_span!("publish", stream = %shared.stream);
    let meter = PublishMeter::new(&shared.stream);
    #[cfg(feature = "cloudwatch-metrics")]
    let watched = shared.connection.reporter.get().and_then(|reporter| {
        let sink = Arc::clone(&shared);
        let snapshot = move || {
            let stats = sink.stats();
            crate::monitoring::cloudwatch::SenderStats {
                failed: stats.failed,
                in_flight: stats.in_flight,
                oldest: stats.oldest,
            }
        };
        reporter.watch_sender(&shared.stream, Box::new(snapshot))
    });
    let mut sender = Sender {
        shared,
        meter,
        #[cfg(feature = "cloudwatch-metrics")]
        _watched: watched,
    };
    async move { sender.run().await }.instrument(span)
}

/// The state of a sink's running sender task.
struct Sender {
    shared: Arc<SinkShared>,
    meter: PublishMeter,
    #[cfg(feature = "cloudwatch-metrics")]
    _watched: Option<crate::monitoring::cloudwatch::WatchedSender>,
}

impl Sender {
    /// Runs the event loop until the sink is closed and drained. Each iteration starts the calls that are due, and then
    /// waits for a response, new work or a timer.
    async fn run(&mut self) {
        let Self { shared, meter, .. } = self;
        let (mut calls, mut listings) = (FuturesUnordered::new(), FuturesUnordered::new());
        let mut searches = FuturesUnordered::new();
        loop {
            let SenderStep { requests, listing, search, wake_at, is_done } = shared.step();
            searches.extend(search.map(SuccessorSearch::run));
            if let Some(service) = shared.service.get() {
                calls.extend(requests.into_iter().map(|request| send_request(service, &shared.stream, request)));
                listings.extend(listing.map(|request| fetch_listing(Arc::clone(service), shared, request)));
            }
            if is_done {
                return;
            }
            let export_at = meter.export(Instant::now(), || shared.stats());
            select! {
                biased;
                Some((request_id, response, elapsed)) = calls.next() => {
                    meter.record_call("PutRecords", elapsed, response.is_ok());
                    shared.connection.put_outages.record_response(&shared.stream, &response, elapsed);
                    shared.on_response(request_id, response);
                }
                Some(response) = listings.next() => shared.on_listing(response),
                Some(taken) = searches.next() => shared.on_successors_found(&taken),
                () = shared.wait_for_work() => {}
                () = sleep_until_some(wake_at) => {}
                () = sleep_until_some(export_at) => {}
            }
        }
    }
}

/// Settles all remaining records when the sender stops, so that no caller waits forever.
impl Drop for Sender {
    fn drop(&mut self) {
        self.shared.abandon();
        self.meter.finish(|| self.shared.stats());
    }
}

/// Returns a future that makes one PutRecords call, and yields the request id, the response and the call's duration.
fn send_request(
    service: &Arc<dyn Service>,
    stream: &Arc<str>,
    PutRequest { request_id, batch }: PutRequest,
) -> BoxFuture<'static, (u64, PutResponse, Duration)> {
    let (service, stream) = (Arc::clone(service), Arc::clone(stream));
    let span = tracing::debug_span!("PutRecords", records = batch.len());
    let call = async move {
        let sent_at = Instant::now();
        let response = service.put_all(&stream, batch).await;
        (request_id, response, sent_at.elapsed())
    };
    call.instrument(span).boxed()
}

/// Lists the shards and, if `should_describe`, concurrently checks whether the stream ignores partition keys. The sink
/// needs the shards' hash ranges to aggregate records across keys.
///
/// A failed or slow description is ignored, because the PutRecords responses reveal the same fact later.
async fn fetch_listing(
    service: Arc<dyn Service>,
    shared: &SinkShared,
    ListRequest { should_describe }: ListRequest,
) -> ListResponse {
    let ignores_keys = async {
        let describe =
            should_describe.then(|| shared.connection.describe_limiter.describe_cached(&*service, &shared.stream))?;
        Some(timeout(MAX_LISTING_WAIT / 2, describe).await.ok()?.result.ok()?.ignores_keys)
    };
    // A stream that ignores keys needs no shard map. Map that case to `Err`, so that `try_join` returns without waiting
    // for a slow listing.
    let uses_keys =
        ignores_keys.map(|ignores_keys| if ignores_keys == Some(true) { Err(()) } else { Ok(ignores_keys) });
    let listed = try_join(list_all_pages(&*service, &shared.stream, |_, _| ()).map(Ok), uses_keys).await;
    let (shards, ignores_keys) = listed.unwrap_or((Ok(Vec::new()), Some(true)));
    ListResponse { shards: shards.map(|listed| listed.into_iter().map(|(shard, _)| shard).collect()), ignores_keys }
}
