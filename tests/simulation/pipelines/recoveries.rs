//! An outage of any function costs no dead letter, and only that function or the check ends its pause (B2, B3).

use std::{
    collections::BTreeSet,
    convert::Infallible,
    future::{pending, ready},
    sync::{Arc, Mutex},
};

use futures::{FutureExt, StreamExt, TryStreamExt, channel::mpsc, future::join, stream};
use tokio::time::{Instant, sleep};

use super::steps::{EACH_ONCE, Item, index, items, run_for, split, take_out, tally, to_end};
use crate::{
    Batch, BatchFailures, Delivery, DeliveryStreamExt, HandlerError, KinesisError, KinesisStream,
    simulation::{
        model::{
            harness::{CapturedLogs, Harness, down_during, horizon, millis, name, range, seconds, works},
            script::{Fault, Rule},
            scripted_service::ServiceOp,
        },
        sinks::database::{dead, during, produce},
    },
    util::mutex::lock,
};

fn limited() -> KinesisStream {
    horizon().max_attempts(5).dead_letter("dead").sink_check(works)
}

/// A service that refuses calls for a minute, from its call for record 100 on. Other calls take 50 ms.
struct Downstream<'a> {
    harness: &'a Harness,
    down_since: Arc<Mutex<Option<u128>>>,
    rows: Mutex<Vec<String>>,
}

impl<'a> Downstream<'a> {
    fn new(harness: &'a Harness) -> Self {
        Self { harness, down_since: Arc::default(), rows: Mutex::default() }
    }

    /// Returns a job whose check asks this service.
    fn job(&self) -> KinesisStream {
        let (down_since, start) = (Arc::clone(&self.down_since), Instant::now());
        limited().stop_at_tip().sink_check(move || {
            let is_down = lock(&down_since).is_some_and(|since| start.elapsed().as_millis() < since + 60_000);
            ready(if is_down { Err("connection refused") } else { Ok(()) })
        })
    }

    async fn call(&self, item: &Item) -> Result<(), &'static str> {
        let now = self.harness.millis();
        if index(item) >= 100 {
            lock(&self.down_since).get_or_insert(now);
        }
        if lock(&self.down_since).is_some_and(|since| now < since + 60_000) {
            sleep(millis(1)).await;
            return Err("connection refused");
        }
        sleep(millis(50)).await;
        lock(&self.rows).push(item.payload().clone());
        Ok(())
    }
}

// B3
#[tokio::test(start_paused = true)]
async fn an_outage_that_begins_amid_a_burst_costs_no_dead_letter_and_is_logged() {
    let logs = CapturedLogs::new();
    for (round, sink) in ["handle", "by hand", "buffer_by_key", "process"].into_iter().enumerate() {
        let harness = Harness::new(&["a"]);
        let downstream = Downstream::new(&harness);
        for key in 0..150 {
            harness.kinesis.put_keyed("a", &key.to_string(), "quake".into());
        }
        let items = items(harness.instance("me").subscribe(downstream.job()).await);
        let settle = async |item: Item| {
            match downstream.call(&item).await {
                Ok(()) => item.ack(),
                Err(error) => item.nack_because(error),
            }
            Ok(())
        };
        let name_failures = async |batch: Arc<Batch<String>>| {
            let mut failures = BatchFailures::none();
            for (at, item) in batch.iter().enumerate() {
                if let Err(error) = downstream.call(item).await {
                    failures.retry(at, error);
                }
            }
            Ok::<_, Infallible>(failures)
        };
        let ended = match sink {
            "handle" => to_end(items.handle(150, async |item| downstream.call(item).await)).await,
            "by hand" => to_end(items.try_for_each_concurrent(150, settle)).await,
            "buffer_by_key" => to_end(items.buffer_by_key(150, settle).try_collect()).await,
            _ => to_end(items.batches(500).unwrap().process(8, name_failures)).await,
        };
        ended.unwrap();
        assert_eq!(
            (dead(&harness).len(), tally(&lock(&downstream.rows), &range("a", 0..150))),
            (0, EACH_ONCE),
            "{sink}"
        );
        assert_eq!(logs.with("reason=\"the check has failed: connection refused\"").len(), round + 1, "{sink}");
        sleep(seconds(5)).await;
    }
}

