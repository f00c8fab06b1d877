//! Which clone of a sink returns a failure (P3).

use futures::{FutureExt, SinkExt, future::join_all};
use tokio::time::sleep;

use super::{sink, to};
use crate::{
    FailureKind, Outgoing, PublishSink,
    simulation::model::{
        harness::{millis, seconds},
        put_service::{Outcome, PutService},
    },
};

/// A sink whose service refuses the payload "bad".
fn choosy() -> PublishSink {
    let put_service = PutService::new(|_, entries| {
        let is_refused = entries.iter().any(|entry| entry.data == "bad");
        if is_refused { Outcome::Refused(FailureKind::Rejected) } else { Outcome::Stored }
    });
    sink(&put_service, to())
}

// P3
#[tokio::test(start_paused = true)]
async fn a_handle_that_waits_in_a_flush_gets_the_failures_of_its_own_records() {
    for uses_send in [true, false] {
        let sink = choosy();
        let tasks = (0..1_000_u64).map(|number| {
            let mut sink = sink.clone();
            let record = Outgoing::new(number.to_string(), if number % 97 == 5 { "bad" } else { "good" });
            tokio::spawn(async move {
                sleep(millis(number / 100 * 15)).await;
                if uses_send {
                    return sink.send(record).await;
                }
                sink.feed(record).await?;
                sink.flush().await
            })
        });
        let results = join_all(tasks).await.into_iter().map(Result::unwrap).enumerate();
        let failed: Vec<_> = results.filter_map(|(number, result)| result.err().map(|_| number)).collect();
        assert_eq!(failed, (5..1_000).step_by(97).collect::<Vec<_>>());
    }
}

// P3
#[tokio::test(start_paused = true)]
async fn the_failures_of_a_handle_that_does_not_wait_go_to_the_next_one() {
    let mut sink = choosy();
    let mut feeds = sink.clone();
    feeds.feed(Outgoing::new("fed", "bad")).await.unwrap();
    let mut cancels = sink.clone();
    cancels.feed(Outgoing::new("cancelled", "bad")).await.unwrap();
    assert!(cancels.flush().now_or_never().is_none());
    let mut dropped = sink.clone();
    assert!(dropped.send(Outgoing::new("dropped", "bad")).now_or_never().is_none());
    sleep(seconds(1)).await;
    drop(dropped);
    for _ in 0..3 {
        sink.flush().await.unwrap_err();
    }
    sink.flush().await.unwrap();
}

// P3
#[tokio::test(start_paused = true)]
async fn a_close_returns_the_failure_of_a_cancelled_send() {
    let sink = choosy();
    let mut cancels = sink.clone();
    assert!(cancels.send(Outgoing::new("cancelled", "bad")).now_or_never().is_none());
    sink.close().await.unwrap_err();
}

// P3
#[tokio::test(start_paused = true)]
async fn a_flush_returns_the_failure_of_a_cancelled_send() {
    let mut sink = choosy();
    let mut clones = [sink.clone(), sink.clone()];
    for cancels in &mut clones {
        assert!(cancels.send(Outgoing::new("cancelled", "bad")).now_or_never().is_none());
    }
    sink.send(Outgoing::new("own", "good")).await.unwrap();
    sink.flush().await.unwrap_err();
    SinkExt::<Outgoing>::flush(&mut sink).await.unwrap_err();
    sink.flush().await.unwrap();
}

// P3
#[tokio::test(start_paused = true)]
async fn a_flush_leaves_a_failure_to_the_longer_flush_of_its_own_handle() {
    let mut sink = choosy();
    let mut slow = sink.clone();
    slow.feed(Outgoing::new("slow", "bad")).await.unwrap();
    let longer = async {
        for _ in 0..200 {
            slow.feed(Outgoing::new("slow", "good")).await.unwrap();
        }
        slow.flush().await
    };
    let (short, long) = futures::join!(sink.flush(), longer);
    assert!(short.is_ok() && long.is_err(), "{short:?}, {long:?}");
}

// P3
#[tokio::test(start_paused = true)]
async fn a_send_that_was_only_not_polled_still_returns_its_failure() {
    let mut sink = choosy();
    let mut clone = sink.clone();
    let mut send = clone.send(Outgoing::new("frozen", "bad"));
    assert!((&mut send).now_or_never().is_none());
    sink.flush().await.unwrap_err();
    send.await.unwrap_err();
    sink.close().await.unwrap();
}
