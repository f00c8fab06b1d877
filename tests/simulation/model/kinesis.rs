//! A model of one Kinesis stream: its shards, their records, and the service's responses.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    mem,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicI64, Ordering},
    },
};

use bytes::Bytes;
use tokio::{sync::Notify, time::Duration};

pub(crate) use self::shown::{OnTrimmed, Written};
use self::{fan_out::Consumers, other_streams::OtherStream};
use super::clock::Clock;
use crate::{
    client::{
        kinesis::{
            FetchedPage, ListedPage, ListedShard, ListingCursor, PageRecords, PutReceipt, RawRecord, ServiceTime,
            ShardIteratorResponse, StreamStatus, StreamSummary,
        },
        wire::{aggregate::AggregateFormat, hash_keys::ShardHashRange},
    },
    engine::{budget::RECORD_OVERHEAD, dead_letters::dead_letter::DeadLetter},
    error::service::FailureKind,
    position::Origin,
    simulation::random::oracle::{Oracle, RecordRef, record_ref},
    types::id::{SequenceNumber, ShardId},
    util::mutex::lock,
};

mod fan_out;
mod other_streams;
mod retention;
mod shown;

/// The service's time when the model is made, in Unix milliseconds.
pub(crate) const EPOCH: i64 = 1_700_000_000_000;

/// When the first stream was created.
pub(crate) const CREATED: i64 = EPOCH + 123;

type Answer<T> = Result<T, FailureKind>;

/// The stream, which all instances of a test share.
#[derive(Debug)]
pub(crate) struct Kinesis {
    clock: Clock,
    /// The service's time at the start of the clock, in Unix milliseconds.
    epoch: AtomicI64,
    /// Responses have no `Date`.
    hides_its_time: AtomicBool,
    state: Mutex<State>,
    /// Learns of the dead letters.
    oracle: Mutex<Option<Arc<Mutex<Oracle>>>>,
    consumers: Mutex<Consumers>,
    /// Wakes the subscriptions.
    changed: Notify,
}

#[derive(Debug)]
struct State {
    exists: bool,
    /// What the next descriptions say. Later ones say that the stream is usable.
    statuses: VecDeque<StreamStatus>,
    created: i64,
    /// How many earlier streams had this name.
    older: usize,
    retention: Option<Duration>,
    max_record_kib: Option<i32>,
    kms_key: Option<Arc<str>>,
    on_trimmed: OnTrimmed,
    iterators_live: Duration,
    /// The last page of a shard names its children.
    names_children: bool,
    /// The last page of a shard holds no records.
    ends_empty: bool,
    /// How many of the next pages lack their iterator.
    omitted_iterators: usize,
    /// Shards that listings do not show.
    hidden: BTreeSet<ShardId>,
    /// How many shards a page of a listing holds.
    page: usize,
    shards: BTreeMap<ShardId, Shard>,
    /// The records that were put into other streams.
    written: Vec<Written>,
    /// Other streams that do not exist. All others do.
    lacking: BTreeSet<String>,
    /// Other streams that were created. The rest have the settings of the stream that is read.
    others: BTreeMap<String, OtherStream>,
}

#[derive(Debug, Default)]
struct Shard {
    parents: Vec<ShardId>,
    closed: bool,
    hash_keys: Option<ShardHashRange>,
    records: Vec<RawRecord>,
    /// How many user records there are up to and including each record.
    user_records: Vec<usize>,
    /// How many of the oldest records are no longer kept.
    trimmed: usize,
    /// The lags of the next responses, in milliseconds. Each of these responses is empty.
    gap: VecDeque<i64>,
}

impl Kinesis {
    pub(crate) fn new(shards: &[&str]) -> Self {
        Self::under(Clock::of_the_runtime(), shards)
    }

    /// Like [`new`](Self::new), with a separate clock.
    pub(crate) fn under(clock: Clock, shards: &[&str]) -> Self {
        let shards = shards.iter().map(|shard| (ShardId::from(*shard), Shard::default())).collect();
        let state = State {
            exists: true,
            statuses: VecDeque::new(),
            created: CREATED,
            older: 0,
            retention: None,
            max_record_kib: None,
            kms_key: None,
            on_trimmed: OnTrimmed::Reject,
            iterators_live: Duration::from_mins(5),
            names_children: false,
            ends_empty: false,
            omitted_iterators: 0,
            hidden: BTreeSet::new(),
            page: usize::MAX,
            shards,
            written: Vec::new(),
            lacking: BTreeSet::new(),
            others: BTreeMap::new(),
        };
        Self {
            clock,
            epoch: AtomicI64::new(EPOCH),
            hides_its_time: AtomicBool::new(false),
            state: Mutex::new(state),
            oracle: Mutex::default(),
            consumers: Mutex::default(),
            changed: Notify::new(),
        }
    }

