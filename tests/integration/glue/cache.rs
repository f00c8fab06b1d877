//! `GlueSchemas` alone.

use std::{
    error::Error,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
};

use futures::{FutureExt, future::join_all};
use kinesis_stream::{GlueSchemas, HandlerError, payload::SchemaVersionId};
use kinesis_stream_support::scaled;
use tokio::time::{Duration, Instant, sleep};

use super::id;

type Registry = fn(SchemaVersionId) -> anyhow::Result<Option<SchemaVersionId>>;

const KNOWS_ALL: Registry = |id| Ok(Some(id));

/// A cache whose lookups take so many seconds, and the count of those lookups.
fn cache(seconds: u64, registry: Registry) -> (GlueSchemas<SchemaVersionId>, impl Fn() -> u32) {
    let lookups = Arc::new(AtomicU32::new(0));
    let counted = Arc::clone(&lookups);
    let schemas = GlueSchemas::new(move |id| {
        counted.fetch_add(1, Relaxed);
        sleep(Duration::from_secs(seconds)).map(move |()| registry(id))
    });
    (schemas, move || lookups.load(Relaxed))
}

#[tokio::test(start_paused = true)]
async fn callers_share_one_lookup_for_each_id_and_ids_do_not_wait_for_each_other() {
    let (schemas, lookups) = cache(1, KNOWS_ALL);
    let start = Instant::now();
    join_all((0..3_000).map(async |number| assert_eq!(*schemas.get(id(number % 2)).await.unwrap(), id(number % 2))))
        .await;
    assert_eq!((lookups(), start.elapsed().as_secs()), (2, 1));
}

#[tokio::test(start_paused = true)]
async fn a_lookup_survives_its_cancelled_caller() {
    let (schemas, lookups) = cache(1, KNOWS_ALL);
    assert!(schemas.get(id(1)).now_or_never().is_none());
    sleep(Duration::from_millis(500)).await;
    assert_eq!(*schemas.get(id(1)).await.unwrap(), id(1));
    assert_eq!(lookups(), 1);
}

#[test]
fn a_lookup_that_ends_with_its_runtime_is_made_again() {
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let (schemas, _) = cache(1, KNOWS_ALL);
    assert!(runtime().block_on(async { schemas.get(id(1)).now_or_never() }).is_none());
    assert_eq!(*runtime().block_on(schemas.get(id(1))).unwrap(), id(1));
}

