//! A service that accepts `PutRecords` as the test plans it and records every request.

use std::{
    fmt,
    sync::{Arc, Mutex},
};

use futures::{FutureExt, future::pending};
use tokio::time::{Duration, Instant, sleep};

use super::line::Line;
use crate::{
    client::kinesis::{
        ConsumerRef, FanOutService, FetchedPage, ListedPage, ListedShard, ListingCursor, PutBatch, PutEntry,
        PutReceipt, PutResults, RegisteredConsumer, Service, ServiceFuture, ShardIteratorResponse, StreamSize,
        StreamStatus, StreamSummary, StreamUpdate, SubscribeResponse,
    },
    engine::connection::Connection,
    error::service::{Action, FailureKind, ServiceFailure},
    position::Origin,
    publishing::publisher::Publisher,
    types::id::ShardId,
    util::mutex::lock,
};

/// How long a request takes.
pub(crate) const ROUND_TRIP: Duration = Duration::from_millis(20);

/// The default of `call_timeout`.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// The result of a request.
#[derive(Clone, Debug)]
pub(crate) enum Outcome {
    /// The service stores all entries.
    Stored,
    /// The entries at these indexes fail like this; the service stores the others.
    Fails(Vec<(usize, FailureKind)>),
    /// The request fails, and the service stores nothing.
    Refused(FailureKind),
    /// The service stores all entries, and the response is lost.
    Lost(FailureKind),
    /// The request never gets a response.
    Hangs,
    /// The service stores all entries, and takes this long instead of its round trip.
    StoredAfter(Duration),
    /// A gateway answers 504 after this time, and the service stores nothing.
    GatewayTimeout(Duration),
}

/// One request.
#[derive(Clone, Debug)]
pub(crate) struct PutCall {
    /// The time since the start.
    pub(crate) at: Duration,
    pub(crate) entries: Vec<PutEntry>,
}

type Plan = Box<dyn FnMut(usize, &[PutEntry]) -> Outcome + Send>;
type Lister = Box<dyn FnMut() -> Result<Vec<ListedShard>, FailureKind> + Send>;

/// The service, with the record of its requests.
pub(crate) struct PutService {
    start: Instant,
    shard_of: Box<dyn Fn(&PutEntry) -> ShardId + Send + Sync>,
    round_trip: Duration,
    state: Mutex<State>,
}

struct State {
    plan: Plan,
    asked: Vec<PutCall>,
    stored: Vec<PutEntry>,
    /// The shard of each stored entry.
    shards: Vec<ShardId>,
    lister: Option<Lister>,
    line: Option<Arc<Line>>,
    gateway_timeout: Option<Duration>,
    /// What a description says. None if it is refused.
    ignores_keys: Option<bool>,
}

impl PutService {
    /// The plan picks the result of each request. It gets the request's number, from 0, and its entries.
    pub(crate) fn new(plan: impl FnMut(usize, &[PutEntry]) -> Outcome + Send + 'static) -> Arc<Self> {
        // Records with an explicit hash key go to one of two shards.
        let shard_of = |entry: &PutEntry| match entry.explicit_hash_key {
            None => "shard".into(),
            Some(hash) if hash >> 127 == 0 => "lower".into(),
            Some(_) => "upper".into(),
        };
        Self::with_shards(shard_of, ROUND_TRIP, plan)
    }

    /// Like [`new`](Self::new), with these shards, and requests that take this long.
    pub(crate) fn with_shards(
        shard_of: impl Fn(&PutEntry) -> ShardId + Send + Sync + 'static,
        round_trip: Duration,
        plan: impl FnMut(usize, &[PutEntry]) -> Outcome + Send + 'static,
    ) -> Arc<Self> {
        let state = State {
            plan: Box::new(plan),
            asked: Vec::new(),
            stored: Vec::new(),
            shards: Vec::new(),
            lister: None,
            line: None,
            gateway_timeout: None,
            ignores_keys: None,
        };
        Arc::new(Self { start: Instant::now(), shard_of: Box::new(shard_of), round_trip, state: Mutex::new(state) })
    }

    /// A service that stores everything.
    pub(crate) fn kind() -> Arc<Self> {
        Self::new(|_, _| Outcome::Stored)
    }

