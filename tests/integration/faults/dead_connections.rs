//! Connections over TLS that go silent while new ones work. The simulation has the exact times.

use std::{env, time::Duration};

use futures::{StreamExt, future::join5};
use kinesis_stream::{ConnectedKinesisBroker, FanOut, KinesisBroker, KinesisStream, Outgoing};
use kinesis_stream_support::{
    Emulator, Op,
    tls::{Certificate, Protocol, TlsFront},
};
use tokio::{
    process::Command,
    time::{sleep, timeout},
};

use super::{STREAM, kinesis};
use crate::{
    clock::tick_by_tick,
    wire::{PATIENCE, hiding},
};

/// Shorter than the 20 s of silence that end a subscription to a shard, and than the 30 s of `call_timeout`.
const RECOVERY: Duration = Duration::from_secs(18);

const HTTP_2: Protocol = Protocol::Http2 { streams: 5 };

/// The variable by which the child process knows that it is one.
const IN_CHILD: &str = "KINESIS_STREAM_TLS_CHILD";

/// Runs this test again in a child, and returns none. The child gets a certificate that the SDK trusts.
async fn trusted(test: &str) -> Option<Certificate> {
    if let Some(file) = env::var_os(IN_CHILD) {
        // The SDK reads the roots of trust once, when it first needs them.
        let certificate = Certificate::generate();
        std::fs::copy(certificate.file(), file).unwrap();
        return Some(certificate);
    }
    let (placeholder, mut child) = (Certificate::generate(), Command::new(env::current_exe().unwrap()));
    child.args(["--exact", &format!("faults::dead_connections::{test}")]).env_clear().kill_on_drop(true);
    let ended = child.env(IN_CHILD, placeholder.file()).env("SSL_CERT_FILE", placeholder.file()).output().await;
    let said = String::from_utf8(ended.unwrap().stdout).unwrap();
    assert!(said.contains("1 passed"), "{said}");
    None
}

/// A broker whose connection has had a response.
async fn connected(certificate: &Certificate, protocol: Protocol) -> (Emulator, TlsFront, ConnectedKinesisBroker) {
    let kinesis = kinesis(1).await;
    let front = TlsFront::start(kinesis.endpoint(), certificate, protocol).await;
    let broker = KinesisBroker::new().endpoint(front.endpoint()).region("us-east-1").test_credentials();
    let broker = broker.connect().await.unwrap();
    publish(&broker).await;
    (kinesis, front, broker)
}

async fn publish(broker: &ConnectedKinesisBroker) {
    broker.publisher().publish(STREAM, Outgoing::new("key", "payload")).await.unwrap();
}

/// Whether a subscription gets a record that is put after its connections went silent.
async fn reads_on(certificate: &Certificate, protocol: Protocol, stream: KinesisStream) -> bool {
    let (kinesis, front, broker) = connected(certificate, protocol).await;
    let mut records = broker.subscribe(stream.lease_ttl(PATIENCE)).await.unwrap();
    records.next().await.unwrap().unwrap().ack();
    front.silence();
    let direct = KinesisBroker::new().endpoint(kinesis.endpoint()).region("us-east-1").test_credentials();
    publish(&direct.connect().await.unwrap()).await;
    timeout(RECOVERY, records.next()).await.is_ok_and(|record| record.unwrap().is_ok())
}

// L3, R11
#[tokio::test]
async fn every_kind_of_call_leaves_a_dead_connection_and_none_leaves_a_slow_one() {
    let test = "every_kind_of_call_leaves_a_dead_connection_and_none_leaves_a_slow_one";
    let Some(certificate) = &trusted(test).await else { return };
    let with_deadline = async {
        let (_kinesis, front, broker) = connected(certificate, HTTP_2).await;
        front.silence();
        let retried = async { while timeout(Duration::from_secs(2), publish(&broker)).await.is_err() {} };
        timeout(RECOVERY, retried).await.is_ok()
    };
    let awaited = async {
        let (_kinesis, front, broker) = connected(certificate, HTTP_2).await;
        front.silence();
        timeout(RECOVERY, publish(&broker)).await.is_ok()
    };
    let slow = async {
        let (kinesis, _front, broker) = connected(certificate, HTTP_2).await;
        let held = kinesis.faults().on(Op::PutRecord).hold();
        tokio::join!(publish(&broker), async {
            sleep(Duration::from_secs(8)).await;
            held.lift();
        });
        kinesis.faults().count(Op::PutRecord) == 2
    };
    let polled = reads_on(certificate, HTTP_2, hiding(STREAM));
    let pushed = reads_on(certificate, HTTP_2, hiding(STREAM).fan_out(FanOut::registered("alerts")));
    // Handshakes and new clients keep this thread busy, which must not count as silence.
    let recovered = tick_by_tick(Box::pin(join5(with_deadline, awaited, slow, polled, pushed))).await;
    assert_eq!(recovered, (true, true, true, true, true));
}

// L3
#[tokio::test]
async fn a_read_leaves_a_dead_connection_of_http_1() {
    let Some(certificate) = &trusted("a_read_leaves_a_dead_connection_of_http_1").await else { return };
    assert!(tick_by_tick(Box::pin(reads_on(certificate, Protocol::Http1, hiding(STREAM)))).await);
}
