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
pub(crate) struct MemoryDatabase {
    states: Arc<Mutex<States>>,
    only_stream: Option<&'static str>,
    /// The next statement for this stream fails.
    pub(crate) fails_once_for: Arc<Mutex<Option<&'static str>>>,
}

impl MemoryDatabase {
    /// A database that has a table for this stream alone.
    pub(crate) fn only_for(stream: &'static str) -> Self {
        Self { only_stream: Some(stream), ..Self::default() }
    }

    fn row_of(&self, key: &SinkKey) -> io::Result<String> {
        if self.only_stream.is_some_and(|only| only != key.stream()) {
            return Err(io::Error::other("no such table"));
        }
        if self.fails_once_for.lock().unwrap().take_if(|stream| *stream == key.stream()).is_some() {
            return Err(io::Error::other("the connection was reset"));
        }
        Ok(format!("{}/{}", key.stream(), key.shard()))
    }
}

const STATEMENT: Duration = Duration::from_millis(1);

impl SinkDatabase for MemoryDatabase {
    /// What the transaction has stored.
    type Transaction = States;
    type Error = io::Error;

    async fn create(&self, key: &SinkKey) -> io::Result<()> {
        sleep(STATEMENT).await;
        self.states.lock().unwrap().entry(self.row_of(key)?).or_default();
        Ok(())
    }

    async fn begin(&self, _: Duration) -> io::Result<States> {
        sleep(STATEMENT).await;
        Ok(States::new())
    }

    async fn lock(&self, stored: &mut States, key: &SinkKey) -> io::Result<Option<String>> {
        sleep(STATEMENT).await;
        let row = self.row_of(key)?;
        let committed = self.states.lock().unwrap();
        Ok(stored.get(&row).or(committed.get(&row)).cloned())
    }

    async fn store(&self, stored: &mut States, key: &SinkKey, state: &str) -> io::Result<()> {
        sleep(STATEMENT).await;
        stored.insert(self.row_of(key)?, state.to_owned());
        Ok(())
    }

    async fn commit(&self, stored: States) -> io::Result<()> {
        sleep(STATEMENT).await;
        self.states.lock().unwrap().extend(stored);
        Ok(())
    }

    fn fault(&self, _: &io::Error) -> DatabaseFault {
        DatabaseFault::UNKNOWN
    }
}