    /// From now on, this answers the listings.
    pub(crate) fn list_with(&self, lister: impl FnMut() -> Result<Vec<ListedShard>, FailureKind> + Send + 'static) {
        lock(&self.state).lister = Some(Box::new(lister));
    }

    /// From now on, the requests share this bandwidth.
    pub(crate) fn limit_line(&self, kbit_per_second: usize) {
        lock(&self.state).line.get_or_insert_default().set_kbit_per_second(kbit_per_second);
    }

    /// From now on, a gateway answers with 504 if the upload and the round trip together take longer than `timeout`.
    pub(crate) fn add_gateway(&self, timeout: Duration) {
        lock(&self.state).gateway_timeout = Some(timeout);
    }

    /// From now on, the stream can be described.
    pub(crate) fn describe_as(&self, ignores_keys: bool) {
        lock(&self.state).ignores_keys = Some(ignores_keys);
    }

    /// A connection to this service, and a publisher on it.
    pub(crate) fn publisher(self: &Arc<Self>) -> (Arc<Connection>, Publisher) {
        let connection = Arc::new(Connection::default());
        connection.open(Arc::clone(self) as Arc<dyn Service>);
        (Arc::clone(&connection), Publisher::new(connection))
    }

    /// Time since the start, in milliseconds.
    pub(crate) fn millis(&self) -> u128 {
        self.start.elapsed().as_millis()
    }

    pub(crate) fn asked(&self) -> Vec<PutCall> {
        lock(&self.state).asked.clone()
    }

    /// The data of all requests so far, one text a request.
    pub(crate) fn requests(&self) -> Vec<String> {
        let asked = self.asked().into_iter();
        asked.map(|asked| asked.entries.iter().map(text).collect::<Vec<_>>().join(" ")).collect()
    }

    pub(crate) fn stored(&self) -> Vec<PutEntry> {
        lock(&self.state).stored.clone()
    }

    /// The shard of each stored entry.
    pub(crate) fn shards(&self) -> Vec<ShardId> {
        lock(&self.state).shards.clone()
    }

    /// The data of all stored entries, in order.
    pub(crate) fn texts(&self) -> Vec<String> {
        self.stored().iter().map(text).collect()
    }

    fn store(&self, entry: &PutEntry) -> PutReceipt {
        let mut state = lock(&self.state);
        state.stored.push(entry.clone());
        let shard = (self.shard_of)(entry);
        state.shards.push(shard.clone());
        PutReceipt { shard, sequence_number: state.stored.len().to_string().into() }
    }

    async fn take(&self, entries: Vec<PutEntry>) -> Result<Vec<Result<PutReceipt, ServiceFailure>>, ServiceFailure> {
        let outcome = {
            let mut state = lock(&self.state);
            let k = state.asked.len();
            state.asked.push(PutCall { at: self.start.elapsed(), entries: entries.clone() });
            (state.plan)(k, &entries)
        };
        let round_trip = match outcome {
            Outcome::StoredAfter(time) | Outcome::GatewayTimeout(time) => time,
            _ => self.round_trip,
        };
        let line = lock(&self.state).line.clone();
        let gateway_timeout = lock(&self.state).gateway_timeout;
        let upload_timeout = gateway_timeout.map_or(CALL_TIMEOUT, |timeout| timeout.saturating_sub(round_trip));
        if let Some(line) = line
            && !line.carry(entries.iter().map(|entry| entry.data.len()).sum(), upload_timeout).await
        {
            if gateway_timeout.is_none() {
                return Err(failure(FailureKind::Unreachable));
            }
            sleep(round_trip).await;
            return Err(failure(FailureKind::Unavailable).with_status(504));
        }
        sleep(round_trip).await;
        let fails = match &outcome {
            Outcome::Refused(kind) => return Err(failure(*kind)),
            Outcome::Hangs => return pending().await,
            Outcome::Fails(fails) => fails.as_slice(),
            Outcome::GatewayTimeout(_) => return Err(failure(FailureKind::Unavailable).with_status(504)),
            Outcome::Stored | Outcome::StoredAfter(_) | Outcome::Lost(_) => &[],
        };
        let results =
            entries.iter().enumerate().map(|(place, entry)| match fails.iter().find(|(failed, _)| *failed == place) {
                Some((_, kind)) => Err(failure(*kind)),
                None => Ok(self.store(entry)),
            });
        let results = results.collect();
        match outcome {
            Outcome::Lost(kind) => Err(failure(kind)),
            _ => Ok(results),
        }
    }
}

