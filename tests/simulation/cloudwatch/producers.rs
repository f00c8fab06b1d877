//! Producers whose records wait for hours before they fail.

use std::sync::Arc;

use futures::SinkExt;
use kinesis_stream_seeds::scaled;
use tokio::time::{Instant, sleep, timeout};

use super::{alarms::Stack, lines_of};
use crate::{
    FailureKind, KinesisBroker, Outgoing, PublishTo,
    simulation::model::{
        harness::{millis, seconds},
        put_service::{Outcome, PutService},
    },
};

/// The alarms that fire for a producer of two records a second.
fn fired(service: impl FnOnce() -> Arc<PutService>) -> Vec<String> {
    // The alarm looks at seven minutes.
    let minutes: u64 = scaled(8, 12);
    let lines = lines_of(async |metrics| {
        let broker = KinesisBroker::on(service()).cloudwatch_metrics(metrics).connect().await.unwrap();
        let mut sink = broker.publisher().sink(PublishTo::new("s").delivery_timeout(seconds(6 * 3_600))).unwrap();
        let produce = async {
            for number in 0_u64.. {
                sink.feed(Outgoing::new(number.to_string(), "quake")).await.unwrap();
                sleep(millis(500)).await;
            }
        };
        timeout(seconds(minutes * 60), produce).await.unwrap_err();
    });
    // The exit fails the records in flight, but its line is in the next minute.
    Stack::new(&[("AlarmIfGone", "false")]).fired(&lines, minutes, 0)
}

fn down_for(outage_seconds: u64) -> Arc<PutService> {
    let end = Instant::now() + seconds(outage_seconds);
    PutService::new(
        move |_, _| if Instant::now() < end { Outcome::Refused(FailureKind::Unavailable) } else { Outcome::Stored },
    )
}

// L11
#[test]
fn a_long_outage_fires_the_publish_age_and_a_short_outage_fires_no_alarm() {
    assert_eq!(fired(|| down_for(3_600)), ["PublishAge"]);
    assert_eq!(fired(|| down_for(180)), [""; 0]);
    assert_eq!(fired(PutService::kind), [""; 0]);
}

// L11
#[test]
#[ignore = "slow"]
fn a_stream_that_takes_half_of_the_records_fires_the_publish_age() {
    let one_a_second = || {
        let start = Instant::now();
        let mut stored = 0;
        PutService::new(move |_, entries| {
            let capacity = usize::try_from(start.elapsed().as_secs()).unwrap() - stored;
            stored += capacity.min(entries.len());
            Outcome::Fails((capacity..entries.len()).map(|index| (index, FailureKind::Throttled)).collect())
        })
    };
    assert_eq!(fired(one_a_second), ["PublishAge"]);
}
