//! Consumers that poll one shard share its quota, however the service counts the bytes (R7, R9).

use std::{ops::Range, sync::Arc};

use bytes::Bytes;
use futures::future::{join, join_all, join3};
use kinesis_stream_seeds::{Rng, sampled, scaled, seeds};
use tokio::time::{sleep, timeout};

use crate::{
    KinesisStream,
    simulation::model::{
        harness::{Harness, horizon, latest, millis, name, next},
        quotas::{BYTES_PER_SECOND, Counting, Meter, Quotas},
    },
};

/// A consumer that was alone leaves room for another one after this time at the latest, in seconds.
const NOTICED_AFTER: u64 = 45;

/// One shard with a backlog.
struct Scene {
    harness: Harness,
    quotas: Arc<Quotas>,
    record: Bytes,
    backlog: usize,
}

/// The records that a consumer got: the place of each in the shard, and the time in milliseconds.
struct Received(Vec<(usize, u64)>);

impl Received {
    fn times(&self, within: Range<u64>) -> impl Iterator<Item = u64> {
        self.0.iter().map(|(_, at)| *at).filter(move |at| within.contains(&(at / 1_000)))
    }

    fn longest_silence(&self, within: Range<u64>) -> u64 {
        let mut times: Vec<u64> = self.times(within.clone()).collect();
        times.extend([within.start * 1_000, within.end * 1_000]);
        times.sort_unstable();
        times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap()
    }
}

impl Scene {
    /// The backlog takes this many seconds of the quota.
    fn new(meter: Meter, record: usize, backlog: u64) -> Self {
        let (harness, record) = (Harness::new(&["a"]), Bytes::from(vec![b'.'; record]));
        let backlog = usize::try_from(backlog * BYTES_PER_SECOND).unwrap() / record.len();
        (0..backlog).for_each(|_| harness.kinesis.put_data("a", record.clone()));
        Self { harness, quotas: Arc::new(Quotas::with(meter)), record, backlog }
    }

    fn now(&self) -> u64 {
        u64::try_from(self.harness.millis()).unwrap()
    }

    /// Runs a consumer from this millisecond until that second.
    async fn consume(&self, consumer: &str, stream: KinesisStream, from: u64, until: u64) -> Received {
        self.harness.until(from).await;
        let instance = self.harness.instance(consumer);
        instance.service.share_quotas(&self.quotas);
        let (mut records, mut received) = (instance.subscribe(stream.consumer(consumer)).await, Vec::new());
        let consume = async {
            loop {
                let record = next(&mut records).await;
                received.push((name(&record)[1..].parse().unwrap(), self.now()));
                record.ack();
            }
        };
        timeout(millis(until * 1_000 - self.now()), consume).await.unwrap_err();
        Received(received)
    }

    /// Puts so many percent of the quota within these seconds. Returns the time of each record.
    async fn produce(&self, percent: u64, within: Range<u64>) -> Vec<u64> {
        self.harness.until(within.start * 1_000).await;
        let mut times = Vec::new();
        while self.now() < within.end * 1_000 {
            let due = (self.now() - within.start * 1_000) * BYTES_PER_SECOND * percent / 100_000;
            while ((times.len() * self.record.len()) as u64) < due {
                self.harness.kinesis.put_data("a", self.record.clone());
                times.push(self.now());
            }
            sleep(millis(50)).await;
        }
        times
    }

    /// How much of 2 MiB a second a consumer has got within these seconds, in percent.
    fn percent(&self, received: &Received, within: Range<u64>) -> u64 {
        let bytes = (received.times(within.clone()).count() * self.record.len()) as u64;
        bytes * 100 / ((within.end - within.start) * BYTES_PER_SECOND)
    }
}

/// A meter and a size of records for each seed.
fn draws() -> impl Iterator<Item = (Meter, usize, Rng)> {
    sampled(3, seeds(80)).map(|seed| {
        let mut rng = Rng(seed);
        let meter = Meter::all().nth(usize::try_from(seed % 8).unwrap()).unwrap();
        (meter, scaled(20_000, *rng.pick(&[5_000, 10_000, 20_000])), rng)
    })
}