fn text(entry: &PutEntry) -> String {
    String::from_utf8_lossy(&entry.data).into_owned()
}

fn failure(kind: FailureKind) -> ServiceFailure {
    ServiceFailure::new(Action::PutRecords, kind, format!("{kind:?}"))
}

fn no<'a, T: Send + 'a>(action: Action) -> ServiceFuture<'a, T> {
    async move { Err(ServiceFailure::new(action, FailureKind::Rejected, "it takes records, and nothing else")) }.boxed()
}

impl FanOutService for PutService {
    fn describe_consumer<'a>(&'a self, _consumer: ConsumerRef<'a>) -> ServiceFuture<'a, RegisteredConsumer> {
        no(Action::DescribeStreamConsumer)
    }

    fn register_consumer<'a>(&'a self, _stream_arn: &'a str, _name: &'a str) -> ServiceFuture<'a, RegisteredConsumer> {
        no(Action::RegisterStreamConsumer)
    }

    fn deregister_consumer<'a>(&'a self, _consumer_arn: &'a str) -> ServiceFuture<'a, ()> {
        no(Action::DeregisterStreamConsumer)
    }

    fn subscribe<'a>(
        &'a self,
        _arn: &'a str,
        _shard: &'a ShardId,
        _origin: &'a Origin,
    ) -> ServiceFuture<'a, SubscribeResponse> {
        no(Action::SubscribeToShard)
    }

    fn subscribe_dry_run<'a>(&'a self, _consumer_arn: &'a str, _shard: &'a ShardId) -> ServiceFuture<'a, ()> {
        no(Action::SubscribeToShard)
    }
}

impl Service for PutService {
    fn describe<'a>(&'a self, _stream: &'a str) -> ServiceFuture<'a, StreamSummary> {
        let Some(ignores_keys) = lock(&self.state).ignores_keys else { return no(Action::DescribeStreamSummary) };
        let (status, arn) = (StreamStatus::Usable, "arn".into());
        let described = StreamSummary {
            status,
            is_updating: false,
            arn,
            created_at: None,
            retention: None,
            ignores_keys,
            max_record_kib: None,
            kms_key: None,
            service_time: None,
        };
        async { Ok(described) }.boxed()
    }

    fn create<'a>(&'a self, _stream: &'a str, _size: StreamSize) -> ServiceFuture<'a, ()> {
        no(Action::CreateStream)
    }

    fn update<'a>(&'a self, _stream: &'a str, update: &'a StreamUpdate) -> ServiceFuture<'a, ()> {
        no(update.action())
    }

    fn list<'a>(&'a self, _from: ListingCursor<'a>) -> ServiceFuture<'a, ListedPage> {
        let Some(listed) = lock(&self.state).lister.as_mut().map(|lister| lister()) else {
            return no(Action::ListShards);
        };
        Box::pin(async move {
            sleep(self.round_trip).await;
            let shards = listed.map_err(|kind| ServiceFailure::new(Action::ListShards, kind, format!("{kind:?}")))?;
            Ok(ListedPage { shards, service_time: None, next_token: None })
        })
    }

    fn get_shard_iterator<'a>(
        &'a self,
        _stream: &'a str,
        _shard: &'a ShardId,
        _origin: &'a Origin,
    ) -> ServiceFuture<'a, ShardIteratorResponse> {
        no(Action::GetShardIterator)
    }

    fn read<'a>(&'a self, _stream: &'a str, _iterator: &'a str, _limit: u32) -> ServiceFuture<'a, FetchedPage> {
        no(Action::GetRecords)
    }

    fn put<'a>(&'a self, _stream: &'a str, entry: PutEntry) -> ServiceFuture<'a, PutReceipt> {
        async move { self.take(vec![entry]).await?.remove(0) }.boxed()
    }

    fn put_all<'a>(&'a self, _stream: &'a str, batch: PutBatch) -> ServiceFuture<'a, PutResults> {
        self.take(batch.entries()).map(|results| results.map(PutResults::from_iter)).boxed()
    }
}

impl fmt::Debug for PutService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PutService").field("stored", &self.stored().len()).finish_non_exhaustive()
    }
}
