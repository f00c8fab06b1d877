//! A stream that producers write while it is read, with the quotas and the latency of the service. All its times are
//! those of tokio's clock, so a test can pause that clock.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, PoisonError},
};

use aws_smithy_runtime_api::client::{
    http::{HttpConnector, HttpConnectorFuture, SharedHttpClient, SharedHttpConnector, http_client_fn},
    orchestrator::{HttpRequest, HttpResponse},
    result::ConnectorError,
};
use aws_smithy_types::{DateTime, body::SdkBody, byte_stream::ByteStream, date_time};
use kinesis_stream_seeds::Rng;
use kinesis_stream_testing::{Op, cbor};
use serde_json::{Value, json};
use tokio::time::{Duration, Instant, sleep};

use super::{
    Canned,
    page::{Format, Template, cbor_record, position, sequence_number},
    service::{ITERATOR, LARGEST_PAGE, Service},
};

/// What the clock of the service shows at the start, in Unix milliseconds: some hours after the stream was created.
const START: usize = 1_517_400_000_000;

const SECOND: Duration = Duration::from_secs(1);
const READS_PER_SECOND: usize = 5;
const QUOTA_BYTES_PER_SECOND: u64 = 2 << 20;
const LINE_BYTES_PER_SECOND: u64 = 50_000_000;

/// The records of one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShardLoad {
    /// How many records the shard holds at the start.
    pub backlog: usize,
    /// How many records are written each second. With 0, the backlog was written at ten a second, an hour ago.
    pub per_second: usize,
}

impl ShardLoad {
    /// How many records the shard holds at this time, in Unix milliseconds.
    fn len_at(self, time: usize) -> usize {
        self.backlog + (time - START) * self.per_second / 1_000
    }

    /// When a record arrives, in Unix milliseconds.
    fn arrival(self, index: usize) -> usize {
        if self.per_second == 0 {
            return START - 3_600_000 - (self.backlog - index) * 100;
        }
        (START * self.per_second + (index + 1) * 1_000 - self.backlog * 1_000).div_ceil(self.per_second)
    }
}

/// The reads that a shard throttles although they are within its quotas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StrayThrottles {
    /// Exactly so many of each hundred reads, at random places.
    Percent(u64),
    /// The first read after each such interval.
    Every(Duration),
}

/// A stream that is polled in CBOR, and never resharded. The data of a record begins with the number of its shard and
/// its index there, each as a big-endian `u64`.
#[derive(Clone, Debug)]
pub struct TimedStream {
    /// The load of each shard.
    pub shards: Vec<ShardLoad>,
    /// The bytes of a record's data, at least 16.
    pub record_bytes: usize,
    /// How many partition keys take turns in each shard.
    pub keys: usize,
    /// The time of a call. The transfer of the response comes on top, at 50 MB a second.
    pub round_trip: Duration,
    /// Throttles without a cause.
    pub throttles: StrayThrottles,
}

impl TimedStream {
    /// Starts the producers. Returns an HTTP client that answers requests itself, for any endpoint.
    #[must_use]
    pub fn start(&self) -> SharedHttpClient {
        let canned = Canned { shards: self.shards.len(), ..Canned::default() };
        let empty = |format| Template::new(format, 0, &[], 1);
        let quotas = (0..self.shards.len()).map(|shard| ShardQuota::new(shard as u64));
        let connector = SharedHttpConnector::new(TimedConnector(Arc::new(TimedService {
            stream: self.clone(),
            began: Instant::now(),
            quotas: Mutex::new(quotas.collect()),
            listings: Service::new(canned, empty(Format::Json), empty(Format::Cbor)),
        })));
        http_client_fn(move |_, _| connector.clone())
    }
}

/// The bytes come from a bucket that holds those of a second, and may go into debt.
#[derive(Debug)]
struct ShardQuota {
    reads: VecDeque<Instant>,
    in_debt_until: Instant,
    last_stray: Instant,
    /// The numbers below a hundred that the current hundred reads have not drawn yet.
    lots: Vec<u64>,
    rng: Rng,
}

impl ShardQuota {
    fn new(seed: u64) -> Self {
        Self {
            reads: VecDeque::new(),
            in_debt_until: Instant::now(),
            last_stray: Instant::now(),
            lots: Vec::new(),
            rng: Rng(seed),
        }
    }

    fn draw_lot(&mut self) -> u64 {
        if self.lots.is_empty() {
            self.lots.extend(0..100);
        }
        self.lots.swap_remove(self.rng.index(self.lots.len()))
    }

    /// Charges a read of so many bytes. False if the read is throttled.
    fn charge(&mut self, bytes: usize, throttles: StrayThrottles) -> bool {
        let now = Instant::now();
        let is_stray = match throttles {
            StrayThrottles::Percent(percent) => self.draw_lot() < percent,
            StrayThrottles::Every(interval) => now - self.last_stray >= interval,
        };
        if is_stray {
            self.last_stray = now;
        }
        self.reads.retain(|at| now - *at < SECOND);
        if is_stray || self.reads.len() >= READS_PER_SECOND || now < self.in_debt_until {
            return false;
        }
        self.reads.push_back(now);
        self.in_debt_until = self.in_debt_until.max(now - SECOND) + time_for(bytes, QUOTA_BYTES_PER_SECOND);
        true
    }
}