    /// Puts records named after their shard and index, as in `a0`, `a1`. The name is the payload and the sequence
    /// number. In a recreated stream an apostrophe precedes the index: `a'0`.
    pub(crate) fn put(&self, shard: &str, count: usize) {
        (0..count).for_each(|_| self.put_as(shard, Some("k"), 1, |name| Bytes::from(name.to_owned())));
    }

    /// Puts one record for each of these one-letter keys, named as [`put`](Self::put) does. A dot stands for no key.
    pub(crate) fn put_keys(&self, shard: &str, keys: &str) {
        for key in keys.split_terminator("").skip(1) {
            self.put_as(shard, Some(key).filter(|key| *key != "."), 1, |name| Bytes::from(name.to_owned()));
        }
    }

    /// Puts one record that counts as this many bytes while it is held.
    pub(crate) fn put_bytes(&self, shard: &str, bytes: usize) {
        self.put_as(shard, Some("k"), 1, |_| Bytes::from(vec![b'.'; bytes - 1 - RECORD_OVERHEAD]));
    }

    /// Puts one record with this data.
    pub(crate) fn put_data(&self, shard: &str, data: impl Into<Bytes>) {
        self.put_as(shard, Some("k"), 1, |_| data.into());
    }

    /// Puts one record with this key and this data.
    pub(crate) fn put_keyed(&self, shard: &str, key: &str, data: Bytes) {
        self.put_as(shard, Some(key), 1, |_| data);
    }

    /// Puts an aggregated record with this many user records. Its name counts them, so that no other record has the
    /// name that one of them would have: `a3` with two user records comes before `a5`.
    pub(crate) fn put_aggregate(&self, shard: &str, user_records: usize) {
        let records = (0..user_records).map(|index| Bytes::from(index.to_string()));
        self.put_as(shard, Some("a"), user_records, |_| AggregateFormat::new("k", None).encode(records));
    }

    /// Lets listings show the hash keys of a shard.
    pub(crate) fn set_hash_keys(&self, shard: &str, first: u128, last: u128) {
        let hash_keys = ShardHashRange::parse(&first.to_string(), &last.to_string());
        self.change(shard, |shard, _| shard.hash_keys = hash_keys);
    }

    /// The records that were put into other streams, in order.
    pub(crate) fn written(&self) -> Vec<Written> {
        lock(&self.state).written.clone()
    }

    fn put_as(&self, shard: &str, key: Option<&str>, user_records: usize, data: impl FnOnce(&str) -> Bytes) {
        let arrived_at = Some(self.millis());
        let apostrophes = "'".repeat(lock(&self.state).older);
        self.change(shard, |shard, id| {
            assert!(!shard.closed, "{id} is closed");
            let before = shard.user_records.last().copied().unwrap_or_default();
            shard.user_records.push(before + user_records);
            let name = format!("{id}{apostrophes}{before}");
            shard.records.push(RawRecord {
                data: data(&name),
                partition_key: key.map(ToOwned::to_owned),
                sequence_number: name.clone(),
                arrived_at,
            });
        });
    }

    pub(crate) fn split(&self, parent: &str, children: [&str; 2]) {
        self.close(parent);
        for child in children {
            self.add(child, &[parent]);
        }
    }

    pub(crate) fn merge(&self, parents: [&str; 2], child: &str) {
        for parent in parents {
            self.close(parent);
        }
        self.add(child, &parents);
    }

    /// Closes a shard without children.
    pub(crate) fn close(&self, shard: &str) {
        self.change(shard, |shard, _| shard.closed = true);
    }

    fn add(&self, shard: &str, parents: &[&str]) {
        let parents = parents.iter().map(|parent| ShardId::from(*parent)).collect();
        lock(&self.state).shards.insert(shard.into(), Shard { parents, ..Shard::default() });
    }

    /// Removes a shard, as at the end of its retention.
    pub(crate) fn forget(&self, shard: &str) {
        lock(&self.state).shards.remove(&shard.into());
    }