#[tokio::test(start_paused = true)]
async fn a_slow_lookup_is_an_outage_after_three_seconds_and_still_fills_the_cache() {
    let (schemas, lookups) = cache(8, KNOWS_ALL);
    let start = Instant::now();
    for _ in 0..2 {
        assert!(schemas.get(id(1)).await.unwrap_err().is_unavailable());
        assert_eq!(start.elapsed().as_secs(), 3);
    }
    sleep(Duration::from_secs(6)).await;
    assert_eq!(*schemas.get(id(1)).await.unwrap(), id(1));
    assert_eq!(lookups(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_failure_names_its_cause_and_is_shared_for_two_seconds() {
    let table: [(Registry, _, _); 5] = [
        (|_| Ok(None), "failed", "check the region"),
        (|_| Err(anyhow::anyhow!("denied").context("service error")), "unavailable", "service error: denied"),
        (|_| Err(HandlerError::overloaded("throttled").into()), "unavailable", "throttled"),
        (|_| panic!("on purpose"), "unavailable", "panicked"),
        (|_| Err(HandlerError::reject("not Avro").into()), "rejected", "not Avro"),
    ];
    for (registry, meaning, cause) in table {
        let (schemas, lookups) = cache(0, registry);
        for expected in [1, 1, 2] {
            let error = schemas.get(id(1)).await.unwrap_err();
            let text = error.source().unwrap().to_string();
            assert!(["Glue", &id(1).to_string(), cause].iter().all(|part| text.contains(part)), "{text}");
            assert_eq!((&*error.to_string(), lookups()), (meaning, expected));
            sleep(Duration::from_millis(1_100)).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_million_unknown_ids_are_not_kept_and_evict_no_schema() {
    let (schemas, lookups) = cache(0, |asked| Ok((asked == id(0)).then_some(asked)));
    let start = Instant::now();
    let ids = scaled(20_000, 1_000_000);
    for number in 0..ids {
        assert_eq!(schemas.get(id(number)).await.is_ok(), number == 0);
    }
    schemas.get(id(0)).await.unwrap();
    assert_eq!(lookups(), ids);
    schemas.get(id(ids - 1_001)).await.unwrap_err();
    assert_eq!((lookups(), start.elapsed()), (ids + 1, Duration::ZERO), "the failure was dropped before its time");
}

#[tokio::test(start_paused = true)]
async fn cancelled_callers_leave_at_most_a_thousand_lookups() {
    let (schemas, lookups) = cache(10, KNOWS_ALL);
    for number in 0..3_000 {
        assert!(schemas.get(id(number)).now_or_never().is_none());
        tokio::task::yield_now().await;
    }
    assert_eq!(lookups(), 1_000);
}

#[tokio::test(start_paused = true)]
async fn a_thousand_schemas_are_kept_and_one_in_use_is_among_them() {
    let (schemas, lookups) = cache(0, KNOWS_ALL);
    let mut others = Vec::new();
    for number in 1..2_500 {
        schemas.get(id(0)).await.unwrap();
        others.push(Arc::downgrade(&schemas.get(id(number)).await.unwrap()));
    }
    assert_eq!(lookups(), 2_500);
    assert_eq!(others.iter().filter(|schema| schema.strong_count() > 0).count(), 999);
}

#[tokio::test(start_paused = true)]
async fn a_slow_lookup_tells_the_next_probe_that_the_id_is_unknown() {
    let (schemas, _) = cache(4, |_| Ok(None));
    for expected in ["no answer", "cannot find"] {
        let cause = schemas.get(id(1)).await.unwrap_err().source().unwrap().to_string();
        assert!(cause.contains(expected), "{cause}");
        sleep(Duration::from_secs(10)).await;
    }
}

/// Starts as many lookups as may run at a time, for the ids 0 to 999.
async fn start_a_thousand_lookups(schemas: &GlueSchemas<SchemaVersionId>) {
    for number in 0..1_000 {
        assert!(schemas.get(id(number)).now_or_never().is_none());
        tokio::task::yield_now().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_caller_that_gets_a_permit_from_a_hung_lookup_waits_three_seconds_in_total() {
    let (schemas, _) = cache(60, KNOWS_ALL);
    start_a_thousand_lookups(&schemas).await;
    sleep(Duration::from_millis(12_500)).await;
    let start = Instant::now();
    assert!(schemas.get(id(1_000)).await.unwrap_err().is_unavailable());
    assert_eq!(start.elapsed(), Duration::from_secs(3));
}

#[tokio::test(start_paused = true)]
async fn a_caller_waits_for_a_permit_unless_the_running_lookups_hang() {
    for (lookup_seconds, waited_seconds, is_found) in [(60, 3, false), (2, 4, true)] {
        let (schemas, _) = cache(lookup_seconds, KNOWS_ALL);
        start_a_thousand_lookups(&schemas).await;
        let start = Instant::now();
        let response = schemas.get(id(1_000)).await;
        assert_eq!(start.elapsed(), Duration::from_secs(waited_seconds), "lookups of {lookup_seconds} s");
        assert_eq!(response.is_ok(), is_found);
        assert!(response.err().is_none_or(|error| error.is_unavailable()));
        sleep(Duration::from_secs(15)).await;
        assert_eq!(schemas.get(id(1_000)).await.is_ok(), is_found);
    }
}

#[tokio::test(start_paused = true)]
async fn a_caller_joins_a_running_lookup_without_a_permit() {
    let (schemas, lookups) = cache(2, KNOWS_ALL);
    start_a_thousand_lookups(&schemas).await;
    let start = Instant::now();
    // These callers are first in the queue for permits, and take them all.
    let queued = join_all((1_000..2_000).map(|number| tokio::spawn(get_owned(schemas.clone(), number))));
    sleep(Duration::from_secs(1)).await;
    assert_eq!(*schemas.get(id(0)).await.unwrap(), id(0));
    assert_eq!(start.elapsed(), Duration::from_secs(2));
    queued.await;
    assert_eq!(lookups(), 2_000);
}

async fn get_owned(schemas: GlueSchemas<SchemaVersionId>, number: u32) {
    _ = schemas.get(id(number)).await;
}
