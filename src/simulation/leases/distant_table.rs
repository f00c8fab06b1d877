//! A DynamoDB table whose connections take several long round trips to open (E1).

use std::{
    future::pending,
    mem,
    sync::{Arc, Mutex},
};

use aws_config::{Region, retry::RetryConfig, timeout::TimeoutConfig};
use aws_smithy_runtime_api::client::{
    http::{HttpConnector, HttpConnectorFuture, SharedHttpConnector, http_client_fn},
    orchestrator::HttpRequest,
};
use futures::future::try_join_all;
use tokio::time::{Duration, Instant, sleep};

use crate::{
    DynamoDbLeaseStore, LeaseStore,
    aws::canned::Canned,
    simulation::model::harness::{millis, seconds},
    util::mutex::lock,
};

/// HTTP/1.1 over TLS 1.2: a new connection takes three round trips, and a cancelled call closes its connection.
#[derive(Clone, Debug, Default)]
struct Network {
    round_trip: Duration,
    /// For each idle connection, whether it is alive.
    idle: Arc<Mutex<Vec<bool>>>,
}

impl HttpConnector for Network {
    fn call(&self, request: HttpRequest) -> HttpConnectorFuture {
        let Self { round_trip, idle } = self.clone();
        let connection = lock(&idle).pop();
        HttpConnectorFuture::new(async move {
            match connection {
                Some(true) => sleep(round_trip).await,
                Some(false) => pending().await,
                None => sleep(4 * round_trip).await,
            }
            lock(&idle).push(true);
            Canned::new([(200, r#"{"Items":[]}"#)]).call(request).await
        })
    }
}

impl Network {
    fn new(round_trip: Duration) -> Self {
        Self { round_trip, ..Self::default() }
    }

    fn store(&self, timeouts: TimeoutConfig) -> DynamoDbLeaseStore {
        let connector = SharedHttpConnector::new(self.clone());
        let config = Canned::new([])
            .config()
            // All clients of a region share the SDK's budget for retries.
            .region(Region::from_static("ap-south-1"))
            .http_client(http_client_fn(move |_, _| connector.clone()))
            .retry_config(RetryConfig::standard().with_initial_backoff(millis(50)))
            .timeout_config(timeouts);
        DynamoDbLeaseStore::from_config("leases", config.build()).unwrap()
    }
}

/// How long this many concurrent calls take.
async fn time_of(calls: usize, store: &DynamoDbLeaseStore) -> Duration {
    let begun = Instant::now();
    try_join_all((0..calls).map(|_| store.leases("pager", "quakes"))).await.unwrap();
    begun.elapsed()
}

// E1
#[tokio::test(start_paused = true)]
async fn calls_for_16_shards_open_their_connections_at_a_round_trip_of_350_ms() {
    let network = Network::new(millis(350));
    let store = network.store(TimeoutConfig::builder().build());
    assert!(time_of(1, &store).await < seconds(3));
    for _ in 0..2 {
        assert_eq!(time_of(16, &store).await, millis(1_400));
        assert_eq!(mem::take(&mut *lock(&network.idle)).len(), 16);
    }
}

// E1
#[tokio::test(start_paused = true)]
async fn a_call_to_a_near_table_gets_past_two_dead_connections_within_a_renew_interval() {
    let network = Network::new(millis(5));
    let store = network.store(TimeoutConfig::builder().build());
    time_of(2, &store).await;
    lock(&network.idle).fill(false);
    let took = time_of(1, &store).await;
    assert!((seconds(2)..millis(2_200)).contains(&took), "{took:?}");
}

// E1
#[tokio::test(start_paused = true)]
async fn the_users_timeout_of_an_attempt_holds_at_any_distance() {
    let one_second = TimeoutConfig::builder().operation_attempt_timeout(seconds(1)).build();
    Network::new(millis(350)).store(one_second).leases("pager", "quakes").await.unwrap_err();
    assert_eq!(time_of(1, &Network::new(seconds(1)).store(TimeoutConfig::disabled())).await, seconds(4));
}