// R7
#[tokio::test(start_paused = true)]
async fn alone_a_reader_gets_most_of_the_quota_however_the_shard_counts() {
    let mut low = Vec::new();
    for meter in sampled(3, Meter::all()) {
        let scene = Scene::new(meter, 10_000, 60);
        let percent = scene.percent(&scene.consume("backfill", horizon(), 0, 60).await, 0..60);
        let least = if meter == Meter::default() { 90 } else { 80 };
        if percent < least {
            low.push((meter, percent));
        }
    }
    assert!(low.is_empty(), "{low:?}");
}

// R7, R9
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_live_consumer_keeps_up_beside_a_backfill_that_still_gains() {
    let mut missed = Vec::new();
    for (meter, bytes, mut rng) in draws() {
        let scene = Scene::new(meter, bytes, 200);
        let (live, backfill, put) = join3(
            scene.consume("live", latest(), 50_000 + rng.below(1_000), 250),
            scene.consume("backfill", horizon(), 60_000 + rng.below(1_000), 250),
            scene.produce(25, 55..250),
        )
        .await;
        let judged = (60 + NOTICED_AFTER) * 1_000..240_000;
        let mut delays = Vec::new();
        for (index, put_at) in put.iter().enumerate().filter(|(_, at)| judged.contains(at)) {
            let got = live.0.binary_search_by_key(&(scene.backlog + index), |(place, _)| *place);
            delays.push(got.map_or(scene.now(), |at| live.0[at].1) - put_at);
        }
        delays.sort_unstable();
        let (p99, percent) = (delays[delays.len() * 99 / 100], scene.percent(&backfill, 60..250));
        if p99 > 5_000 || percent < 33 {
            missed.push((meter, bytes, p99, percent));
        }
    }
    assert!(missed.is_empty(), "{missed:?}");
}

// R7, R9
#[tokio::test(start_paused = true)]
async fn consumers_that_catch_up_together_take_turns() {
    let mut missed = Vec::new();
    for (meter, bytes, mut rng) in sampled(3, draws()) {
        let scene = Scene::new(meter, 2 * bytes, 200);
        let names = &["one", "two", "three"][..2 + rng.index(2)];
        let consumers = names.iter().map(|name| scene.consume(name, horizon(), 60_000 + rng.below(1_000), 260));
        let all = join_all(consumers).await;
        let silence = |within: Range<u64>| all.iter().map(|got| got.longest_silence(within.clone())).max().unwrap();
        let (at_first, later) = (silence(60..260), silence(60 + NOTICED_AFTER..260));
        let percent: u64 = all.iter().map(|got| scene.percent(got, 60..260)).sum();
        if at_first > NOTICED_AFTER * 1_000 || later > 20_000 || percent < 55 {
            missed.push((meter, names.len(), at_first, later, percent));
        }
    }
    assert!(missed.is_empty(), "{missed:?}");
}

// R9
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn two_consumers_of_a_busy_shard_fall_no_further_behind_after_a_minute_of_downtime() {
    let mut behind = Vec::new();
    for meter in sampled(4, Meter::all().filter(|meter| meter.bytes_per_second == BYTES_PER_SECOND)) {
        for first_start in sampled(2, [0, 60_000]) {
            let scene = Scene::new(meter, 100_000, 0);
            let (one, two, put) = join3(
                scene.consume("one", horizon(), first_start, 900),
                scene.consume("two", horizon(), 60_300, 900),
                scene.produce(40, 0..900),
            )
            .await;
            let lag = (900_000 - put[one.0.len().min(two.0.len()) - 1]) / 1_000;
            // Two readers that both lag fill the window in lockstep, whatever their shares. R9 names this limit.
            let is_in_lockstep = meter.counting == Counting::Window && first_start > 0;
            if lag > 60 && !is_in_lockstep {
                behind.push((meter, first_start, lag));
            }
        }
    }
    assert!(behind.is_empty(), "{behind:?}");
}

// R7
#[tokio::test(start_paused = true)]
async fn fewer_reads_a_second_take_fewer_bytes_and_still_keep_up_with_1000_records_a_second() {
    let percent = async |reads, bytes| {
        let scene = Scene::new(Meter::default(), bytes, 6);
        scene.percent(&scene.consume("backfill", horizon().reads_per_second(reads), 0, 10).await, 2..10)
    };
    let (small, usual) = join(percent(1, 200), percent(1, 1_000)).await;
    assert!((17..=20).contains(&small) && (48..=53).contains(&usual), "{small} %, {usual} %");
}
