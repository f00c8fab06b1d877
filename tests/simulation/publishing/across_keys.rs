//! Aggregates of several keys, through splits and merges, as each kind of reader sees them (P5).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
};

use futures::future::join_all;
use md5::{Digest, Md5};
use proptest::{collection::vec, prelude::*};
use tokio::{
    runtime::Builder,
    time::{Duration, Instant, sleep, timeout},
};

use super::{
    LONG, cause, numbered,
    quota::{BYTES, Quota},
    random::{outcome, planned_outcome},
    sink, to,
};
use crate::{
    client::{
        kinesis::{ListedShard, PutEntry},
        wire::{
            aggregate::{UserRecords, is_aggregated},
            hash_keys::ShardHashRange,
        },
    },
    error::service::FailureKind,
    publishing::{options::PublishTo, record::Outgoing, sink::PublishSink},
    simulation::model::{
        harness::{CapturedLogs, millis, seconds},
        put_service::{Outcome, PutService, ROUND_TRIP},
    },
    types::id::ShardId,
    util::mutex::lock,
};

const NO_MAP: &str = "records of different keys are not aggregated";
const AUTO: &str = "the stream ignores partition keys";

fn across_keys() -> PublishTo {
    to().aggregate_across_keys()
}

/// So many even shards, a power of two.
fn even(shards: usize, name: impl Fn(usize) -> String) -> impl Iterator<Item = ListedShard> {
    let last = u128::MAX >> shards.ilog2();
    (0..shards).map(move |shard| {
        let first = last.wrapping_add(1) * shard as u128;
        let hash_keys = ShardHashRange::parse(&first.to_string(), &(first + last).to_string());
        ListedShard { id: name(shard).into(), parents: Vec::new(), closed: false, hash_keys }
    })
}

#[derive(Debug, Default)]
struct Layout {
    /// Each shard with the time from which listings show it.
    shards: Vec<(ListedShard, Instant)>,
    listings: usize,
    /// Under AUTO, how many records were placed.
    in_turn: Option<usize>,
}

impl Layout {
    /// Replaces all shards. Listings show the old ones as open for `lag`.
    fn reshard(&mut self, shards: usize, lag: Duration) {
        let (before, shown) = (self.shards.len(), Instant::now() + lag);
        self.shards.iter_mut().for_each(|(shard, _)| shard.closed = true);
        self.shards.extend(even(shards, |shard| (before + shard).to_string()).map(|shard| (shard, shown)));
    }

    fn list(&mut self) -> Vec<ListedShard> {
        self.listings += 1;
        let shown: Vec<_> = self.shards.iter().filter(|(_, shown)| *shown <= Instant::now()).collect();
        // The newest layout begins with the last shard that owns the hash 0.
        let newest = shown.iter().rposition(|(shard, _)| shard.hash_keys.unwrap().contains(0)).unwrap();
        shown.iter().enumerate().map(|(at, (shard, _))| ListedShard { closed: at < newest, ..shard.clone() }).collect()
    }

    fn place(&mut self, entry: &PutEntry) -> ShardId {
        let mut open = self.shards.iter().map(|(shard, _)| shard).filter(|shard| !shard.closed);
        let hash = entry.explicit_hash_key.unwrap_or(u128::from_be_bytes(Md5::digest(&entry.partition_key).into()));
        let shard = match &mut self.in_turn {
            Some(placed) => {
                *placed += 1;
                open.cycle().nth(*placed / 3)
            }
            None => open.find(|shard| shard.hash_keys.unwrap().contains(hash)),
        };
        shard.unwrap().id.clone()
    }
}

#[derive(Clone, Copy, Debug)]
enum Reader {
    /// Drops an aggregate if one of its records belongs to another shard.
    Kcl,
    /// Drops those records alone.
    Discarding,
    Deaggregating,
}

const READERS: [Reader; 3] = [Reader::Kcl, Reader::Discarding, Reader::Deaggregating];

struct Stream {
    service: Arc<PutService>,
    layout: Arc<Mutex<Layout>>,
}

impl Stream {
    fn new(shards: usize) -> Self {
        Self::with(shards, |_, _| Outcome::Stored)
    }

    fn with(shards: usize, plan: impl FnMut(usize, &[PutEntry]) -> Outcome + Send + 'static) -> Self {
        let layout = Arc::new(Mutex::new(Layout::default()));
        lock(&layout).reshard(shards, Duration::ZERO);
        let (placing, listing) = (Arc::clone(&layout), Arc::clone(&layout));
        let service = PutService::with_shards(move |entry| lock(&placing).place(entry), ROUND_TRIP, plan);
        service.list_with(move || Ok(lock(&listing).list()));
        Self { service, layout }
    }