// B3
#[tokio::test(start_paused = true)]
async fn the_acks_of_a_slow_sink_do_not_show_that_the_lookup_before_it_works() {
    let harness = Harness::new(&["a"]);
    let lookup = Downstream::new(&harness);
    harness.kinesis.put("a", 105);
    let items = items(harness.instance("me").subscribe(lookup.job()).await);
    let found = items.map_retrying(128, async |item| lookup.call(item).await);
    let write = async |_: &Delivery<()>| {
        sleep(millis(300)).await;
        Ok::<_, Infallible>(())
    };
    to_end(found.handle(1, write)).await.unwrap();
    assert_eq!((dead(&harness).len(), lock(&lookup.rows).len()), (0, 105));
}

// B2
#[tokio::test(start_paused = true)]
async fn the_success_of_a_call_from_before_an_outage_ends_its_pause_only_until_the_next_failure() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 50);
    let records = harness.instance("me").subscribe(limited()).await;
    let stats = records.stats_handle();
    let handled = records.handle(8, async |record| {
        if name(record) != "a0" {
            return Err(HandlerError::unavailable("down"));
        }
        sleep(seconds(20)).await;
        Ok(())
    });
    let failure = during(handled, harness.until(30_000).then(async |()| stats.snapshot().sink_failure)).await.unwrap();
    assert!(failure.is_paused && failure.lasted >= seconds(9), "{failure:?}");
    assert!(dead(&harness).is_empty());
}

// B3
#[tokio::test(start_paused = true)]
async fn a_poison_record_is_given_up_after_its_attempts() {
    for is_keyed in [false, true] {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put_keys("a", &"klmnopqrst".repeat(20));
        let items = items(harness.instance("me").subscribe(limited().stop_at_tip()).await);
        let write = async |item: &Item| {
            sleep(millis(50)).await;
            if index(item) == 50 { Err("poison") } else { Ok(()) }
        };
        let settle = async |item: Item| {
            match write(&item).await {
                Ok(()) => item.ack(),
                Err(error) => item.nack_because(error),
            }
            Ok(())
        };
        if is_keyed {
            to_end(items.buffer_by_key(32, settle).try_collect::<()>()).await.unwrap();
        } else {
            to_end(items.handle(32, write)).await.unwrap();
        }
        assert_eq!(dead(&harness), BTreeSet::from(["a50".to_owned()]));
        // The five attempts take 15 s.
        assert!(harness.millis() < 18_000, "{}", harness.millis());
    }
}

// B3, A9
#[tokio::test(start_paused = true)]
async fn the_parts_that_one_handle_takes_do_not_show_that_another_works() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 300);
    let parts = split(items(harness.instance("me").subscribe(limited().sink_check(down_during(0..60_000))).await), 2);
    let (sender, second_parts) = mpsc::unbounded();
    let first_parts = parts.try_filter_map(async |part| {
        if part.payload().ends_with('0') {
            return Ok(Some(part));
        }
        sender.unbounded_send(Ok::<_, KinesisError>(part)).unwrap();
        Ok(None)
    });
    let healthy = first_parts.handle(8, async |_| Ok::<_, Infallible>(()));
    let down = second_parts.handle(8, async |_| if harness.millis() < 60_000 { Err("refused") } else { Ok(()) });
    run_for(100, join(healthy, down)).await;
    assert_eq!((dead(&harness).len(), harness.checkpoint("a").await.as_str()), (0, "after a299"));
}

// B2
#[tokio::test(start_paused = true)]
async fn an_outage_ends_although_its_step_was_replaced_by_a_new_one() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 50);
    let mut records = harness.instance("me").subscribe(horizon()).await;
    let down = records.by_ref().map_retrying(8, async |_| Err::<(), _>(HandlerError::unavailable("down")));
    run_for(10, down.count()).await;
    let repaired = records.by_ref().map_retrying(8, async |_| Ok::<_, Infallible>(()));
    run_for(15, repaired.map_ok(Delivery::ack).count()).await;
    assert_eq!((records.stats().sink_failure.is_none(), records.stats().shards[0].acked), (true, 50));
}

