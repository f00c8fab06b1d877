//! What the log and the health say of overload.

mod falling_behind;

use futures::StreamExt;
use kinesis_stream_seeds::{sampled, scaled};
use tokio::time::sleep;

use super::{Program, Refuses, Service, TOO_MANY, backlog, readme};
use crate::{
    DeliveryStreamExt, HandlerError, Health, StatsHandle,
    simulation::{
        model::{
            harness::{CapturedLogs, horizon, range, seconds},
            limit::Limit,
        },
        pipelines::steps::{Item, Transactions, items},
        sinks::database::during,
    },
};

/// The first second within so many at which the health says stalled, and its text.
async fn first_stall(stats: &StatsHandle, within: u64) -> Option<(u64, String)> {
    for second in 0..within {
        if let Health::Stalled(stall) = stats.snapshot().health() {
            return Some((second, stall.to_string()));
        }
        sleep(seconds(1)).await;
    }
    None
}

// B13, L10
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn while_calls_succeed_the_consumer_is_behind_and_the_log_has_only_a_summary() {
    for program in sampled(3, Program::ALL) {
        let logs = CapturedLogs::new();
        let service = Service::new(Limit::Items { per_second: 1, burst: 1 });
        let subscription = backlog(4, 2_000).instance("me").subscribe(readme()).await;
        let stats = subscription.stats_handle();
        let watch = async {
            assert_eq!(first_stall(&stats, 900).await, None, "{program:?}");
            assert_eq!(stats.snapshot().health().as_str(), "behind");
        };
        during(service.run(program, items(subscription)), watch).await;
        let lines = logs.with("the sink is overloaded");
        assert!((25..=31).contains(&lines.len()) && lines.iter().all(|line| line.contains(TOO_MANY)), "{lines:?}");
        assert_eq!(logs.with(""), lines);
        // The tasks end before the captured logs, whose spans they hold.
        sleep(seconds(30)).await;
    }
}

// B13, L10
#[tokio::test(start_paused = true)]
async fn a_record_that_is_refused_for_minutes_is_a_stall_with_its_reason() {
    let cases: [(Refuses, _); 2] = [(|_, _| true, 120..123), (|name, _| name == "a3", 120..240)];
    for (row, program) in sampled(3, Program::ALL).enumerate() {
        for (refuses, expected) in sampled(2, cases.iter().cycle().skip(row).take(2).cloned()) {
            let logs = CapturedLogs::new();
            let service = Service { refuses, ..Service::new(Limit::Items { per_second: 20, burst: 20 }) };
            let subscription = backlog(2, 400).instance("me").subscribe(readme()).await;
            let stats = subscription.stats_handle();
            let watch = async {
                let stall = first_stall(&stats, 300).await;
                sleep(seconds(1)).await;
                stall
            };
            let (second, text) = during(service.run(program, items(subscription)), watch).await.unwrap();
            assert!(expected.contains(&second), "{program:?}: {second} s");
            for text in [&text, &logs.with("the shard is stalled")[0]] {
                assert!(text.contains("keeps refusing") && text.contains(TOO_MANY), "{text}");
            }
            sleep(seconds(30)).await;
        }
    }
}

// B13, L10
#[tokio::test(start_paused = true)]
async fn a_batch_that_waits_for_the_retries_of_other_batches_is_still_reported_as_refused() {
    let refuse = async |_| Err::<(), _>(HandlerError::overloaded(TOO_MANY).retry_after(seconds(40)));
    let subscription = backlog(4, 400).instance("me").subscribe(readme()).await;
    let stats = subscription.stats_handle();
    let watch = async {
        sleep(seconds(130)).await;
        for second in 130..scaled(220, 400) {
            let health = stats.snapshot().health().to_string();
            assert!(health.contains("keeps refusing"), "{second} s: {health}");
            sleep(seconds(1)).await;
        }
    };
    during(items(subscription).batches(100).unwrap().process(8, refuse), watch).await;
}

// B13, L10
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn overload_does_not_hide_a_call_that_hangs() {
    let service = Service::new(Limit::Items { per_second: 5, burst: 5 });
    let subscription = backlog(1, 3_000).instance("me").subscribe(readme()).await;
    let stats = subscription.stats_handle();
    let post = async |item: &Item| {
        service.post(item).await?;
        if item.payload() == "a20" {
            std::future::pending::<()>().await;
        }
        anyhow::Ok(())
    };
    let (_, text) = during(items(subscription).handle(32, post), first_stall(&stats, 420)).await.unwrap();
    assert!(text.starts_with("record a20 ") && text.contains("timeout"), "{text}");
}

// B13, A12
#[tokio::test(start_paused = true)]
async fn an_exactly_once_sink_waits_for_an_overloaded_lookup_beyond_its_patience() {
    let table = Transactions::default();
    let service = Service { retry_after: seconds(90), ..Service::refusing(|name, at| name == "a3" && at < 1_000) };
    let stream = table.resumes(readme().max_in_flight(20).patience(seconds(10)));
    let subscription = backlog(1, 100).instance("me").subscribe(stream).await;
    let stats = subscription.stats_handle();
    let service = std::sync::Arc::new(service);
    let look_up = async move |item: &Item| service.post(item).await.map(|()| item.payload().clone());
    let looked_up = items(subscription).map_retrying(8, look_up).boxed();
    assert_eq!(during(table.write(looked_up, |_| Ok(())), first_stall(&stats, 110)).await, None);
    assert_eq!(table.rows(), range("a", 0..100));
}

// B13, L10
#[tokio::test(start_paused = true)]
async fn amid_overload_a_record_that_has_failed_twice_is_no_stall_and_poison_is_one() {
    for (failures, is_stall) in [(2, false), (u32::MAX, true)] {
        let service = Service::new(Limit::Items { per_second: 2, burst: 2 });
        let subscription = backlog(1, 1_500).instance("me").subscribe(horizon()).await;
        let stats = subscription.stats_handle();
        let work = items(subscription).batches(50).unwrap().process(8, async |batch| {
            let mut answer = service.post_all(&batch).await?;
            if let Some(index) = batch.iter().position(|item| item.payload() == "a0" && item.attempt() <= failures) {
                answer.retry(index, "status 500");
            }
            anyhow::Ok(answer)
        });
        let stall = during(work, first_stall(&stats, 290)).await;
        assert_eq!(stall.is_some(), is_stall, "{stall:?}");
    }
}