    /// The keys and numbers of the records that a reader delivers, in the order in which they were stored.
    fn read(&self, reader: Reader) -> Vec<(String, usize)> {
        let (layout, mut read) = (lock(&self.layout), Vec::new());
        let number = |data: &[u8]| String::from_utf8_lossy(data).trim().parse::<usize>().unwrap();
        for (entry, shard) in self.service.stored().into_iter().zip(self.service.shards()) {
            if !is_aggregated(&entry.data) {
                read.push((entry.partition_key, number(&entry.data)));
                continue;
            }
            let range = layout.shards[shard.as_str().parse::<usize>().unwrap()].0.hash_keys.unwrap();
            let mut records: Vec<_> = UserRecords::new(&entry.data).collect();
            let all = records.len();
            if !matches!(reader, Reader::Deaggregating) {
                records
                    .retain(|record| range.contains_record(&record.partition_key, record.explicit_hash_key.as_deref()));
            }
            if records.len() == all || !matches!(reader, Reader::Kcl) {
                read.extend(records.iter().map(|record| (record.partition_key.to_string(), number(&record.data))));
            }
        }
        read
    }

    /// Checks that each reader gets so many records, the first copies in the order of their keys. Returns the repeats.
    #[track_caller]
    fn repeats(&self, records: usize) -> [usize; 3] {
        READERS.map(|reader| {
            let (read, mut seen, mut last) = (self.read(reader), BTreeSet::new(), BTreeMap::new());
            for (key, number) in read.iter().filter(|(_, number)| seen.insert(*number)) {
                assert!(last.insert(key, number) < Some(number), "{reader:?}: {number} of {key} is late");
            }
            assert_eq!(seen.len(), records, "{reader:?}");
            read.len() - records
        })
    }

    fn kinesis_records(&self) -> usize {
        self.service.stored().len()
    }
}

async fn publish(sink: &PublishSink, records: impl Iterator<Item = Outgoing>) {
    for result in join_all(records.map(|record| sink.publish(record))).await {
        result.unwrap();
    }
}

/// Records of 100 bytes, each with a key of its own.
fn distinct(count: usize) -> impl Iterator<Item = Outgoing> {
    (0..count).map(|number| Outgoing::new(format!("key {number}"), format!("{number:100}")))
}

// P5
#[tokio::test(start_paused = true)]
async fn ten_thousand_keys_on_four_shards_fill_their_aggregates_and_each_result_names_its_place() {
    let stream = Stream::new(4);
    let results = stream.service.publisher().1.publish_all(across_keys(), distinct(10_000)).await;
    assert_eq!((stream.kinesis_records(), stream.repeats(10_000), lock(&stream.layout).listings), (24, [0; 3], 1));
    let stored = stream.service.stored();
    assert!(stored.iter().all(|entry| entry.data.len() + entry.partition_key.len() <= 51_200));
    let inside: Vec<Vec<_>> = stored.iter().map(|entry| UserRecords::new(&entry.data).collect()).collect();
    for (result, record) in results.into_iter().zip(distinct(10_000)) {
        let published = result.unwrap();
        let aggregate = &inside[published.sequence_number().as_str().parse::<usize>().unwrap() - 1];
        assert_eq!(aggregate[usize::try_from(published.sub_sequence_number().unwrap()).unwrap()].data, record.payload);
    }
}

// P5
#[tokio::test(start_paused = true)]
async fn a_stream_with_more_shards_than_a_request_has_records_gets_one_aggregate_a_shard() {
    let stream = Stream::new(16);
    stream.service.publisher().1.publish_all(across_keys().request_records(4), distinct(1_000)).await;
    assert_eq!((stream.kinesis_records(), stream.repeats(1_000)), (16, [0; 3]));
    assert!(stream.service.asked().iter().all(|call| call.entries.len() <= 4));
}

// P5
#[tokio::test(start_paused = true)]
async fn after_a_split_no_reader_misses_a_record_and_only_the_kcl_sees_no_repeats() {
    for lag in [0, 1] {
        let (logs, stream) = (CapturedLogs::new(), Stream::new(1));
        let sink = sink(&stream.service, across_keys());
        publish(&sink, numbered(100, 20)).await;
        lock(&stream.layout).reshard(2, seconds(lag));
        publish(&sink, numbered(200, 20).skip(100)).await;
        let [kcl, discarding, deaggregating] = stream.repeats(200);
        assert!(kcl == 0 && (1..100).contains(&discarding) && deaggregating == 100, "{:?}", stream.repeats(200));
        assert_eq!((stream.kinesis_records(), sink.stats().retries, logs.with("")), (4, 100, vec![]));
    }
}

