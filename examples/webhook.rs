//! Posts each record of `quakes` to the HTTP service at `WEBHOOK_URL`, as fast as its rate limit allows, until Ctrl-C
//! or SIGTERM. The program needs a DynamoDB table `leases` with the string key `leaseKey`. Records that the service
//! rejects or keeps failing go to the stream `quakes-dead`. After a crash, the service can get a record twice.
//! The service must answer `GET /health` with a success while it works, or no record that fails is ever set aside.
//!
//! ```toml
//! anyhow = "1"
//! kinesis-stream = { path = "../kinesis-stream", features = ["dynamodb"] }
//! reqwest = "0.13"
//! tokio = { version = "1", features = ["full"] }
//! tracing-subscriber = "0.3"
//! ```
//!
//! Without AWS, use the variables that `kinesis-stream serve quakes quakes-dead --table leases` prints.

use std::time::Duration;

use kinesis_stream::prelude::*;
use reqwest::{Client, Url, redirect::Policy};

async fn post(client: &Client, url: &Url, quake: &Delivery) -> anyhow::Result<()> {
    let request = client.post(url.clone()).header("content-type", "application/json").body(quake.payload().clone());
    // Errors end up in the log and in dead letters, and the URL may hold a secret.
    let response = match request.send().await.map_err(reqwest::Error::without_url) {
        Err(error) if error.is_connect() => return Err(HandlerError::unavailable(error).into()),
        other => other?,
    };
    let status = response.status();
    match status.as_u16() {
        200..300 => Ok(()),
        400 | 413 | 422 => Err(HandlerError::reject(status.to_string()).into()),
        429 => {
            let seconds = response.headers().get("retry-after").and_then(|value| value.to_str().ok()?.parse().ok());
            let pause = Duration::from_secs(seconds.unwrap_or(0));
            Err(HandlerError::overloaded(status.to_string()).retry_after(pause).into())
        }
        503 => Err(HandlerError::unavailable(status.to_string()).into()),
        _ => anyhow::bail!("{status}"),
    }
}

async fn check(client: Client, url: Url) -> anyhow::Result<()> {
    let status = client.get(url.join("/health")?).send().await.map_err(reqwest::Error::without_url)?.status();
    anyhow::ensure!(status.is_success(), "/health answers {status}");
    Ok(())
}

async fn post_all(broker: &ConnectedKinesisBroker, url: Url) -> anyhow::Result<()> {
    // A redirect can turn the POST into a GET, whose success would acknowledge a record that was not stored.
    let client = Client::builder().redirect(Policy::none()).build()?;
    let service = (client.clone(), url.clone());
    let quakes = KinesisStream::reliable("quakes").dead_letter("quakes-dead").remember_acks();
    let quakes = broker.subscribe(quakes.sink_check(move || check(service.0.clone(), service.1.clone()))).await?;
    quakes.handle(32, async |quake| post(&client, &url, quake).await).timeout(Duration::from_secs(10)).await?;
    Ok(())
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let url = std::env::var("WEBHOOK_URL").ok().and_then(|url| Url::parse(&url).ok());
    let Some(url) = url.filter(|url| matches!(url.scheme(), "http" | "https")) else {
        anyhow::bail!("set WEBHOOK_URL to the address of the service, with http:// or https://");
    };
    let leases = kinesis_stream::DynamoDbLeaseStore::new("leases")?;
    let broker = KinesisBroker::new().consumer("webhook").lease_store(leases).close_on_signals().connect().await?;
    post_all(&broker, url).await
}
