//! `parallel()` on `handle` and `map_retrying` (B14). The random pipelines check the rules that stay.

use std::{
    collections::BTreeSet,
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
    runtime::Builder,
    select,
    sync::watch,
    task::coop::consume_budget,
    time::{Duration, sleep, timeout},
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

/// The counter of the lease, which each renewal raises.
fn lease_counter(harness: &Harness) -> u64 {
    harness.row("a").now_or_never().flatten().unwrap().counter
}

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
    for _ in 0..3 {
        let before = lease_counter(&harness);
        block_until(|| lease_counter(&harness) > before);
        assert_eq!(begun.load(SeqCst), 3, "one call computes for each worker");
        renewals.fetch_add(1, SeqCst);
    }
    handled.await.unwrap().unwrap();
    assert_eq!(harness.checkpoint("a").await, "after a31");
}

// B14
#[tokio::test(flavor = "multi_thread", worker_threads = 8)]
async fn leases_are_renewed_during_a_long_call_after_many_quick_ones() {
    let harness = Arc::new(Harness::new(&["a"]));
    harness.kinesis.put("a", 5_000);
    let records = harness.instance("i").subscribe(horizon().renew_interval(millis(200))).await;
    let shared = Arc::clone(&harness);
    let call = async move |record: &Delivery| {
        if name(record) == "a4999" {
            // The worker that serves the timers resumes the call, while all others sleep.
            sleep(millis(330)).await;
            let before = lease_counter(&shared);
            block_until(|| lease_counter(&shared) > before + 2);
        }
        io::Result::Ok(())
    };
    records.take(5_000).handle(32, call).parallel().await.unwrap();
    assert_eq!(harness.checkpoint("a").await, "after a4999");
}

// B14
#[tokio::test]
async fn leases_are_renewed_between_the_calls_on_a_runtime_of_one_thread() {
    let harness = Arc::new(Harness::new(&["a"]));
    harness.kinesis.put("a", 24);
    let records = harness.instance("i").subscribe(horizon().renew_interval(millis(200))).await;
    let seen = Arc::new(Mutex::new(BTreeSet::new()));
    let counters = Arc::clone(&seen);
    let compute = async move |_: &Delivery| {
        lock(&counters).insert(lease_counter(&harness));
        compute_for(100);
        io::Result::Ok(())
    };
    records.take(24).handle(32, compute).parallel().await.unwrap();
    assert!(lock(&seen).len() >= 4, "{seen:?}");
}

// B14
#[tokio::test(start_paused = true)]
async fn short_calls_on_one_thread_do_not_each_wait_for_a_busy_neighbour() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 128);
    let records = harness.instance("i").subscribe(horizon()).await;
    sleep(seconds(1)).await;
    let handled = tokio::spawn(records.take(128).handle(32, async |_| io::Result::Ok(())).parallel());
    let mut turns = 0;
    while !handled.is_finished() {
        tokio::task::yield_now().await;
        turns += 1;
        assert!(turns < 64);
    }
    assert_eq!(harness.checkpoint("a").await, "after a127");
}

/// Makes `n` calls at once, each of which waits, computes and waits again. Returns how many have timed out.
async fn timeouts(n: usize, first_wait: Duration, computes: u64) -> u64 {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", n);
    let records = harness.instance("i").subscribe(horizon()).await;
    let stats = records.stats_handle();
    let call = async move |_: &Delivery| {
        if !first_wait.is_zero() {
            sleep(first_wait).await;
        }
        compute_for(computes);
        sleep(millis(1)).await;
        sleep(millis(1)).await;
        io::Result::Ok(())
    };
    records.take(n).handle(n, call).parallel().timeout(seconds(2)).await.unwrap();
    n as u64 - stats.snapshot().shards[0].acked
}

// B14
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_wait_for_a_thread_does_not_time_a_call_out() {
    let both = tokio::join!(timeouts(32, Duration::ZERO, 200), timeouts(32, millis(50), 200));
    assert_eq!(both, (0, 0));
}

// B14
#[test]
fn a_thousand_calls_need_few_threads() {
    let threads = || {
        let threads = Arc::new(AtomicUsize::new(0));
        let started = Arc::clone(&threads);
        let mut runtime = Builder::new_multi_thread();
        runtime.worker_threads(2).enable_time().on_thread_start(move || _ = started.fetch_add(1, SeqCst));
        runtime.build().unwrap().block_on(timeouts(1_000, Duration::ZERO, 5));
        threads.load(SeqCst)
    };
    // On a busy machine, tokio starts a few more threads while the spare ones wait for the CPU.
    assert!((0..3).any(|_| threads() < 20));
}

// B14
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quick_calls_do_not_each_wait_for_a_round_of_heavy_ones() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 204);
    let records = harness.instance("i").subscribe(horizon()).await;
    let quick = Arc::new(AtomicUsize::new(0));
    let slices = Arc::new(AtomicUsize::new(0));
    let computed = Arc::clone(&slices);
    let call = async move |record: &Delivery| {
        if ["a0", "a1", "a2", "a3"].contains(&name(record)) {
            while quick.load(SeqCst) < 200 {
                compute_for(50);
                computed.fetch_add(1, SeqCst);
                tokio::task::yield_now().await;
            }
        } else {
            quick.fetch_add(1, SeqCst);
        }
        io::Result::Ok(())
    };
    records.take(204).handle(32, call).parallel().await.unwrap();
    println!("{slices:?} slices");
    assert!(slices.load(SeqCst) < 130);
}

// B14, L9
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_close_waits_for_a_call_that_computes_but_not_beyond_its_deadline() {
    let case = async |is_dropped: bool, ends_in_time: bool| {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 2);
        let records = harness.instance("i").subscribe(horizon().drain_timeout(millis(1))).await;
        let closer = records.closer();
        let (began, has_begun) = watch::channel(false);
        let (finish, may_finish) = watch::channel(false);
        let call = async move |record: &Delivery| {
            if name(record) == "a1" {
                began.send_replace(true);
                block_until(|| *may_finish.borrow());
            }
            io::Result::Ok(())
        };
        let step = tokio::spawn(records.handle(1, call).parallel());
        has_begun.clone().changed().await.unwrap();
        if is_dropped {
            step.abort();
            step.await.unwrap_err();
        }
        assert!(timeout(millis(300), closer.close()).await.is_err(), "the close has not waited");
        finish.send_replace(ends_in_time);
        assert!(closer.close().await.unsaved.is_empty());
        assert_eq!(harness.owner("a").await, "");
        finish.send_replace(true);
    };
    tokio::join!(case(true, true), case(false, true), case(true, false));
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
    let records = harness.instance("i").subscribe(horizon()).await;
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