// P5
#[tokio::test(start_paused = true)]
async fn a_merge_repeats_nothing_unless_no_listing_shows_it_in_time() {
    for (lag, repeats, warnings) in [(0, 0, 0), (1, 0, 0), (10, 100, 1)] {
        let (logs, stream) = (CapturedLogs::new(), Stream::new(2));
        let sink = sink(&stream.service, across_keys().max_attempts(1));
        publish(&sink, numbered(100, 20)).await;
        lock(&stream.layout).reshard(1, seconds(lag));
        publish(&sink, numbered(200, 20).skip(100)).await;
        assert_eq!((stream.repeats(200), logs.with(NO_MAP).len()), ([repeats; 3], warnings), "{lag}");

        sleep(seconds(60)).await;
        let before = stream.kinesis_records();
        publish(&sink, numbered(300, 20).skip(200)).await;
        assert_eq!(stream.kinesis_records() - before, 1, "the map is whole again");
    }
}

// P5
#[tokio::test(start_paused = true)]
async fn without_a_listing_records_are_aggregated_by_key_with_one_warning() {
    let (logs, stream) = (CapturedLogs::new(), Stream::new(4));
    stream.service.list_with(|| Err(FailureKind::Denied));
    let (_, publisher) = stream.service.publisher();
    for skipped in [0, 100] {
        publisher.publish_all(across_keys(), numbered(skipped + 100, 20).skip(skipped)).await;
    }
    assert_eq!((stream.kinesis_records(), stream.repeats(200)), (40, [0; 3]));
    assert!(stream.service.millis() < 100, "nothing waits for a listing that has failed");
    let [line] = &logs.with("")[..] else { panic!("{:?}", logs.with("")) };
    assert!(line.contains(NO_MAP) && line.contains("kinesis:ListShards failed: Denied"), "{line}");
}

// P5, S1
#[tokio::test(start_paused = true)]
async fn a_stream_that_ignores_keys_gets_plain_records_with_one_warning() {
    for is_described in [true, false] {
        let (logs, stream) = (CapturedLogs::new(), Stream::new(4));
        lock(&stream.layout).in_turn = Some(0);
        if is_described {
            stream.service.describe_as(true);
        }
        let sink = sink(&stream.service, across_keys());
        publish(&sink, numbered(100, 20)).await;
        let [kcl, _, deaggregating] = stream.repeats(100);
        assert_eq!((kcl, deaggregating == 0), (0, is_described));
        let before = stream.kinesis_records();
        publish(&sink, numbered(200, 20).skip(100)).await;
        assert_eq!((stream.kinesis_records() - before, logs.with(AUTO).len(), logs.with("").len()), (100, 1, 1));
    }
}

// P5
#[tokio::test(start_paused = true)]
async fn a_stream_that_is_created_anew_is_listed_anew() {
    // The sink is idle meanwhile, or one of its requests finds no stream.
    for (idle, refused_call) in [(20, None), (0, Some(1))] {
        let missing = move |call, _: &[PutEntry]| match refused_call {
            Some(refused) if refused == call => Outcome::Refused(FailureKind::NotFound),
            _ => Outcome::Stored,
        };
        let stream = Stream::with(1, missing);
        let sink = sink(&stream.service, across_keys());
        publish(&sink, distinct(1)).await;
        sleep(seconds(idle)).await;
        *lock(&stream.layout) = Layout::default();
        lock(&stream.layout).reshard(4, Duration::ZERO);
        // The first key belongs to the shard whose id the sink knows with the range of the whole old stream.
        let mut records: Vec<Outgoing> = distinct(100).skip(1).collect();
        records[0].explicit_hash_key = Some(0);
        publish(&sink, records.into_iter()).await;
        assert_eq!(stream.repeats(100), [0; 3], "{idle}");
    }
}