// B3
#[tokio::test(start_paused = true)]
async fn the_timeouts_of_a_downstream_that_hangs_cost_no_dead_letter_and_leave_no_gap() {
    let (harness, rows) = (Harness::new(&["a"]), Mutex::new(Vec::new()));
    let stream = limited().sink_check(down_during(5_000..65_000));
    let handled = harness.instance("me").subscribe(stream).await.handle(32, async |record| {
        if (5_000..65_000).contains(&harness.millis()) {
            pending::<()>().await;
        }
        lock(&rows).push(name(record).to_owned());
        Ok::<_, HandlerError>(())
    });
    let traffic = async {
        for _ in 0..30 {
            harness.kinesis.put_keys("a", "abcdefghijklmnopqrst");
            sleep(seconds(1)).await;
        }
        harness.until(80_000).await;
    };
    during(handled.timeout(seconds(2)).in_key_order(), traffic).await;
    assert_eq!((dead(&harness).len(), tally(&lock(&rows), &range("a", 0..600))), (0, EACH_ONCE));
}

// B3, A14
#[tokio::test(start_paused = true)]
async fn a_lookup_that_hangs_for_a_few_records_costs_no_dead_letter() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 3);
    let records = harness.instance("me").subscribe(limited().sink_check(down_during(0..60_000)).stop_at_tip()).await;
    let found = records.map_retrying(8, async |_| {
        if harness.millis() < 60_000 {
            pending::<()>().await;
        }
        Ok::<_, Infallible>(())
    });
    to_end(found.timeout(seconds(5)).handle(8, async |_| Ok::<_, Infallible>(()))).await.unwrap();
    assert_eq!(dead(&harness).len(), 0);
}

// L10, B3
#[tokio::test(start_paused = true)]
async fn a_record_that_always_times_out_gets_its_letter_and_nothing_blames_the_destination() {
    let (harness, logs) = (Harness::new(&["a"]), CapturedLogs::new());
    let instance = harness.instance("me");
    // The watchdog finds the record while its letter is on its way.
    instance.service.script.plan(Rule::on(ServiceOp::PutRecord).always(), Fault::Delay(millis(600)));
    let handled = instance.subscribe(limited()).await.handle(32, async |record| {
        if name(record) == "a3" {
            pending::<()>().await;
        }
        Ok::<_, Infallible>(())
    });
    during(handled.timeout(seconds(5)), produce(&harness, "a", 500, seconds(1))).await;
    assert_eq!(dead(&harness), BTreeSet::from(["a3".to_owned()]));
    assert_eq!(logs.with("Restore the destination"), [""; 0]);
    sleep(seconds(5)).await;
}

// B3, A9
#[tokio::test(start_paused = true)]
async fn a_record_whose_parts_fail_in_two_functions_is_given_up() {
    let harness = Harness::new(&["a"]);
    let parts = split(items(harness.instance("me").subscribe(limited()).await), 3);
    let parts = take_out(parts, |part| part.payload() == "a5/1", Item::nack);
    let write = async |batch: Arc<Batch<String>>| {
        Ok::<_, Infallible>(Vec::from_iter(batch.payloads().position(|part| part == "a5/0")))
    };
    during(parts.batches(100).unwrap().process(4, write), produce(&harness, "a", 900, seconds(1))).await;
    assert_eq!(dead(&harness), BTreeSet::from(["a5".to_owned()]));
}

// B3
#[tokio::test(start_paused = true)]
async fn a_poison_record_is_given_up_although_each_chunk_gets_a_new_step() {
    let harness = Harness::new(&["a"]);
    let items = items(harness.instance("me").subscribe(limited()).await);
    let write =
        async |batch: Arc<Batch<String>>| if batch.iter().any(|it| index(it) == 5) { Err("bad") } else { Ok(()) };
    let chunks = items.ready_chunks(100).map(Ok);
    let written = chunks.try_for_each(async |chunk| stream::iter(chunk).batches(100)?.process(1, write).await);
    during(written, produce(&harness, "a", 300, seconds(1))).await;
    assert_eq!(dead(&harness), BTreeSet::from(["a5".to_owned()]));
}

// B2
#[tokio::test(start_paused = true)]
async fn a_rare_unavailable_does_not_slow_a_backlog() {
    let (harness, handled, failed) = (Harness::new(&["a"]), Mutex::new(0), Mutex::new(BTreeSet::new()));
    harness.kinesis.put("a", 8_000);
    let write = async |item: &Item| {
        if index(item) % 50 == 7 && lock(&failed).insert(index(item)) {
            return Err(HandlerError::unavailable("a connection was reset"));
        }
        sleep(millis(300)).await;
        *lock(&handled) += 1;
        Ok(())
    };
    run_for(60, items(harness.instance("me").subscribe(limited()).await).handle(32, write)).await;
    // 6,400 are possible.
    assert!(*lock(&handled) > 5_700, "{handled:?}");
}
