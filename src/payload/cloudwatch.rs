//! Decodes the records that a CloudWatch Logs subscription filter writes.

use std::{
    fmt,
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{MapAccess, Visitor, value::MapAccessDeserializer},
};

use super::{
    compressed::decompress, error::PayloadError, extracted_fields::ExtractedFields, json_text::parse_values,
    magic::Codec,
};

const FORMAT: &str = "CloudWatch Logs data";

/// The maximum total size of the arrays and objects nested inside extracted fields. Once parsed, they can take a
/// hundred times as much memory as their JSON text.
const MAX_NESTED_BYTES: usize = 1 << 20;

/// The maximum size of each name that the events of a message share, in bytes. It fits the 512 characters that
/// CloudWatch Logs allows. Whoever prints or stores the events repeats the names for each one.
const MAX_NAME_BYTES: usize = 2_048;

/// A log event, with the account, log group and log stream that it came from.
///
/// It serializes as one flat object, using the CloudWatch Logs field names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct LogEvent {
    /// The id of the AWS account that owns the log group.
    #[serde(serialize_with = "serialize_str")]
    pub owner: Arc<str>,
    /// The name of the log group.
    #[serde(serialize_with = "serialize_str")]
    pub log_group: Arc<str>,
    /// The name of the log stream.
    #[serde(serialize_with = "serialize_str")]
    pub log_stream: Arc<str>,
    /// The unique id of the event.
    pub id: String,
    /// When the event occurred. It serializes as milliseconds since the Unix epoch.
    #[serde(serialize_with = "serialize_millis")]
    pub timestamp: SystemTime,
    /// The logged text.
    pub message: String,
    /// The fields that the filter extracted, if any.
    #[serde(skip_serializing_if = "ExtractedFields::is_empty")]
    pub extracted_fields: ExtractedFields,
}

/// The wire format of a subscription filter message.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Message {
    #[serde(rename = "messageType")]
    kind: Kind,
    owner: String,
    log_group: String,
    log_stream: String,
    log_events: Vec<Event>,
}

#[derive(Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
enum Kind {
    DataMessage,
    ControlMessage,
}

#[derive(Deserialize)]
#[serde(remote = "Self", rename_all = "camelCase")]
struct Event {
    id: String,
    timestamp: u64,
    message: String,
    #[serde(default, deserialize_with = "deserialize_fields")]
    extracted_fields: ExtractedFields,
}

/// Accepts only an object. Serde would also accept an array of the fields, which packs four times as many events into
/// the limit of the decompression.
impl<'de> Deserialize<'de> for Event {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct ObjectVisitor;

        impl<'de> Visitor<'de> for ObjectVisitor {
            type Value = Event;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a log event")
            }

            fn visit_map<A: MapAccess<'de>>(self, fields: A) -> Result<Event, A::Error> {
                Event::deserialize(MapAccessDeserializer::new(fields))
            }
        }

        deserializer.deserialize_map(ObjectVisitor)
    }
}

