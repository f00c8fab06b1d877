//! The pipeline of `docs/production.md` on a real PostgreSQL that is stopped for a minute. `.ci/run outage` runs it.

use std::{env, fs, path::Path, sync::Arc};

use axum::{Router, routing::get};
use kinesis_stream::prelude::*;
use kinesis_stream_support::{
    Emulator, Server,
    programs::{SERVER_VARIABLE, connect_postgres, control_postgres},
    unique,
};
use metrics_exporter_prometheus::PrometheusBuilder;
use tokio::{
    sync::Mutex,
    time::{Duration, Instant, interval, sleep, timeout},
};
use tokio_postgres::{Client, Error};

use crate::prometheus::{Prometheus, firing};

/// Twenty a second, for 70 s.
const RECORDS: i64 = 1_400;

/// One connection, which is made again after it broke.
#[derive(Default)]
struct Quakes(Mutex<Option<Arc<Client>>>);

impl Quakes {
    async fn client(&self) -> Result<Arc<Client>, Error> {
        let mut kept = self.0.lock().await;
        if let Some(client) = kept.clone().filter(|client| !client.is_closed()) {
            return Ok(client);
        }
        let client = connect_postgres(&env::var(SERVER_VARIABLE).unwrap()).await?;
        Ok(Arc::clone(kept.insert(Arc::new(client))))
    }

    async fn store(&self, quake: &[u8]) -> Result<(), Error> {
        self.client().await?.execute("INSERT INTO quakes VALUES ($1)", &[&quake]).await.map(drop)
    }

    async fn check(self: Arc<Self>) -> Result<(), Error> {
        self.client().await?.batch_execute("SELECT 1").await
    }

    async fn rows(&self) -> i64 {
        let client = self.client().await.unwrap();
        client.query_one("SELECT count(DISTINCT quake) FROM quakes", &[]).await.unwrap().get(0)
    }

    async fn reaches(&self, rows: i64) {
        while self.rows().await < rows {
            sleep(Duration::from_millis(50)).await;
        }
    }
}

async fn produce(kinesis: &Emulator) {
    let mut ticks = interval(Duration::from_millis(250));
    for first in (0..RECORDS).step_by(5) {
        ticks.tick().await;
        kinesis.put_all("quakes", (first..first + 5).map(|quake| (quake.to_string(), quake.to_string()))).await;
    }
}

// B3
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes 75 s, and needs PostgreSQL and Prometheus"]
async fn a_minute_without_postgres_loses_nothing_and_health_and_an_alert_say_why() {
    let metrics = PrometheusBuilder::new().install_recorder().unwrap();
    let page = Router::new().route("/metrics", get(move || future::ready(metrics.render())));
    let page = Server::start("metrics", page).unwrap();
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join(unique("outage"));
    fs::create_dir_all(&folder).unwrap();
    let prometheus = Prometheus::start(&folder, vec![(&page.endpoint(), "archive".into())]).await;
    let (kinesis, table) = (Emulator::start(), Arc::new(Quakes::default()));
    table.client().await.unwrap().batch_execute("CREATE TABLE quakes (quake bytea)").await.unwrap();
    kinesis.create_stream("quakes", 2).await;

    let broker = KinesisBroker::new().endpoint(kinesis.endpoint()).region("us-east-1").test_credentials();
    let broker = broker.consumer("archive").connect().await.unwrap();
    let quakes = KinesisStream::reliable("quakes").max_attempts(5).dead_letter("quakes-dead").dead_letter_if_missing(1);
    let checked = Arc::clone(&table);
    let quakes = broker.subscribe(quakes.sink_check(move || Arc::clone(&checked).check())).await.unwrap();
    let (stats, closer) = (quakes.stats_handle(), quakes.closer());
    let pipeline = quakes.try_for_each_concurrent(64, async |quake| {
        match table.store(quake.payload()).await {
            Ok(()) => quake.ack(),
            Err(error) => quake.nack_because(error),
        }
        Ok(())
    });
    let outage = async {
        table.reaches(100).await;
        control_postgres("stop").await.unwrap();
        sleep(Duration::from_mins(1)).await;
        let (health, alerts) = (stats.snapshot().health().to_string(), firing(&prometheus.url, "archive").await);
        assert!(health.contains("the sink has been unavailable") && health.contains("connecting"), "{health}");
        assert_eq!(alerts.as_deref(), Some("KinesisConsumerSinkFails"));
        control_postgres("start").await.unwrap();
        let (returned, rows) = (Instant::now(), table.rows().await);
        timeout(Duration::from_secs(10), table.reaches(RECORDS.min(rows + 1))).await.expect("writing resumes");
        println!("{health}; writing resumed after {:?}", returned.elapsed());
        table.reaches(RECORDS).await;
        assert!(stats.snapshot().health().is_ok() && closer.close().await.is_clean());
    };
    let all = Box::pin(future::join3(pipeline, outage, produce(&kinesis)));
    timeout(Duration::from_mins(3), all).await.expect("every row is written").0.unwrap();
    assert!(kinesis.records("quakes-dead", &kinesis.shards("quakes-dead").await[0].id).await.is_empty());
}