    /// Removes this many more of a shard's oldest records, as at the end of their retention.
    pub(crate) fn trim(&self, shard: &str, count: usize) {
        self.change(shard, |shard, _| shard.trimmed = shard.records.len().min(shard.trimmed + count));
    }

    /// Removes the records of a shard whose user records are all among this many oldest ones. Returns how many user
    /// records are gone.
    pub(crate) fn trim_upto(&self, shard: &str, user_records: usize) -> usize {
        self.change(shard, |shard, _| {
            shard.trimmed = shard.trimmed.max(shard.user_records.partition_point(|upto| *upto <= user_records));
            shard.trimmed.checked_sub(1).map_or(0, |last| shard.user_records[last])
        })
    }

    /// Hides a shard from listings.
    pub(crate) fn hide(&self, shard: &str) {
        lock(&self.state).hidden.insert(shard.into());
    }

    /// Shows a shard in listings again.
    pub(crate) fn show(&self, shard: &str) {
        lock(&self.state).hidden.remove(&shard.into());
    }

    /// Shows all shards in listings.
    pub(crate) fn show_all(&self) {
        lock(&self.state).hidden.clear();
    }

    /// Splits listings into pages of this many shards. Empty pages have the same token, without an end.
    pub(crate) fn list_by(&self, page: usize) {
        lock(&self.state).page = page;
    }

    /// Makes the last page of a shard empty: the end shows with the read after the last record.
    pub(crate) fn end_with_an_empty_page(&self) {
        lock(&self.state).ends_empty = true;
    }

    /// Makes the last page of a shard name its children.
    pub(crate) fn name_children(&self) {
        lock(&self.state).names_children = true;
    }

    /// Makes this many pages lack their iterator, as if the shard had no more records.
    pub(crate) fn omit_iterators(&self, pages: usize) {
        lock(&self.state).omitted_iterators = pages;
    }

    /// Deletes the stream and creates another one under its name.
    pub(crate) fn recreate(&self, shards: &[&str]) {
        let mut state = lock(&self.state);
        state.exists = true;
        state.created = self.millis();
        state.older += 1;
        state.shards = shards.iter().map(|shard| (ShardId::from(*shard), Shard::default())).collect();
    }

    /// Tells the creation time in whole seconds from now on.
    pub(crate) fn tell_seconds(&self) {
        let mut state = lock(&self.state);
        state.created -= state.created % 1_000;
    }

    /// Tells no time from now on.
    pub(crate) fn hide_its_time(&self) {
        self.hides_its_time.store(true, Ordering::Relaxed);
    }

    /// Makes the next descriptions of the stream say this.
    pub(crate) fn describe_as(&self, statuses: impl IntoIterator<Item = StreamStatus>) {
        lock(&self.state).statuses.extend(statuses);
    }

    /// Deletes the stream.
    pub(crate) fn delete(&self) {
        lock(&self.state).exists = false;
        self.changed.notify_waiters();
    }

    pub(crate) fn iterators_live(&self, lifetime: Duration) {
        lock(&self.state).iterators_live = lifetime;
    }

    /// Sets the service's time, in Unix milliseconds.
    pub(crate) fn set_time(&self, unix_millis: i64) {
        self.epoch.store(unix_millis - self.elapsed(), Ordering::Relaxed);
    }

    /// The service's time in Unix milliseconds.
    pub(crate) fn millis(&self) -> i64 {
        self.epoch.load(Ordering::Relaxed) + self.elapsed()
    }

    fn elapsed(&self) -> i64 {
        i64::try_from(self.clock.millis()).unwrap()
    }

    /// The `Date` header of a response, in whole seconds.
    fn date(&self) -> Option<ServiceTime> {
        (!self.hides_its_time.load(Ordering::Relaxed)).then(|| ServiceTime(self.millis() / 1_000 * 1_000))
    }

    fn change<T>(&self, id: &str, change: impl FnOnce(&mut Shard, &str) -> T) -> T {
        let changed = change(lock(&self.state).shards.get_mut(&id.into()).unwrap(), id);
        self.changed.notify_waiters();
        changed
    }

    fn existing<T>(&self, answer: impl FnOnce(&mut State) -> Answer<T>) -> Answer<T> {
        let mut state = lock(&self.state);
        if state.exists { answer(&mut state) } else { Err(FailureKind::NotFound) }
    }

    /// Describes the stream with this maximum record size.
    pub(crate) fn take_records_of(&self, kib: i32) {
        lock(&self.state).max_record_kib = Some(kib);
    }

