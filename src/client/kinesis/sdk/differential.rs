//! Compares the library's JSON page parser with the SDK's parser, for tests and fuzzing.

use aws_sdk_kinesis::{
    Client,
    types::{ShardIteratorType, StartingPosition, SubscribeToShardEventStream},
};
use bytes::Bytes;
use tokio::runtime::{Builder, Runtime};

use super::{events, records};
use crate::client::{
    aws::canned::{Canned, JSON},
    kinesis::{FanOutEvent, FetchedPage, PageRecords, json},
};

const CONSUMER: &str = "arn:aws:kinesis:us-east-1:123456789012:stream/s/consumer/c:1700000000";

/// Runs the SDK's parser by making calls against canned responses, since the parser cannot be invoked directly.
struct SdkParser {
    canned: Canned,
    client: Client,
    runtime: Runtime,
}

thread_local! {
    static SDK: SdkParser = {
        let canned = Canned::default();
        let runtime = Builder::new_current_thread().enable_time().build().expect("a runtime needs no thread");
        SdkParser { client: Client::new(&canned.config().build()), canned, runtime }
    };
}

impl SdkParser {
    async fn parse_page(&self, body: &[u8]) -> Option<FetchedPage> {
        self.canned.serve_only((200, JSON, body.into()));
        records::convert_page(self.client.get_records().shard_iterator("i").send().await.ok()?).ok()
    }

    /// Parses `payload` as a subscription event with the SDK's parser, by serving it as a canned response, for
    /// comparison with the library's parser. Returns `None` if the SDK rejects it.
    async fn parse_event(&self, payload: &[u8]) -> Option<FanOutEvent> {
        let frame =
            events::encode_frame(&events::event_message(events::RECORDS_EVENT_TYPE, Bytes::copy_from_slice(payload)))
                .ok()?;
        self.canned.serve_only((200, "application/vnd.amazon.eventstream", frame.into()));
        let position = StartingPosition::builder().r#type(ShardIteratorType::Latest).build().ok()?;
        let call = self.client.subscribe_to_shard().consumer_arn(CONSUMER).shard_id("s").starting_position(position);
        match call.send().await.ok()?.event_stream.recv().await.ok()?? {
            SubscribeToShardEventStream::SubscribeToShardEvent(event) => events::convert_event(event).ok(),
            _ => None,
        }
    }
}

/// Parses `body` with both parsers, once as a GetRecords response and once as a subscription event. Returns how many of
/// these two interpretations both parsers accepted.
///
/// Input that only one parser accepts is not a mismatch. The library falls back to the SDK for input that its own
/// parser rejects, and input that only the SDK rejects would be recovered as malformed (R1).
///
/// # Panics
///
/// Panics if both parsers accept the input but produce different results.
pub(crate) fn compare(body: &[u8]) -> usize {
    SDK.with(|sdk| {
        let response = json::parse_page(body).and_then(|ours| {
            let theirs = sdk.runtime.block_on(sdk.parse_page(body))?;
            let [ours, theirs] = [ours, theirs]
                .map(|page| (record_fields(&page.records), page.next_iterator, page.millis_behind, page.children));
            assert_eq!(ours, theirs);
            Some(())
        });
        let event = json::parse_event(body).and_then(|ours| {
            let theirs = sdk.runtime.block_on(sdk.parse_event(body))?;
            let [ours, theirs] = [ours, theirs]
                .map(|page| (record_fields(&page.records), page.continuation, page.millis_behind, page.children));
            assert_eq!(ours, theirs);
            Some(())
        });
        [response, event].iter().flatten().count()
    })
}

/// Returns the data, partition key, sequence number and arrival time of each record.
fn record_fields(records: &PageRecords) -> Vec<(Bytes, Option<Bytes>, String, Option<i64>)> {
    let record = |(index, (number, _)): (usize, (&str, _))| {
        let record = records.get(index).expect("each position has its record");
        (record.data, record.partition_key, number.to_owned(), record.arrived_at)
    };
    records.positions().enumerate().map(record).collect()
}
