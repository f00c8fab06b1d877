//! The stream, and the records put into it.

use std::{collections::BTreeMap, sync::Mutex};

use kinesis_stream_support::{Emulator, Shard, programs::Ledger};
use tokio::time::{Duration, sleep};

use crate::row::Place;

pub(crate) const STREAM: &str = "stream";

/// The stream and its producer.
#[derive(Debug)]
pub(crate) struct Source {
    pub(crate) kinesis: Emulator,
    pub(crate) puts: Mutex<Puts>,
}

/// The records put so far.
#[derive(Clone, Debug, Default)]
pub(crate) struct Puts {
    /// The sequence numbers of each shard, in order: there is one producer.
    pub(crate) shards: BTreeMap<String, Vec<String>>,
    /// How many records each key has.
    keys: BTreeMap<String, usize>,
    /// The payloads, each `key number`.
    pub(crate) ledger: Ledger,
}

impl Puts {
    /// The payload of the next record of a key.
    fn next(&self, key: &str) -> String {
        format!("{key} {}", self.keys.get(key).unwrap_or(&0))
    }

    /// The next record of a key is stored in this shard, under this sequence number.
    pub(crate) fn add(&mut self, key: &str, shard: String, number: String) {
        self.ledger.add(key, self.next(key));
        *self.keys.entry(key.to_owned()).or_default() += 1;
        self.shards.entry(shard).or_default().push(number);
    }
}

impl Source {
    pub(crate) async fn new(shards: u32) -> Self {
        let kinesis = Emulator::start();
        kinesis.create_stream(STREAM, shards).await;
        Self { kinesis, puts: Mutex::default() }
    }

    /// Puts the next record of a key.
    pub(crate) async fn put(&self, key: &str) {
        let payload = self.puts.lock().unwrap().next(key);
        let (shard, number) = self.kinesis.put(STREAM, key, payload).await;
        self.puts.lock().unwrap().add(key, shard, number);
    }

    /// Puts `records` records that take turns with `keys` keys, with a pause after each.
    pub(crate) async fn put_steadily(&self, records: usize, keys: usize, pause: Duration) {
        for n in 0..records {
            self.put(&format!("key{}", n % keys)).await;
            sleep(pause).await;
        }
    }

    /// The position of each shard once all of it is read and settled. Omits open shards without records.
    pub(crate) async fn ends(&self) -> BTreeMap<String, Place> {
        let shards = self.kinesis.shards(STREAM).await;
        let puts = self.puts.lock().unwrap();
        let end = |shard: Shard| {
            if shard.closed {
                return Some((shard.id, Place::End));
            }
            let last = puts.shards.get(&shard.id)?.last()?.clone();
            Some((shard.id, Place::After(last)))
        };
        shards.into_iter().filter_map(end).collect()
    }
}
