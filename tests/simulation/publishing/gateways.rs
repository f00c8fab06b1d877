//! A gateway that answers 504, because the server behind it is down or because the line is slow (P4).

use std::sync::Arc;

use futures::future::join_all;
use tokio::time::{Duration, Instant, sleep, timeout};

use super::{LONG, sink, to};
use crate::{
    Outgoing,
    simulation::model::{
        harness::{millis, seconds},
        put_service::{Outcome, PutService},
    },
};

#[derive(Clone, Copy, Debug)]
struct Load {
    records: u32,
    bytes: usize,
    interval: Duration,
    delivery_timeout: Duration,
}

#[derive(Debug)]
struct Results {
    failed: usize,
    median_delay: Duration,
    end: Duration,
}

async fn publish(service: &Arc<PutService>, load: Load) -> Results {
    let sink = &sink(service, to().delivery_timeout(load.delivery_timeout));
    let start = Instant::now();
    let publish_one = async |number: u32| {
        sleep(load.interval * number).await;
        let sent_at = Instant::now();
        let result = sink.publish(Outgoing::new(number.to_string(), vec![b'x'; load.bytes])).await;
        (sent_at.elapsed(), result.is_err())
    };
    let mut results = join_all((0..load.records).map(publish_one)).await;
    results.sort();
    Results {
        failed: results.iter().filter(|(_, has_failed)| *has_failed).count(),
        median_delay: results[results.len() / 2].0,
        end: start.elapsed(),
    }
}

/// A time that varies by up to `percent` with the number of the call.
fn varied(time: Duration, percent: u32, call: usize) -> Duration {
    let step = u32::try_from(call * 37 % 21).unwrap();
    time * (1_000 - 10 * percent + percent * step) / 1_000
}

/// A gateway that answers 504 after 10 s during the `outage`. Later calls take 6 s, and vary by `percent`.
fn slow_after_outage(outage: Duration, percent: u32) -> Arc<PutService> {
    let end = Instant::now() + outage;
    PutService::new(move |call, _| {
        if Instant::now() < end {
            Outcome::GatewayTimeout(seconds(10))
        } else {
            Outcome::StoredAfter(varied(seconds(6), percent, call))
        }
    })
}

// P4
#[tokio::test(start_paused = true)]
async fn a_backlog_is_stored_within_a_shortened_timeout_after_an_outage_although_calls_stay_slow() {
    for percent in [0, 20] {
        let load = Load { records: 4_000, bytes: 10_000, interval: Duration::ZERO, delivery_timeout: seconds(90) };
        let results = publish(&slow_after_outage(seconds(40), percent), load).await;
        assert!(results.failed == 0 && results.end < seconds(80), "{percent} %: {results:?}");
    }
}

// P4
#[tokio::test(start_paused = true)]
async fn a_service_regains_its_latency_after_an_outage_although_calls_stay_slow() {
    for (records, bytes, interval) in [(4_000, 10_000, millis(50)), (1_000, 100_000, millis(200))] {
        let load = Load { records, bytes, interval, delivery_timeout: seconds(120) };
        let results = publish(&slow_after_outage(seconds(40), 0), load).await;
        assert!(results.failed == 0 && results.median_delay < seconds(11), "{load:?}: {results:?}");
    }
}

// P4
#[tokio::test(start_paused = true)]
async fn the_quick_calls_after_an_earlier_timeout_do_not_keep_the_window_narrow() {
    let start = Instant::now();
    let service = PutService::new(move |_, _| match start.elapsed().as_secs() {
        0..10 | 60 => Outcome::GatewayTimeout(seconds(10)),
        10..60 => Outcome::Stored,
        _ => Outcome::StoredAfter(seconds(6)),
    });
    let load = Load { records: 1_000, bytes: 100_000, interval: millis(250), delivery_timeout: seconds(120) };
    let results = publish(&service, load).await;
    assert!(results.failed == 0 && results.end < seconds(262), "{results:?}");
}

// P4
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_slow_line_behind_a_gateway_is_not_mistaken_for_a_slow_server() {
    // The line alone needs 320 s.
    for (timeout, round_trip, limit) in [(10, 20, 480), (29, 20, 480), (29, 6_000, 560)] {
        let service = PutService::new(move |_, _| Outcome::StoredAfter(millis(round_trip)));
        service.limit_line(1_000);
        service.add_gateway(seconds(timeout));
        let load = Load { records: 4_000, bytes: 10_000, interval: Duration::ZERO, delivery_timeout: seconds(120) };
        let results = publish(&service, load).await;
        assert!(results.failed == 0 && results.end < seconds(limit), "{timeout} s, {round_trip} ms: {results:?}");
    }
}

// P4
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn steps_that_are_too_large_for_a_slow_line_cost_no_record() {
    // Varying latency hides the slow line, and large records make each step large.
    for row @ (timeout, kbit, latency, percent, records, bytes) in [
        (10, 3_000, 6_000, 20, 4_000, 10_000),
        (29, 300, 10_000, 80, 1_000, 10_000),
        (29, 300, 10_000, 50, 1_000, 10_000),
        (29, 500, 100, 0, 40, 400_000),
        (29, 300, 100, 0, 50, 250_000),
    ] {
        let service = PutService::new(move |call, _| Outcome::StoredAfter(varied(millis(latency), percent, call)));
        service.limit_line(kbit);
        service.add_gateway(seconds(timeout));
        let load = Load { records, bytes, interval: Duration::ZERO, delivery_timeout: seconds(120) };
        assert_eq!(publish(&service, load).await.failed, 0, "{row:?}");
    }
}

// P4
#[tokio::test(start_paused = true)]
async fn a_record_that_never_gets_through_the_gateway_fails_and_the_others_are_stored() {
    let service = PutService::kind();
    service.limit_line(200);
    service.add_gateway(seconds(10));
    let sink = sink(&service, to());
    let publish_one = |number: usize| {
        let bytes = if number == 300 { 900_000 } else { 10_000 };
        sink.publish(Outgoing::new(number.to_string(), vec![b'x'; bytes]))
    };
    let results = timeout(LONG, join_all((0..301).map(publish_one))).await.unwrap();
    assert_eq!(results.iter().position(Result::is_err), Some(300));
}

// P4
#[tokio::test(start_paused = true)]
async fn an_outage_that_interrupts_the_recovery_is_reported_within_the_timeout() {
    for failure_after in [seconds(4), seconds(10)] {
        let start = Instant::now();
        let service = PutService::new(move |_, _| match start.elapsed().as_secs() {
            0..40 => Outcome::GatewayTimeout(seconds(10)),
            40..52 => Outcome::StoredAfter(seconds(6)),
            _ => Outcome::GatewayTimeout(failure_after),
        });
        let load = Load { records: 4_000, bytes: 10_000, interval: Duration::ZERO, delivery_timeout: seconds(120) };
        let results = publish(&service, load).await;
        // The last record is stored within a minute, and one call after that does not count.
        assert!(results.failed > 0 && results.end <= seconds(60 + 120 + 2 * 10), "{failure_after:?}: {results:?}");
    }
}
