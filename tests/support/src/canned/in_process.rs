//! The same without sockets: an HTTP client for the SDK that answers every request at once.

use std::sync::{Arc, OnceLock};

use aws_smithy_runtime_api::client::{
    http::{
        HttpClient, HttpConnector, HttpConnectorFuture, HttpConnectorSettings, SharedHttpClient, SharedHttpConnector,
    },
    orchestrator::{HttpRequest, HttpResponse},
    result::ConnectorError,
    runtime_components::RuntimeComponents,
};
use aws_smithy_types::body::SdkBody;
use axum::body::Bytes;
use kinesis_stream_testing::{Op, cbor};

use super::{
    Canned,
    page::{Format, Template},
    service::Service,
};

/// The date of every response.
const DATE: &str = "Tue, 30 Jan 2018 23:09:59 GMT";

impl Canned {
    /// The same stream, served in this process.
    ///
    /// Each shard repeats one prepared page endlessly, with the same sequence numbers. A response therefore costs only
    /// a lookup, and never changes. `pages`, `formats_each_record` and the limit of a read have no effect here.
    #[must_use]
    pub fn in_process(self) -> InProcess {
        InProcess { canned: Self { pages: None, ..self }, busy: usize::MAX, keys: usize::MAX, data: None }
    }
}

/// A canned service in this process, before it runs.
///
/// ```
/// use kinesis_stream_support::canned::Canned;
///
/// let client = Canned { shards: 1000, ..Canned::default() }.in_process().busy(10).http_client();
/// ```
#[derive(Clone, Debug)]
pub struct InProcess {
    canned: Canned,
    busy: usize,
    keys: usize,
    data: Option<Vec<u8>>,
}

impl InProcess {
    /// Only the first `shards` shards have records. The pages of all others are empty.
    #[must_use]
    pub fn busy(self, shards: usize) -> Self {
        Self { busy: shards, ..self }
    }

    /// The records of a page take turns with `keys` partition keys (at least one), instead of one key each.
    #[must_use]
    pub fn keys(self, keys: usize) -> Self {
        Self { keys: keys.max(1), ..self }
    }

    /// Every record holds this data instead of the letter x.
    #[must_use]
    pub fn data(self, data: impl Into<Vec<u8>>) -> Self {
        Self { data: Some(data.into()), ..self }
    }

    /// How many records a page of a busy shard holds.
    #[must_use]
    pub fn records_per_page(&self) -> usize {
        self.canned.records_per_page
    }

    /// How many shards have records.
    #[must_use]
    pub fn busy_shards(&self) -> usize {
        self.busy.min(self.canned.shards)
    }

    /// An HTTP client that answers requests itself, for any endpoint.
    #[must_use]
    pub fn http_client(&self) -> SharedHttpClient {
        let canned = self.canned;
        let data = self.data.clone().unwrap_or_else(|| canned.data());
        let template = |format| Template::new(format, canned.records_per_page, &data, self.keys);
        let service = Service::new(canned, template(Format::Json), template(Format::Cbor));
        let (json, cbor) = (OnceLock::new(), OnceLock::new());
        SharedHttpClient::new(Answers(Arc::new(InProcessService { busy: self.busy, json, cbor, service })))
    }
}

#[derive(Clone, Debug)]
struct Answers(Arc<InProcessService>);

#[derive(Debug)]
struct InProcessService {
    /// Only the first shards have records.
    busy: usize,
    /// The one page of each shard, in each format, from the first read on.
    json: OnceLock<Vec<Bytes>>,
    cbor: OnceLock<Vec<Bytes>>,
    /// Answers everything else.
    service: Service,
}

impl InProcessService {
    fn answer(&self, format: Format, op: Op, body: &[u8]) -> Option<SdkBody> {
        if op == Op::GetRecords {
            return self.pages(format).get(shard(body)?).cloned().map(SdkBody::from);
        }
        self.service.answer(format, op, body).map(SdkBody::from)
    }