    /// Describes the stream as encrypted with this key.
    pub(crate) fn encrypt_with(&self, key: &str) {
        lock(&self.state).kms_key = Some(key.into());
    }

    pub(crate) fn describe(&self, stream: &str) -> Answer<StreamSummary> {
        if lock(&self.state).lacking.contains(stream) {
            return Err(FailureKind::NotFound);
        }
        self.existing(|state| {
            let summary = StreamSummary {
                status: state.statuses.pop_front().unwrap_or(StreamStatus::Usable),
                is_updating: false,
                arn: other_streams::arn_of(stream),
                created_at: Some(state.created),
                retention: state.retention,
                ignores_keys: false,
                max_record_kib: state.max_record_kib,
                kms_key: state.kms_key.clone(),
                service_time: self.date(),
            };
            Ok(match state.others.get(stream) {
                Some(other) => other.describe(summary, self.millis()),
                None => summary,
            })
        })
    }

    /// A listing token names the last shard of the page before.
    pub(crate) fn list(&self, from: ListingCursor<'_>) -> Answer<ListedPage> {
        self.existing(|state| {
            if state.page == 0 {
                return Ok(ListedPage {
                    shards: Vec::new(),
                    service_time: self.date(),
                    next_token: Some("1".to_owned()),
                });
            }
            let after = match from {
                ListingCursor::Stream(_) => None,
                ListingCursor::Token(token) => Some(ShardId::from(token)),
            };
            let rest = state.shards.iter().filter(|(id, _)| after.as_ref().is_none_or(|after| *id > after));
            let page: Vec<(&ShardId, &Shard)> = rest.clone().take(state.page).collect();
            let more = rest.count() > page.len();
            Ok(ListedPage {
                service_time: self.date(),
                next_token: page.last().filter(|_| more).map(|(id, _)| id.to_string()),
                shards: page.into_iter().filter(|(id, _)| !state.hidden.contains(*id)).map(listed).collect(),
            })
        })
    }

    pub(crate) fn place(&self, shard: &ShardId, origin: &Origin) -> Answer<ShardIteratorResponse> {
        self.existing(|state| {
            let Shard { records, trimmed, .. } = state.shards.get(shard).ok_or(FailureKind::NotFound)?;
            let find = |number: &SequenceNumber, skip: usize| {
                if let Some((index, older)) = fan_out::continued(number.as_str()) {
                    return if older == state.older { Ok(index) } else { Err(FailureKind::InvalidPosition) };
                }
                let found = records.iter().position(|record| record.sequence_number == number.as_str());
                match found.ok_or(FailureKind::InvalidPosition)? {
                    index if index >= *trimmed => Ok(Some(index + skip)),
                    _ if state.on_trimmed == OnTrimmed::Reject => Err(FailureKind::InvalidPosition),
                    _ if state.on_trimmed == OnTrimmed::Stick => Ok(None),
                    _ => Ok(Some(*trimmed)),
                }
            };
            let index = match origin {
                Origin::Horizon => Some(*trimmed),
                Origin::Latest => Some(records.len()),
                Origin::Timestamp(millis) if *millis > self.millis() => return Err(FailureKind::InvalidPosition),
                Origin::Timestamp(millis) => Some(records.partition_point(|record| record.arrived_at < Some(*millis))),
                Origin::At(from) => find(from.sequence_number(), 0)?,
                Origin::After(number) => find(number, 1)?,
            };
            let place = Place { shard: shard.clone(), older: state.older, index };
            Ok(ShardIteratorResponse { iterator: self.iterator(&place), service_time: self.date() })
        })
    }

