//! A plain `?` on a lookup in each step, with the README's settings, while a new schema version is under way.

use std::{
    error::Error,
    future::pending,
    sync::{Arc, Mutex},
};

use kinesis_stream::{
    GlueSchemas,
    payload::{self, GlueRecord},
    prelude::*,
    testing::{self, Verdicts},
};
use kinesis_stream_support::scaled;
use tokio::time::{Duration, Instant, sleep, timeout};

use super::id;

const RECORDS: u32 = 1_707;
const UNKNOWN: u32 = 9;
const OUTAGE: Duration = Duration::from_mins(3);
const TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug)]
enum Trouble {
    None,
    /// Lookups of the second version fail.
    Error(&'static str),
    /// Lookups of the second version never end.
    Silence,
    /// No version is known.
    OtherRegion,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Step {
    Handle,
    ParallelHandle,
    MapRetrying,
    Process,
}

const STEPS: [Step; 4] = [Step::Handle, Step::ParallelHandle, Step::MapRetrying, Step::Process];

fn registry(trouble: Trouble) -> GlueSchemas<()> {
    let start = Instant::now();
    GlueSchemas::new(move |asked| async move {
        sleep(Duration::from_millis(30)).await;
        match if start.elapsed() < OUTAGE { trouble } else { Trouble::None } {
            Trouble::Error(cause) if asked == id(2) => Err(cause),
            Trouble::Silence if asked == id(2) => pending().await,
            Trouble::OtherRegion => Ok(None),
            _ => Ok((asked != id(UNKNOWN)).then_some(())),
        }
    })
}

async fn decode(schemas: &GlueSchemas<()>, record: &GlueRecord) -> Result<u32, Box<dyn Error + Send + Sync>> {
    schemas.get(record.schema_version_id).await?;
    Ok(payload::json(&record.body)?)
}

async fn consume(step: Step, records: Subscription, schemas: GlueSchemas<()>, stored: Arc<Mutex<Vec<u32>>>) {
    let records = records.decode_each(payload::glue);
    match step {
        Step::Handle | Step::ParallelHandle => {
            let mut handle = records.handle(32, async move |record| {
                schemas.get(record.payload().schema_version_id).await?;
                stored.lock().unwrap().push(payload::json(&record.payload().body)?);
                anyhow::Ok(())
            });
            if step == Step::ParallelHandle {
                handle = handle.parallel();
            }
            handle.timeout(TIMEOUT).await.unwrap();
        }
        Step::MapRetrying => {
            let numbers = records.map_retrying(64, async move |record| decode(&schemas, record.payload()).await);
            let mut numbers = Box::pin(numbers.timeout(TIMEOUT).resequence());
            while let Some(number) = numbers.try_next().await.unwrap() {
                stored.lock().unwrap().push(*number.payload());
                number.ack();
            }
        }
        Step::Process => {
            let process = records.batches(100).unwrap().process(4, |batch| {
                let schemas = schemas.clone();
                let stored = Arc::clone(&stored);
                async move {
                    let mut numbers = Vec::new();
                    for record in batch.payloads() {
                        numbers.push(decode(&schemas, record).await?);
                    }
                    stored.lock().unwrap().extend(numbers);
                    Ok::<_, Box<dyn Error + Send + Sync>>(())
                }
            });
            process.await.unwrap();
        }
    }
}

struct Outcome {
    /// In the order of arrival where the step keeps the order, and otherwise sorted.
    stored: Vec<u32>,
    /// Near the end of the trouble.
    health: String,
    verdicts: Verdicts,
}

async fn play(step: Step, trouble: Trouble, version: fn(u32) -> u32) -> Outcome {
    let records = (0..RECORDS).map(|number| {
        let payload = GlueRecord::new(id(version(number)), number.to_string()).encode();
        testing::delivery(payload).partition_key((number % 12).to_string())
    });
    let stream = KinesisStream::reliable("quakes").max_attempts(5).dead_letter("quakes-dead").patience(2 * OUTAGE);
    let schemas = registry(trouble);
    let checked = schemas.clone();
    // A lookup reports an outage by itself. Only a version that is known to exist shows that the region is wrong.
    let stream = stream.remember_acks().sink_check(move || {
        let schemas = checked.clone();
        async move { schemas.get(id(1)).await }
    });
    let (records, verdicts) = testing::subscription(records).stream(stream).await;
    let stats = records.stats_handle();
    let stored = Arc::default();
    let consumer = tokio::spawn(consume(step, records, schemas, Arc::clone(&stored)));
    sleep(OUTAGE * 9 / 10).await;
    let health = stats.snapshot().health().to_string();
    timeout(OUTAGE, consumer).await.expect("the consumer recovers").unwrap();
    let mut stored = stored.lock().unwrap().clone();
    if step != Step::MapRetrying {
        stored.sort_unstable();
    }
    Outcome { stored, health, verdicts }
}

/// Plays every step at full scale, and otherwise only `sample`. The samples of the tests together cover all steps.
async fn assert_waits_out(trouble: Trouble, cause: &str, sample: Step) {
    for step in scaled(vec![sample], STEPS.to_vec()) {
        let Outcome { stored, health, verdicts } =
            play(step, trouble, |number| if number < 400 { 1 } else { 1 + number % 2 }).await;
        assert_eq!(verdicts.dead_letters().len(), 0, "{step:?}");
        assert!(stored.into_iter().eq(0..RECORDS), "{step:?}");
        assert!(health.contains("Glue Schema Registry") && health.contains(cause), "{step:?}: {health}");
    }
}

#[tokio::test(start_paused = true)]
async fn no_record_is_given_up_while_glue_throttles() {
    assert_waits_out(Trouble::Error("ThrottlingException"), "ThrottlingException", Step::ParallelHandle).await;
}

#[tokio::test(start_paused = true)]
async fn no_record_is_given_up_while_glue_denies_the_lookup() {
    assert_waits_out(Trouble::Error("AccessDeniedException"), "AccessDeniedException", Step::Process).await;
}

#[tokio::test(start_paused = true)]
async fn no_record_is_given_up_while_glue_is_down() {
    assert_waits_out(Trouble::Error("connection refused"), "connection refused", Step::MapRetrying).await;
    assert_waits_out(Trouble::Silence, "no answer within", Step::Handle).await;
}

#[tokio::test(start_paused = true)]
async fn no_record_is_given_up_in_the_wrong_region() {
    assert_waits_out(Trouble::OtherRegion, "check the region", Step::Handle).await;
}

#[tokio::test(start_paused = true)]
async fn a_stray_unknown_id_spends_its_attempts_and_becomes_a_dead_letter() {
    for step in STEPS {
        let Outcome { stored, verdicts, .. } =
            play(step, Trouble::None, |number| if number == 700 { UNKNOWN } else { 1 }).await;
        assert!(stored.into_iter().eq((0..RECORDS).filter(|number| *number != 700)), "{step:?}");
        let letters = verdicts.dead_letters();
        assert_eq!((letters.len(), letters[0].attempts()), (1, 5), "{step:?}");
        assert!(letters[0].reason().contains("cannot find the schema version"), "{letters:?}");
    }
}
