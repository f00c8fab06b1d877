//! A database in memory, for one sink at a time. Each statement takes a millisecond.

use std::{
    collections::HashMap,
    io,
    sync::{Arc, Mutex},
};

use kinesis_stream::{DatabaseFault, SinkDatabase, SinkKey};
use tokio::time::{Duration, sleep};

/// The state of each shard.
pub(crate) type States = HashMap<String, String>;

#[derive(Clone, Default)]
pub(crate) struct MemoryDatabase(Arc<Mutex<States>>);

const STATEMENT: Duration = Duration::from_millis(1);

impl SinkDatabase for MemoryDatabase {
    /// What the transaction has stored.
    type Transaction = States;
    type Error = io::Error;

    async fn create(&self, key: &SinkKey) -> io::Result<()> {
        sleep(STATEMENT).await;
        self.0.lock().unwrap().entry(key.shard().to_string()).or_default();
        Ok(())
    }

    async fn begin(&self, _: Duration) -> io::Result<States> {
        sleep(STATEMENT).await;
        Ok(States::new())
    }

    async fn lock(&self, stored: &mut States, key: &SinkKey) -> io::Result<Option<String>> {
        sleep(STATEMENT).await;
        let shard = key.shard().to_string();
        let committed = self.0.lock().unwrap();
        Ok(stored.get(&shard).or(committed.get(&shard)).cloned())
    }

    async fn store(&self, stored: &mut States, key: &SinkKey, state: &str) -> io::Result<()> {
        sleep(STATEMENT).await;
        stored.insert(key.shard().to_string(), state.to_owned());
        Ok(())
    }

    async fn commit(&self, stored: States) -> io::Result<()> {
        sleep(STATEMENT).await;
        self.0.lock().unwrap().extend(stored);
        Ok(())
    }

    fn fault(&self, _: &io::Error) -> DatabaseFault {
        DatabaseFault::UNKNOWN
    }
}
