//! A source of credentials that has an outage, while the service still accepts the old ones.

use aws_config::{BehaviorVersion, Region, SdkConfig};
use aws_credential_types::provider::SharedCredentialsProvider;
use aws_sdk_kinesis::{Client, primitives::Blob};
use kinesis_stream::{DynamoDbLeaseStore, KinesisBroker, LeaseStore, Outgoing, PublishTo};
use kinesis_stream_support::{DynamoDb, ScriptedCredentials, scaled};
use tokio::time::{Duration, Instant, sleep};

use super::{STREAM, kinesis};

const LIFE: Duration = Duration::from_millis(300);

fn config(endpoint: String, provider: &ScriptedCredentials) -> SdkConfig {
    let config = SdkConfig::builder().behavior_version(BehaviorVersion::latest()).endpoint_url(endpoint);
    let provider = SharedCredentialsProvider::new(provider.clone());
    config.region(Region::from_static("us-east-1")).credentials_provider(provider).build()
}

fn later_calls() -> usize {
    scaled(20, 100)
}

/// Makes one call, and `later_calls()` after the end of its credentials. Returns how many of those succeeded.
async fn after_the_end(call: impl AsyncFn() -> bool) -> usize {
    assert!(call().await);
    sleep(LIFE).await;
    let mut succeeded = 0;
    for _ in 0..later_calls() {
        succeeded += usize::from(call().await);
    }
    succeeded
}

// L3
#[tokio::test]
async fn an_outage_of_the_source_stops_the_library_no_more_than_the_sdk() {
    let (kinesis, dynamodb) = (kinesis(1).await, DynamoDb::start());
    dynamodb.create_table("leases", "leaseKey").await;
    let fails = || ScriptedCredentials::new().statically_stable().expire_after(LIFE).fail_after(1);
    let repeats_expired = || ScriptedCredentials::new().statically_stable().expire_after(Duration::ZERO);
    for source in [&fails as &dyn Fn() -> ScriptedCredentials, &repeats_expired] {
        let (of_sdk, of_broker, of_store) = (source(), source(), source());
        let sdk = Client::new(&config(kinesis.endpoint(), &of_sdk));
        let put = sdk.put_record().stream_name(STREAM).partition_key("key").data(Blob::new("payload"));
        let by_sdk = after_the_end(async || put.clone().send().await.is_ok()).await;

        let begun = Instant::now();
        let broker = KinesisBroker::from_config(config(kinesis.endpoint(), &of_broker)).connect().await.unwrap();
        let (publisher, once) = (broker.publisher(), || PublishTo::new(STREAM).max_attempts(1));
        let by_broker = after_the_end(async || publisher.publish(once(), Outgoing::new("k", "p")).await.is_ok()).await;
        let store = DynamoDbLeaseStore::from_config("leases", config(dynamodb.endpoint(), &of_store)).unwrap();
        let by_store = after_the_end(async || store.leases("default", STREAM).await.is_ok()).await;
        assert_eq!((by_sdk, by_broker, by_store), (later_calls(), later_calls(), later_calls()));
        // A slow machine reaches the next refresh.
        let most = of_sdk.loads() + usize::try_from(begun.elapsed().as_secs() / 10).unwrap();
        assert!(of_broker.loads().max(of_store.loads()) <= most, "{of_sdk:?} {of_broker:?} {of_store:?}");
    }
}