fn time_for(bytes: usize, per_second: u64) -> Duration {
    Duration::from_millis(bytes as u64 * 1_000 / per_second)
}

#[derive(Debug)]
struct TimedService {
    stream: TimedStream,
    began: Instant,
    quotas: Mutex<Vec<ShardQuota>>,
    /// Describes the stream and lists its shards.
    listings: Service,
}

impl TimedService {
    /// The time in Unix milliseconds.
    fn now(&self) -> usize {
        START + usize::try_from(self.began.elapsed().as_millis()).unwrap_or_default()
    }

    /// None for a request that the model does not support.
    async fn respond(&self, request: HttpRequest) -> Option<HttpResponse> {
        let op = Op::named(request.headers().get("x-amz-target")?);
        let body = ByteStream::new(request.into_body()).collect().await.ok()?.into_bytes();
        sleep(self.stream.round_trip / 2).await;
        let date = DateTime::from_secs(i64::try_from(self.now() / 1_000).ok()?);
        let (status, body) = match op {
            Op::GetRecords => self.read(&cbor::to_json(&body).ok()?)?,
            Op::GetShardIterator => (200, self.iterator(&serde_json::from_slice(&body).ok()?)?),
            _ => (200, self.listings.answer(Format::Json, op, &body)?),
        };
        let length = body.len();
        sleep(self.stream.round_trip / 2 + time_for(length, LINE_BYTES_PER_SECOND)).await;
        let mut response = HttpResponse::new(status.try_into().ok()?, SdkBody::from(body));
        response.headers_mut().insert("date", date.fmt(date_time::Format::HttpDate).ok()?);
        response.headers_mut().insert("content-length", length.to_string());
        if op == Op::GetRecords {
            response.headers_mut().insert("content-type", cbor::CONTENT_TYPE);
        }
        Some(response)
    }

    /// An iterator is `<shard>/<index>`. The sequence number of a record encodes its index plus one, because the
    /// shard's starting number encodes 0.
    fn iterator(&self, request: &Value) -> Option<Vec<u8>> {
        let shard: usize = request["ShardId"].as_str()?.strip_prefix("shardId-")?.parse().ok()?;
        let load = self.stream.shards.get(shard)?;
        let tip = load.len_at(self.now());
        let number = request["StartingSequenceNumber"].as_str().and_then(position);
        let index = match request["ShardIteratorType"].as_str()? {
            "TRIM_HORIZON" => 0,
            "AT_SEQUENCE_NUMBER" => number?.saturating_sub(1),
            "AFTER_SEQUENCE_NUMBER" => number?,
            "AT_TIMESTAMP" => {
                let since = Duration::try_from_secs_f64(request["Timestamp"].as_f64()?).ok()?.as_millis();
                (0..tip).find(|index| load.arrival(*index) as u128 >= since).unwrap_or(tip)
            }
            _ => tip,
        };
        Some(json!({ "ShardIterator": format!("{shard}/{index}") }).to_string().into_bytes())
    }

    fn read(&self, request: &Value) -> Option<(u16, Vec<u8>)> {
        let TimedStream { record_bytes, keys, throttles, .. } = self.stream;
        let (shard, first) = request["ShardIterator"].as_str()?.split_once('/')?;
        let shard: usize = shard.parse().ok()?;
        let first: usize = first.parse().ok()?;
        let load = self.stream.shards.get(shard)?;
        let tip = load.len_at(self.now());
        let limit = usize::try_from(request["Limit"].as_u64()?).ok()?;
        let end = tip.min(first + limit.min(LARGEST_PAGE / record_bytes));
        let mut quotas = self.quotas.lock().unwrap_or_else(PoisonError::into_inner);
        if !quotas[shard].charge((end - first) * record_bytes, throttles) {
            let error = json!({ "__type": "ProvisionedThroughputExceededException", "message": "Rate exceeded" });
            return Some((400, cbor::from_json(&error)));
        }
        let behind = if end == tip { 0 } else { (self.now() - load.arrival(end)).max(1) };
        let next = (ITERATOR, format!("{shard}/{end}"));
        let (mut page, tail) = Format::Cbor.ends(Some(next), u32::try_from(behind).ok()?);
        let mut data = vec![0; record_bytes];
        data[..8].copy_from_slice(&(shard as u64).to_be_bytes());
        for index in first..end {
            data[8..16].copy_from_slice(&(index as u64).to_be_bytes());
            let key = format!("k{:07}", shard * keys + index % keys);
            page.extend_from_slice(&cbor_record(&key, &data, load.arrival(index) as u64));
            page.extend_from_slice(sequence_number(shard, index + 1).as_bytes());
            page.extend_from_slice(Format::Cbor.end_of_record());
        }
        page.extend_from_slice(&tail);
        Some((200, page))
    }
}

#[derive(Debug)]
struct TimedConnector(Arc<TimedService>);

impl HttpConnector for TimedConnector {
    fn call(&self, request: HttpRequest) -> HttpConnectorFuture {
        let service = Arc::clone(&self.0);
        HttpConnectorFuture::new(async move {
            let response = service.respond(request).await;
            response.ok_or_else(|| ConnectorError::other("the timed stream does not support this request".into(), None))
        })
    }
}
