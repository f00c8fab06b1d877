//! Programs for `stops.rs` to send signals to. The argument names one.

use std::{convert::Infallible, env, future::pending, thread, time::Duration};

use kinesis_stream::prelude::*;
use tokio::time::sleep;

fn stream(name: &str) -> KinesisStream {
    KinesisStream::reliable(name)
}

async fn slow(_: &Delivery) -> Result<(), Infallible> {
    println!("a call begins");
    sleep(Duration::from_secs(5)).await;
    println!("a call ends");
    Ok(())
}

/// Blocks its thread for as long as the test wants.
#[expect(clippy::disallowed_methods, reason = "the call has to block")]
async fn blocking(_: &Delivery) -> Result<(), Infallible> {
    println!("a call begins");
    while !std::fs::exists("unblocked").is_ok_and(|exists| exists) {
        thread::sleep(Duration::from_millis(10));
    }
    sleep(Duration::ZERO).await;
    Ok(())
}

// One thread, so that a call that blocks also stops the tasks of the library.
#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    match env::args().nth(1).unwrap_or_default().as_str() {
        "slow" => {
            let broker = KinesisBroker::new().connect().await?;
            broker.subscribe(stream("quakes")).await?.close_on_signals()?.handle(8, slow).await?;
        }
        "blocking" => {
            let broker = KinesisBroker::new().connect().await?;
            broker.subscribe(stream("quakes")).await?.close_on_signals()?.handle(32, blocking).await?;
        }
        "two-streams" => {
            let broker = KinesisBroker::new().connect().await?;
            let quakes = broker.subscribe(stream("quakes")).await?.close_on_signals()?;
            println!("the first has subscribed");
            let floods = broker.subscribe(stream("floods").create_if_missing(1)).await?.close_on_signals()?;
            tokio::try_join!(quakes.handle(8, slow), floods.handle(8, slow))?;
        }
        "own-handler" => {
            #[cfg(unix)]
            let _own = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
            let broker = KinesisBroker::new().close_on_signals().connect().await?;
            broker.subscribe(stream("quakes")).await?.handle(8, slow).await?;
        }
        "lingers" => {
            let broker = KinesisBroker::new().connect().await?;
            broker.subscribe(stream("quakes").stop_at_tip()).await?.close_on_signals()?.handle(8, slow).await?;
            println!("the consumer has ended");
            pending::<()>().await;
        }
        other => anyhow::bail!("there is no program {other:?}"),
    }
    Ok(())
}
