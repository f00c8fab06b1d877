//! A backlog that takes longer to upload than a call may last (P4).

use std::sync::Arc;

use futures::{StreamExt, future::join, stream};
use tokio::time::{sleep, timeout};

use super::{LONG, cause, sink, to};
use crate::{
    FailureKind, Outgoing, PublishError, PublishTo,
    simulation::model::{
        harness::seconds,
        put_service::{Outcome, PutService},
    },
};

async fn forward(service: &Arc<PutService>, to: PublishTo, count: usize, bytes: usize) -> Result<(), PublishError> {
    let records = (0..count).map(|number| Ok(Outgoing::new(number.to_string(), vec![b'x'; bytes])));
    timeout(LONG, stream::iter(records).forward(sink(service, to))).await.unwrap()
}

// P4
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_slow_line_stores_a_backlog_in_about_twice_its_time() {
    for (count, bytes, kbit) in
        [(4_000, 10_000, 10_000), (5_000, 1_000, 1_000), (4_000, 10_000, 1_000), (2_000, 10_000, 128)]
    {
        let service = PutService::kind();
        service.limit_line(kbit);
        forward(&service, to(), count, bytes).await.unwrap();
        assert_eq!(service.stored().len(), count);
        let line_millis = (count * bytes * 8 / kbit) as u128;
        assert!(service.millis() < line_millis * 21 / 10, "{} ms for {line_millis} ms", service.millis());
    }
}

// P4
#[tokio::test(start_paused = true)]
async fn a_record_that_has_waited_long_for_a_slow_line_is_still_retried() {
    let service = PutService::new(|number, entries| match number % 10 {
        3 => Outcome::Fails(vec![(entries.len() - 1, FailureKind::Throttled)]),
        7 => Outcome::Refused(FailureKind::Unreachable),
        _ => Outcome::Stored,
    });
    service.limit_line(1_000);
    forward(&service, to(), 5_000, 10_000).await.unwrap();
    assert_eq!(service.stored().len(), 5_000);
}

// P4
#[tokio::test(start_paused = true)]
async fn a_slow_line_that_dies_is_reported() {
    let service = PutService::kind();
    service.limit_line(1_000);
    let dies = async {
        sleep(seconds(200)).await;
        service.limit_line(0);
    };
    let (result, ()) = join(forward(&service, to(), 4_000, 10_000), dies).await;
    assert_eq!(cause(&result.unwrap_err()), "gave up");
    assert!((230_000..=355_000).contains(&service.millis()), "{} ms", service.millis());
}

// P4
#[tokio::test(start_paused = true)]
async fn a_shortened_timeout_also_limits_the_wait_in_a_queue_that_moves() {
    let service = PutService::kind();
    service.limit_line(1_000);
    let result = forward(&service, to().max_requests(1).delivery_timeout(seconds(10)), 5_000, 1_000).await;
    assert_eq!((cause(&result.unwrap_err()), service.millis()), ("gave up", 10_000));
}

// P4
#[tokio::test(start_paused = true)]
async fn slow_responses_after_a_timeout_keep_half_the_rate_of_small_records() {
    for round_trip in [6, 12] {
        let service = PutService::with_shards(|_| "shard".into(), seconds(round_trip), |_, _| Outcome::Stored);
        service.limit_line(0);
        let heals = async {
            sleep(seconds(31)).await;
            service.limit_line(1_000_000);
        };
        join(forward(&service, to(), 20_000, 100), heals).await.0.unwrap();
        // Eight requests at a time would need five round trips.
        assert!(service.millis() < seconds(35 + 11 * round_trip).as_millis(), "{} ms", service.millis());
    }
}

// P4
#[tokio::test(start_paused = true)]
async fn a_slow_line_stores_a_backlog_behind_a_gateway_that_times_out_first() {
    let service = PutService::kind();
    service.limit_line(1_000);
    service.add_gateway(seconds(30));
    forward(&service, to(), 4_000, 10_000).await.unwrap();
    assert_eq!(service.stored().len(), 4_000);
}