    pub(crate) fn read(&self, iterator: &str, limit: u32) -> Answer<FetchedPage> {
        let (place, made_at) = parse(iterator);
        self.existing(|state| {
            if place.older != state.older {
                return Err(FailureKind::Rejected);
            }
            if self.millis() - made_at > i64::try_from(state.iterators_live.as_millis()).unwrap() {
                return Err(FailureKind::IteratorExpired);
            }
            let shard = state.shards.get_mut(&place.shard).ok_or(FailureKind::NotFound)?;
            let omits_iterator = state.omitted_iterators > 0;
            state.omitted_iterators -= usize::from(omits_iterator);
            if let Some(millis_behind) = shard.gap.pop_front() {
                let next_iterator = (!omits_iterator).then(|| self.iterator(&place));
                return Ok(FetchedPage {
                    records: PageRecords::default(),
                    next_iterator,
                    millis_behind: Some(millis_behind),
                    children: Vec::new(),
                });
            }
            let Shard { closed, records, trimmed, .. } = &state.shards[&place.shard];
            let Some(index) = place.index else {
                let millis_behind = state.retention.map(|retention| i64::try_from(retention.as_millis()).unwrap());
                let next_iterator = Some(self.iterator(&place));
                return Ok(FetchedPage {
                    records: PageRecords::default(),
                    next_iterator,
                    millis_behind,
                    children: Vec::new(),
                });
            };
            let index = index.max(*trimmed);
            let upto = index + on_one_page(records.iter().skip(index).take(usize::try_from(limit).unwrap()));
            let more = upto < records.len();
            let millis_behind =
                records.get(upto).and_then(|record| record.arrived_at).map_or(0, |at| (self.millis() - at).max(1));
            let next_iterator = Place { index: Some(upto), ..place.clone() };
            let ends = *closed && !more && (index == upto || !state.ends_empty);
            let named = (ends && state.names_children).then(|| state.shards.iter());
            let children = named.into_iter().flatten().filter(|(_, shard)| shard.parents.contains(&place.shard));
            Ok(FetchedPage {
                records: PageRecords::sharing_data(&records[index..upto]).unwrap(),
                next_iterator: (!ends && !omits_iterator).then(|| self.iterator(&next_iterator)),
                millis_behind: Some(millis_behind),
                children: children.map(listed).collect(),
            })
        })
    }

    /// From now on, the oracle learns of each record that is put into another stream. These are dead letters.
    pub(crate) fn report_dead_letters(&self, oracle: &Arc<Mutex<Oracle>>) {
        *lock(&self.oracle) = Some(Arc::clone(oracle));
    }

    /// `PutRecord` into another stream.
    pub(crate) fn write(&self, stream: &str, key: &str, data: Bytes) -> PutReceipt {
        if let Some(oracle) = &*lock(&self.oracle) {
            lock(oracle).is_dead_letter(&spent_record(key, data.clone()));
        }
        let State { written, others, .. } = &mut *lock(&self.state);
        let is_encrypted = others.get(stream).is_some_and(|other| other.encrypts_at(self.millis()));
        written.push(Written { stream: stream.to_owned(), key: key.to_owned(), data, is_encrypted });
        PutReceipt { shard: "elsewhere".into(), sequence_number: written.len().to_string().as_str().into() }
    }

    /// The caller of [`write`](Self::write) has its answer.
    pub(crate) fn answered(&self, key: &str, data: Bytes) {
        if let Some(oracle) = &*lock(&self.oracle) {
            lock(oracle).dead_letter_is_answered(&spent_record(key, data));
        }
    }

    fn iterator(&self, Place { shard, older, index }: &Place) -> String {
        let index = index.map_or("nowhere".to_owned(), |index| index.to_string());
        format!("{shard}/{index}/{older}/{}", self.millis())
    }
}

/// How many of these records one response holds: it ends with the record that reaches 10 MiB.
fn on_one_page<'a>(records: impl Iterator<Item = &'a RawRecord>) -> usize {
    let bytes_before = records.scan(0, |bytes, record| Some(mem::replace(bytes, *bytes + record.data.len())));
    bytes_before.take_while(|bytes| *bytes < 10 << 20).count()
}

/// The record that a dead letter holds.
fn spent_record(key: &str, data: Bytes) -> RecordRef {
    let letter = DeadLetter::parse(key, data).unwrap();
    record_ref(letter.record().shard(), &letter.record().extended_sequence_number())
}

fn listed((id, shard): (&ShardId, &Shard)) -> ListedShard {
    ListedShard { id: id.clone(), parents: shard.parents.clone(), closed: shard.closed, hash_keys: shard.hash_keys }
}

/// The position of an iterator.
#[derive(Clone, Debug)]
struct Place {
    shard: ShardId,
    /// The stream that it belongs to, like [`State::older`].
    older: usize,
    /// The index of the next record; `None` if there is never one.
    index: Option<usize>,
}

/// The shard that an iterator belongs to.
pub(crate) fn shard_of(iterator: &str) -> ShardId {
    parse(iterator).0.shard
}

/// The position of an iterator, and when it was call.
fn parse(iterator: &str) -> (Place, i64) {
    let mut parts = iterator.split('/');
    let mut part = || parts.next().unwrap();
    let place = Place { shard: part().into(), index: part().parse().ok(), older: part().parse().unwrap() };
    (place, part().parse().unwrap())
}
