//! The warning that order by key limits a sink (P3).

use tokio::time::sleep;

use super::{numbered, sink, to};
use crate::{
    error::service::FailureKind,
    publishing::{options::PublishTo, record::PublishOrder},
    simulation::model::{
        harness::{CapturedLogs, millis},
        put_service::{Outcome, PutService},
    },
};

const WARNING: &str = "a busy partition key limits publishing";

// P3
#[tokio::test(start_paused = true)]
async fn a_few_busy_keys_are_logged_once_with_the_settings_that_lift_the_limit() {
    let logs = CapturedLogs::new();
    let (_, publisher) = PutService::kind().publisher();
    for _ in 0..2 {
        publisher.publish_all(to(), numbered(2_000, 4)).await;
    }
    let [line] = &logs.with(WARNING)[..] else { panic!("{:?}", logs.with("")) };
    for named in ["stream=s", "PublishTo::aggregate()", "PublishTo::order(PublishOrder::Relaxed)"] {
        assert!(line.contains(named), "{line}");
    }
}

// P3
#[tokio::test(start_paused = true)]
async fn nothing_is_logged_while_order_is_not_the_limit() {
    let logs = CapturedLogs::new();
    let table: [(&str, PublishTo, usize); _] = [
        ("a short burst", to(), 400),
        ("relaxed", to().order(PublishOrder::Relaxed).request_records(1), 2_000),
        ("full requests", to().request_records(2).max_requests(1), 1_000),
        #[cfg(feature = "kpl")]
        ("aggregated", to().aggregate(), 2_000),
    ];
    for (name, to, records) in table {
        PutService::kind().publisher().1.publish_all(to, numbered(records, 4)).await;
        assert_eq!(logs.with(WARNING), [""; 0], "{name}");
    }

    let throttles = PutService::new(|call, _| match call % 10 {
        0 => Outcome::Refused(FailureKind::Throttled),
        _ => Outcome::Stored,
    });
    throttles.publisher().1.publish_all(to(), numbered(300, 1)).await;
    assert_eq!(logs.with(WARNING), [""; 0], "throttled");

    let sink = sink(&PutService::kind(), to());
    for _ in 0..100 {
        futures::future::join_all(numbered(3, 1).map(|record| sink.publish(record))).await;
        sleep(millis(50)).await;
    }
    assert_eq!(logs.with(WARNING), [""; 0], "it keeps up");
}