/// Decodes the log events from a CloudWatch Logs subscription filter, whether compressed or not.
///
/// A control message, which CloudWatch Logs sends to check the stream, has no events. Unknown fields are ignored. A
/// payload may contain several messages and may be compressed twice, as Firehose files are.
///
/// ```
/// use kinesis_stream::{payload, prelude::*};
///
/// fn events(logs: Subscription) -> impl Stream<Item = Result<Delivery<payload::LogEvent>, KinesisError>> {
///     logs.split_each(payload::cloudwatch_logs)
/// }
/// ```
///
/// # Errors
///
/// Returns the same errors as [`decompress`]. Returns [`PayloadError::Malformed`] if the content has another format, or
/// exceeds one of two limits that CloudWatch Logs itself keeps:
///
/// - The owner, the log group and the log stream each have at most 2,048 bytes.
/// - The values inside `extractedFields` and unknown fields contain at most 1 MiB of arrays and objects in total.
pub fn cloudwatch_logs(payload: &(impl AsRef<[u8]> + ?Sized)) -> Result<Vec<LogEvent>, PayloadError> {
    let mut text = decompress(payload)?;
    if Codec::detect(&text).is_some() {
        text = decompress(&text)?;
    }
    if text.len() > MAX_NESTED_BYTES && nested_bytes(&text) > MAX_NESTED_BYTES {
        let cause = "the fields of its events nest over 1 MiB of arrays and objects (use `payload::json_lines`)";
        return Err(PayloadError::malformed(FORMAT, cause));
    }
    let messages: Vec<Message> = parse_values(&text).map_err(|cause| PayloadError::malformed(FORMAT, cause))?;
    drop(text);
    if messages.is_empty() {
        return Err(PayloadError::malformed(FORMAT, "the payload holds no message"));
    }
    messages.iter().try_for_each(check_names)?;
    let mut events = Vec::with_capacity(messages.iter().map(|message| message.log_events.len()).sum());
    for event in
        messages.into_iter().filter(|message| matches!(message.kind, Kind::DataMessage)).flat_map(into_log_events)
    {
        events.push(event?);
    }
    Ok(events)
}

fn check_names(message: &Message) -> Result<(), PayloadError> {
    let names = [("owner", &message.owner), ("logGroup", &message.log_group), ("logStream", &message.log_stream)];
    let Some((field, name)) = names.into_iter().find(|(_, name)| name.len() > MAX_NAME_BYTES) else { return Ok(()) };
    let cause = format!("its {field} has {} bytes, more than {MAX_NAME_BYTES} (use `payload::json_lines`)", name.len());
    Err(PayloadError::malformed(FORMAT, cause))
}

/// Counts the bytes of `json` that are nested more than four levels deep, without parsing it. The four expected levels
/// are the message, its event array, an event, and the event's extracted fields. The CloudWatch Logs decoder refuses a
/// payload with too many such bytes, because parsing them could take a hundred times as much memory.
fn nested_bytes(json: &[u8]) -> usize {
    let mut depth = 0_usize;
    let mut is_in_string = false;
    let mut nested = 0;
    let mut bytes = json.iter();
    while let Some(byte) = bytes.next() {
        match byte {
            b'\\' => _ = bytes.next(),
            b'"' => is_in_string = !is_in_string,
            b'[' | b'{' if !is_in_string => depth += 1,
            b']' | b'}' if !is_in_string => depth = depth.saturating_sub(1),
            _ => {}
        }
        nested += usize::from(depth > 4);
    }
    nested
}

fn into_log_events(message: Message) -> impl Iterator<Item = Result<LogEvent, PayloadError>> {
    let Message { owner, log_group, log_stream, log_events, .. } = message;
    let [owner, log_group, log_stream] = [owner, log_group, log_stream].map(Arc::<str>::from);
    let with_origin = move |Event { id, timestamp, message, extracted_fields }| {
        let out_of_range = || PayloadError::malformed(FORMAT, format_args!("timestamp {timestamp} is out of range"));
        Ok(LogEvent {
            owner: Arc::clone(&owner),
            log_group: Arc::clone(&log_group),
            log_stream: Arc::clone(&log_stream),
            id,
            timestamp: UNIX_EPOCH.checked_add(Duration::from_millis(timestamp)).ok_or_else(out_of_range)?,
            message,
            extracted_fields,
        })
    };
    log_events.into_iter().map(with_origin)
}

fn deserialize_fields<'de, D: Deserializer<'de>>(deserializer: D) -> Result<ExtractedFields, D::Error> {
    Ok(Option::deserialize(deserializer)?.map(ExtractedFields::new).unwrap_or_default())
}

fn serialize_str<S: Serializer>(text: &str, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(text)
}

fn serialize_millis<S: Serializer>(time: &SystemTime, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_i64(crate::util::clock::to_unix_millis(*time))
}