    fn pages(&self, format: Format) -> &[Bytes] {
        let pages = if format == Format::Json { &self.json } else { &self.cbor };
        pages.get_or_init(|| self.service.first_pages(format, self.busy).map(Bytes::from).collect())
    }
}

/// The shard of a `GetRecords` request: the iterator begins with the shard's number. In both formats, there is no other
/// digit between the name and it.
fn shard(body: &[u8]) -> Option<usize> {
    let name = b"ShardIterator";
    let after = body.windows(name.len()).position(|part| part == name)? + name.len();
    let (iterator, _) = body[after..].split_at(body[after..].iter().position(|byte| *byte == b'/')?);
    let digits = iterator.iter().position(u8::is_ascii_digit)?;
    str::from_utf8(&iterator[digits..]).ok()?.parse().ok()
}

impl HttpClient for Answers {
    fn http_connector(&self, _: &HttpConnectorSettings, _: &RuntimeComponents) -> SharedHttpConnector {
        SharedHttpConnector::new(self.clone())
    }
}

impl HttpConnector for Answers {
    fn call(&self, request: HttpRequest) -> HttpConnectorFuture {
        let op = Op::named(request.headers().get("x-amz-target").unwrap_or_default());
        let is_cbor = request.headers().get("content-type") == Some(cbor::CONTENT_TYPE);
        let format = if is_cbor { Format::Cbor } else { Format::Json };
        let answer = self.0.answer(format, op, request.body().bytes().unwrap_or_default());
        let (status, body) = answer.map_or((400, SdkBody::empty()), |body| (200, body));
        let response = status.try_into().map(|status| {
            let mut response = HttpResponse::new(status, body);
            response.headers_mut().insert("date", DATE);
            if is_cbor {
                response.headers_mut().insert("content-type", cbor::CONTENT_TYPE);
            }
            response
        });
        HttpConnectorFuture::ready(response.map_err(|error| ConnectorError::other(Box::new(error), None)))
    }
}

#[cfg(test)]
mod tests {
    use aws_sdk_kinesis::{
        Client,
        config::{BehaviorVersion, Config, Credentials, Region},
    };

    use super::*;

    #[test]
    fn the_iterator_of_a_read_names_the_shard() {
        assert_eq!(shard(br#"{"Limit":1000,"ShardIterator":"17/0"}"#), Some(17));
        assert_eq!(shard(b"\xa2\x6dShardIterator\x6417/0\x65Limit\x19\x03\xe8"), Some(17));
        assert_eq!(shard(br#"{"Limit":1000}"#), None);
    }

    #[tokio::test]
    async fn a_busy_shard_repeats_its_page_and_the_other_shards_are_empty() {
        let kinesis =
            Canned { shards: 2, records_per_page: 3, ..Canned::default() }.in_process().busy(1).keys(2).data("hi");
        let config = Config::builder()
            .behavior_version(BehaviorVersion::latest())
            .region(Region::from_static("us-east-1"))
            .credentials_provider(Credentials::new("test", "test", None, None, "test"))
            .http_client(kinesis.http_client())
            .build();
        let client = Client::from_conf(config);
        let mut iterators = ["0/0".to_owned(), "1/0".to_owned()];
        for _ in 0..2 {
            let [busy, idle] = iterators.map(|iterator| client.get_records().shard_iterator(iterator).send());
            let (busy, idle) = (busy.await.unwrap(), idle.await.unwrap());
            let records: Vec<_> =
                busy.records.iter().map(|r| (r.partition_key.as_deref().unwrap(), r.data.as_ref())).collect();
            assert_eq!(records, [("key-000000", b"hi".as_slice()), ("key-000001", b"hi"), ("key-000000", b"hi")]);
            assert!(idle.records.is_empty());
            iterators = [busy, idle].map(|page| page.next_shard_iterator.unwrap());
        }
    }
}
