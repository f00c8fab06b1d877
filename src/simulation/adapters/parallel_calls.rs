//! `parallel()` on `handle` and `map_retrying` (B14). The random pipelines check the rules that stay.

use std::{
    future::pending,
    io,
    panic::AssertUnwindSafe,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
};

use futures::{FutureExt, StreamExt};
use tokio::{
    select,
    task::coop::consume_budget,
    time::{sleep, timeout},
};
use tracing::{Instrument, Span};

use crate::{
    Delivery, DeliveryStreamExt,
    simulation::model::{
        harness::{CapturedLogs, Harness, block_until, compute_for, horizon, millis, name, seconds},
        script::{Fault, Rule},
    },
    util::mutex::lock,
};

// B14
#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn leases_are_renewed_while_calls_compute_on_every_worker() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 32);
    let records = harness.instance("i").subscribe(horizon().renew_interval(millis(200))).await;
    let begun = Arc::new(AtomicUsize::new(0));
    let renewals = Arc::new(AtomicUsize::new(0));
    let compute = {
        let (begun, renewals) = (Arc::clone(&begun), Arc::clone(&renewals));
        async move |_: &Delivery| {
            begun.fetch_add(1, SeqCst);
            block_until(|| renewals.load(SeqCst) == 3);
            io::Result::Ok(())
        }
    };
    let handled = tokio::spawn(records.take(32).handle(32, compute).parallel());
    block_until(|| begun.load(SeqCst) >= 3);
    let counter = || harness.row("a").now_or_never().flatten().unwrap().counter;
    for _ in 0..3 {
        let before = counter();
        block_until(|| counter() > before);
        assert_eq!(begun.load(SeqCst), 3, "one call computes for each worker");
        renewals.fetch_add(1, SeqCst);
    }
    handled.await.unwrap().unwrap();
    assert_eq!(harness.checkpoint("a").await, "after a31");
}

// B14
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_goes_on_only_once_its_late_call_has_ended() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put_keys("a", "kk");
    let stream = horizon().retry_backoff(millis(1)..=millis(1)).stop_at_tip();
    let records = harness.instance("i").subscribe(stream).await;
    let calls = Arc::new(Mutex::new(Vec::new()));
    let journal = Arc::clone(&calls);
    let call = async move |record: &Delivery| {
        let is_late = name(record) == "a0" && record.attempt() == 1;
        if is_late {
            compute_for(300);
        }
        lock(&journal).push(format!("{}.{}", name(record), record.attempt()));
        if is_late {
            for _ in 0..1_000_000 {
                consume_budget().await;
            }
        }
        io::Result::Ok(())
    };
    records.handle(8, call).parallel().in_key_order().timeout(millis(20)).await.unwrap();
    assert_eq!(*lock(&calls), ["a0.1", "a0.2", "a1.1"]);
}

// B14, A2
#[tokio::test(start_paused = true)]
async fn a_drop_of_the_step_aborts_its_calls_and_acknowledges_nothing() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 4);
    let records = harness.instance("i").subscribe(horizon().ack_on_drop()).await;
    let stats = records.stats_handle();
    let client = Arc::new(());
    let clones = Arc::downgrade(&client);
    let hang = async move |_: &Delivery| {
        assert!(Arc::strong_count(&client) > 1);
        pending::<io::Result<()>>().await
    };
    let mut looked_up = records.map_retrying(4, hang).parallel();
    assert!(timeout(seconds(1), looked_up.next()).await.is_err());
    assert_eq!(clones.strong_count(), 5);
    drop(looked_up);
    sleep(millis(1)).await;
    assert_eq!((clones.strong_count(), stats.snapshot().shards[0].acked), (0, 0));
    assert_eq!(harness.owner("a").await, "");
}

// B14, L9
#[tokio::test(start_paused = true)]
async fn no_call_runs_after_the_drain_while_the_close_waits_for_its_store() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 1);
    let instance = harness.instance("i");
    let records = instance.subscribe(horizon().drain_timeout(seconds(2))).await.close_on(sleep(seconds(1)));
    let writes = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&writes);
    let write_for_long = async move |_: &Delivery| {
        for _ in 0..100 {
            sleep(millis(400)).await;
            counted.fetch_add(1, SeqCst);
        }
        io::Result::Ok(())
    };
    let lose_the_store = async {
        sleep(seconds(2)).await;
        instance.table.script.plan_first(Rule::everything(), Fault::Hang);
        pending::<()>().await;
    };
    select! {
        _ = records.handle(1, write_for_long).parallel() => {}
        () = lose_the_store => {}
    }
    assert!(harness.millis() > 4_000, "the close has ended after {} ms", harness.millis());
    assert_eq!(writes.load(SeqCst), 7);
}

// B14, A15
#[tokio::test(start_paused = true)]
async fn a_call_runs_in_the_current_span_and_its_panic_goes_on_in_the_step() {
    let _logs = CapturedLogs::new();
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 1);
    let records = harness.instance("i").subscribe(horizon()).await;
    let call = async |_: &Delivery| -> io::Result<()> { panic!("in {}", Span::current().metadata().unwrap().name()) };
    let handled = records.handle(4, call).parallel().instrument(tracing::error_span!("pager"));
    let panic = AssertUnwindSafe(handled).catch_unwind().await.unwrap_err();
    assert_eq!(panic.downcast_ref::<String>().unwrap(), "in pager");
    assert_eq!(harness.owner("a").await, "");
}
