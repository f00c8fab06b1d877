//! What the gateway would hide: the library's own credentials, hosts, TLS and connections. Streams and tables are still
//! created through the gateway, so that it removes them.

use std::{collections::BTreeSet, sync::Arc};

use anyhow::{Context, ensure};
use axum::http::Uri;
use futures::{StreamExt, TryStreamExt, stream};
use kinesis_stream::{
    ConnectedKinesisBroker, DynamoDbLeaseStore, FanOut, KinesisBroker, KinesisStream, LeaseStore, Outgoing,
};
use kinesis_stream_testing::unique;
use tokio::{
    net::TcpStream,
    time::{Duration, Instant, timeout},
};
use tokio_rustls::{
    TlsConnector,
    rustls::{ClientConfig, RootCertStore, crypto::aws_lc_rs, pki_types::ServerName},
};

use super::{Site, Target};
use crate::{action::PREFIX, upstream::kinesis_endpoint};

/// How many records are published, and how many of them at a time: more than five streams of one connection.
const RECORDS: usize = 100;
const AT_ONCE: usize = 20;

/// How long the service may take to send its settings of HTTP/2.
const SETTINGS_WAIT: Duration = Duration::from_secs(2);

/// Publishes, polls and reads by enhanced fan-out as a user's program does. Any error of the stream fails it.
pub(super) async fn publish_and_read(site: Site) -> anyhow::Result<String> {
    let (name, _) = site.stream().await;
    let table = format!("{PREFIX}{}", unique("direct"));
    let creating = DynamoDbLeaseStore::new(&*table)?.endpoint(site.harness.endpoint()).test_credentials();
    let creating = creating.create_if_missing();
    // Each call waits two seconds for the table.
    for left in (0..30).rev() {
        match creating.leases("none", &name).await {
            Ok(_) => break,
            Err(error) => ensure!(left > 0, error),
        }
    }
    let broker = connected(&site.target, &table).await?;
    let (publisher, begun) = (broker.publisher(), Instant::now());
    let first = publisher.publish(&*name, Outgoing::new("key", "0")).await?;
    let record =
        |n: usize| Outgoing::new("key", n.to_string()).sequence_number_for_ordering(first.sequence_number().clone());
    let puts = stream::iter(1..RECORDS).map(|n| publisher.publish(&*name, record(n)));
    puts.buffer_unordered(AT_ONCE).try_collect::<Vec<_>>().await?;
    let took = begun.elapsed().as_millis();
    let polled = KinesisStream::reliable(&name).yield_handled_errors();
    let pushed = polled.clone().consumer("pushed").fan_out(FanOut::registered("on-aws"));
    for descriptor in [polled, pushed] {
        let (mut subscription, mut read) = (broker.subscribe(descriptor).await?, BTreeSet::new());
        while read.len() < RECORDS {
            let delivery = subscription.try_next().await?.context("the subscription ended")?;
            read.insert(delivery.payload().clone());
            delivery.ack();
        }
        let report = subscription.close().await;
        ensure!(report.is_clean(), "{report}");
    }
    broker.shutdown().await?;
    Ok(format!("{RECORDS} records published in {took} ms, {AT_ONCE} at a time; all polled, pushed and checkpointed"))
}

async fn connected(Target { region, servers, .. }: &Target, table: &str) -> anyhow::Result<ConnectedKinesisBroker> {
    let (mut broker, mut leases) =
        (KinesisBroker::new().consumer("default").region(region), DynamoDbLeaseStore::new(table)?.region(region));
    if let Some(url) = &servers.kinesis_url {
        broker = broker.endpoint(url);
    }
    if let Some(url) = &servers.dynamodb_url {
        leases = leases.endpoint(url);
    }
    // With this the store waits for a table that is not visible everywhere yet.
    Ok(broker.lease_store(leases.create_if_missing()).connect().await?)
}

/// Offers both protocols to the endpoint, as the SDK does. It sends no request, and uses no proxy.
pub(super) async fn protocol(site: Site) -> anyhow::Result<String> {
    let endpoint: Uri = match &site.target.servers.kinesis_url {
        Some(url) => url.parse()?,
        None => kinesis_endpoint(&site.target.region).await?.parse()?,
    };
    if endpoint.scheme_str() == Some("http") {
        return Ok("HTTP/1.1 without TLS".to_owned());
    }
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    let config = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()));
    let mut config = config.with_safe_default_protocol_versions()?.with_root_certificates(roots).with_no_client_auth();
    config.alpn_protocols = vec!["h2".into(), "http/1.1".into()];
    let host = endpoint.host().context("the endpoint has no host")?;
    let socket = TcpStream::connect((host, endpoint.port_u16().unwrap_or(443))).await;
    let socket = socket.with_context(|| format!("cannot reach {host} without a proxy"))?;
    let tls = TlsConnector::from(Arc::new(config)).connect(ServerName::try_from(host.to_owned())?, socket).await?;
    if tls.get_ref().1.alpn_protocol() != Some(b"h2") {
        return Ok("HTTP/1.1".to_owned());
    }
    let (_requests, mut connection) = h2::client::handshake(tls).await?;
    // The connection reads the settings while it is polled.
    timeout(SETTINGS_WAIT, &mut connection).await.unwrap_or(Ok(()))?;
    Ok(match connection.max_concurrent_send_streams() {
        usize::MAX => "HTTP/2, no limit of streams".to_owned(),
        streams => format!("HTTP/2, {streams} streams a connection"),
    })
}