// P5
#[tokio::test(start_paused = true)]
async fn a_merge_repeats_nothing_if_one_listing_is_throttled() {
    let stream = Stream::new(2);
    let sink = sink(&stream.service, across_keys());
    publish(&sink, numbered(100, 20)).await;
    lock(&stream.layout).reshard(1, Duration::ZERO);
    let (layout, mut failure) = (Arc::clone(&stream.layout), Some(FailureKind::Throttled));
    stream.service.list_with(move || failure.take().map_or_else(|| Ok(lock(&layout).list()), Err));
    publish(&sink, numbered(200, 20).skip(100)).await;
    assert_eq!(stream.repeats(200), [0; 3]);
}

// P5, P3
#[tokio::test(start_paused = true)]
async fn a_refused_aggregate_is_halved_until_only_its_culprit_fails() {
    for is_whole_request in [true, false] {
        let stream = Stream::with(1, move |_, entries| {
            match entries.iter().position(|entry| entry.data.windows(3).any(|text| text == b" 37")) {
                Some(_) if is_whole_request => Outcome::Refused(FailureKind::Rejected),
                Some(place) => Outcome::Fails(vec![(place, FailureKind::Rejected)]),
                None => Outcome::Stored,
            }
        });
        let results = stream.service.publisher().1.publish_all(across_keys(), distinct(100)).await;
        let failed = results.iter().enumerate().filter_map(|(at, result)| Some((at, cause(result.as_ref().err()?))));
        assert_eq!((failed.collect::<Vec<_>>(), stream.repeats(99)), (vec![(37, "refused")], [0; 3]));
    }
}

// P5, P4
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn throttled_shards_get_aggregates_at_the_rate_of_their_bytes() {
    let service = Quota { shards: |_| 2, ..Quota::one_shard(1_000, 1) }.service();
    service.list_with(|| Ok(even(2, |shard| format!("{shard} of 2")).collect()));
    let records = (0..25_000).map(|number| Outgoing::new(number.to_string(), vec![b'.'; 400]));
    let results = service.publisher().1.publish_all(across_keys(), records).await;
    assert!(results.iter().all(Result::is_ok));
    let bytes: usize = service.stored().iter().map(|entry| entry.data.len()).sum();
    let percent = bytes as u128 * 100_000 / (2 * BYTES as u128) / service.millis();
    assert!(percent >= 90 && service.stored().len() < 1_000, "{percent} % in {}", service.stored().len());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(kinesis_stream_seeds::cases(128)))]

    // P5
    #[test]
    fn under_random_failures_and_resharding_every_reader_gets_every_record_in_the_order_of_its_key(
        records in vec((0..12_u8, proptest::option::weighted(0.2, any::<u128>()), 0..300_usize, 0..20_u64), 0..80),
        changes in vec((0..300_u64, 0..4_u32, prop_oneof![Just(0), 0..5_000_u64], prop::bool::weighted(0.1)), 0..5),
        (request_records, request_bytes, max_requests) in (1..6_usize, 1_024..4_000_usize, 1..4_usize),
        lucks in vec(planned_outcome(), 0..20),
    ) {
        let runtime = Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        runtime.block_on(async {
            let stream = Stream::with(2, move |call, entries| outcome(lucks.get(call), entries));
            let to = across_keys().aggregate_up_to(1_024).request_records(request_records).request_bytes(request_bytes);
            let sink = sink(&stream.service, to.max_requests(max_requests).delivery_timeout(LONG));
            let layout = Arc::clone(&stream.layout);
            tokio::spawn(async move {
                for (after, power, lag, ignores_keys) in changes {
                    sleep(millis(after)).await;
                    let mut layout = lock(&layout);
                    if ignores_keys {
                        layout.in_turn = Some(0);
                        return;
                    }
                    layout.reshard(1 << power, millis(lag));
                }
            });
            let (count, mut feeding) = (records.len(), sink.clone());
            for (number, (key, hash, size, pause)) in records.into_iter().enumerate() {
                let mut record = Outgoing::new(key.to_string(), format!("{number:size$}"));
                record.explicit_hash_key = hash;
                futures::SinkExt::feed(&mut feeding, record).await.unwrap();
                sleep(millis(pause)).await;
            }
            timeout(LONG, feeding.flush()).await.expect("every record has a result").unwrap();
            stream.repeats(count);
            prop_assert_eq!(sink.stats().published, count as u64);
            for call in stream.service.asked() {
                let sizes = call.entries.iter().map(|entry| entry.data.len() + entry.partition_key.len());
                prop_assert!(sizes.clone().all(|size| size <= 1_024) && sizes.sum::<usize>() <= request_bytes);
                prop_assert!(call.entries.len() <= request_records);
            }
            Ok(())
        })?;
    }
}
