//! What no emulator can show: how the service itself behaves. Each fact is measured on streams of its own.

use std::{any::Any, panic::AssertUnwindSafe, time::Duration};

use aws_sdk_kinesis::{
    Client,
    config::retry::RetryConfig,
    error::{DisplayErrorContext, ProvideErrorMetadata, SdkError},
    types::ShardIteratorType,
};
use futures::{FutureExt, future::BoxFuture};
use kinesis_stream_testing::{Harness, unique};

use crate::{action::PREFIX, options::Servers};

mod bytes;
mod direct;
mod fan_out;
mod iterators;
mod limits;
mod quiet;
mod records;
mod resharding;

/// Something to measure.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Fact {
    pub(crate) name: &'static str,
    /// What the documentation of AWS, or else a field report, lets us expect.
    pub(crate) expected: &'static str,
    measure: fn(Site) -> BoxFuture<'static, anyhow::Result<String>>,
}

/// The slowest first, so that the others run beside it.
pub(crate) const FACTS: [Fact; 20] = [
    Fact {
        name: "the lag at the last record of a quiet shard",
        expected: "the age of the record, at least with limit 1",
        measure: |site| quiet::lag_at_the_last_record(site).boxed(),
    },
    Fact {
        name: "reads from the last record of a quiet shard to its tip",
        expected: "not documented; about 10 for an hour, then a lag of 0",
        measure: |site| quiet::reads_through_silence(site).boxed(),
    },
    Fact {
        name: "a shard iterator after 290 s and after 310 s",
        expected: "it lives 300 s: accepted, then ExpiredIteratorException",
        measure: |site| iterators::expiry(site).boxed(),
    },
    Fact {
        name: "the checkpoint of a deleted stream in a new one of the same name",
        expected: "not documented; InvalidArgumentException, or reading begins at the oldest record",
        measure: |site| iterators::of_a_deleted_stream(site).boxed(),
    },
    Fact {
        name: "a backlog of one shard, read by the library",
        expected: "not documented how bytes are counted; at least 1.6 MiB a second, and at most one throttle",
        measure: |site| limits::backlog(site).boxed(),
    },
    Fact {
        name: "without the gateway: the library's own credentials and connections",
        expected: "no error",
        measure: |site| direct::publish_and_read(site).boxed(),
    },
    Fact {
        name: "without the gateway: the protocol of the endpoint",
        expected: "not documented; HTTP/1.1, or HTTP/2 with 5 streams a connection",
        measure: |site| direct::protocol(site).boxed(),
    },
    Fact {
        name: "the bytes of a DynamoDB change with the binary 1, 2, 3",
        expected: "two layers of Base64: QVFJRA==",
        measure: |site| bytes::table_change(site).boxed(),
    },
    Fact {
        name: "the bytes of the last page of a shard, in CBOR",
        expected: "no NextShardIterator, and ChildShards; the lag is not documented",
        measure: |site| bytes::last_page(site).boxed(),
    },
    Fact {
        name: "the bytes of a page, in CBOR",
        expected: "not documented; data as a byte string, and the time in milliseconds under tag 1",
        measure: |site| bytes::page(site).boxed(),
    },
    Fact {
        name: "the bytes of an error, in CBOR",
        expected: "not documented; a map with __type and message",
        measure: |site| bytes::error(site).boxed(),
    },
    Fact {
        name: "ListShards after a split",
        expected: "eventually consistent; not documented how long",
        measure: |site| resharding::listings(site).boxed(),
    },
    Fact {
        name: "the checkpoint of a parent shard in its child",
        expected: "InvalidArgumentException",
        measure: |site| iterators::of_another_shard(site).boxed(),
    },
    Fact {
        name: "a second subscription to a shard within 5 s",
        expected: "ResourceInUseException",
        measure: |site| fan_out::second_subscription(site).boxed(),
    },
    Fact {
        name: "the events of an idle subscription",
        expected: "one about every 5 s",
        measure: |site| fan_out::idle_events(site).boxed(),
    },
    Fact {
        name: "reads of one shard in 5 s",
        expected: "5 a second, then ProvisionedThroughputExceededException",
        measure: |site| limits::reads(site).boxed(),
    },
    Fact {
        name: "records written to one shard in 5 s",
        expected: "1,000 a second, then ProvisionedThroughputExceededException for single records",
        measure: |site| limits::writes(site).boxed(),
    },
    Fact {
        name: "an iterator at a time in the future",
        expected: "not documented; InvalidArgumentException",
        measure: |site| iterators::in_the_future(site).boxed(),
    },
    Fact {
        name: "the arrival time of a record, read by the library and in JSON",
        expected: "the same, in milliseconds",
        measure: |site| records::arrival_times(site).boxed(),
    },
    Fact {
        name: "from CreateStream until the stream is active",
        expected: "10 to 40 s",
        measure: |site| resharding::creation(site).boxed(),
    },
];

impl Fact {
    /// Measures it on this server. An error says why that was impossible.
    pub(crate) async fn measure(&self, endpoint: &str, target: &Target) -> Result<String, String> {
        let measured = AssertUnwindSafe((self.measure)(Site::at(endpoint, target))).catch_unwind().await;
        match measured {
            Ok(Ok(measured)) => Ok(measured),
            Ok(Err(error)) => Err(format!("{error:#}")),
            Err(panic) => Err(text_of(&*panic)),
        }
    }
}

/// The helpers of the harness panic if a call fails.
fn text_of(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().cloned();
    text.or_else(|| panic.downcast_ref::<&str>().map(ToString::to_string)).unwrap_or_default()
}

/// What the options say about measurements.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    pub(crate) region: String,
    pub(crate) servers: Servers,
    /// How long a quiet shard is left alone.
    pub(crate) quiet: Duration,
}

/// Where to measure.
#[derive(Clone, Debug)]
struct Site {
    harness: Harness,
    /// It repeats no call.
    client: Client,
    target: Target,
}

impl Site {
    fn at(endpoint: &str, target: &Target) -> Self {
        let harness = Harness::at(endpoint);
        let config = harness.client().config().to_builder().retry_config(RetryConfig::disabled());
        Self { harness, client: Client::from_conf(config.build()), target: target.clone() }
    }

    /// A new stream with one shard, and the shard.
    async fn stream(&self) -> (String, String) {
        let stream = format!("{PREFIX}{}", unique("fact"));
        self.harness.create_stream(&stream, 1).await;
        let shard = self.harness.shards(&stream).await.remove(0).id;
        (stream, shard)
    }

    /// An iterator at the oldest record.
    async fn iterator(&self, stream: &str, shard: &str) -> anyhow::Result<String> {
        let iterator = self.client.get_shard_iterator().stream_name(stream).shard_id(shard);
        let iterator = iterator.shard_iterator_type(ShardIteratorType::TrimHorizon).send().await?;
        iterator.shard_iterator.ok_or_else(|| anyhow::anyhow!("the response has no iterator"))
    }
}

/// Whether a call was accepted, in words.
fn answer<T, E, R>(result: &Result<T, SdkError<E, R>>) -> String
where
    E: ProvideErrorMetadata + std::error::Error + Send + Sync + 'static,
    R: std::fmt::Debug + Send + Sync + 'static,
{
    match result {
        Ok(_) => "accepted".to_owned(),
        Err(error) => match (error.code(), error.message()) {
            (Some(code), Some(message)) => format!("{code} ({message})"),
            (Some(code), None) => code.to_owned(),
            _ => DisplayErrorContext(error).to_string(),
        },
    }
}
