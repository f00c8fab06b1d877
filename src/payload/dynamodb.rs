//! Decodes the change records that DynamoDB writes to a Kinesis data stream.

use std::{
    collections::HashMap,
    fmt,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use aws_smithy_types::base64;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_dynamo::{AttributeValue, Item};

mod number;
mod plain;
mod typed;

use self::number::Decimal;
pub use self::plain::PlainChange;
use super::{error::PayloadError, json_text::parse_single_value};

/// A change to one DynamoDB item, with images of type `T`. Returned by [`table_change`].
///
/// DynamoDB may write a change twice or out of order. Each copy is a separate record, so compare
/// [`changed_at`](Self::changed_at) before you apply a change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct TableChange<T> {
    /// The `eventID` of the change.
    pub id: String,
    /// The region of the table.
    pub region: String,
    /// The name of the table.
    pub table: String,
    /// Whether the item was inserted, modified or removed.
    pub kind: ChangeKind,
    /// Whether DynamoDB removed the item because its time to live expired.
    pub is_expiry: bool,
    /// The approximate time of the change.
    pub changed_at: SystemTime,
    /// The primary key of the item.
    pub keys: Item,
    /// The item before the change. `None` for an insertion.
    pub old_image: Option<T>,
    /// The item after the change. `None` for a removal.
    pub new_image: Option<T>,
}

/// The kind of change to an item.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Deserialize, Serialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum ChangeKind {
    /// The item was added.
    Insert,
    /// The item's attributes changed.
    Modify,
    /// The item was deleted, or it expired.
    Remove,
}

/// The wire format of a change record.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Envelope {
    #[serde(rename = "eventID")]
    event_id: String,
    aws_region: String,
    table_name: String,
    event_name: ChangeKind,
    user_identity: Option<Identity>,
    dynamodb: Body,
}

#[derive(Deserialize)]
struct Identity {
    #[serde(rename = "principalId", alias = "PrincipalId", default)]
    principal: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Body {
    #[serde(rename = "ApproximateCreationDateTime")]
    time: serde_json::Number,
    #[serde(rename = "ApproximateCreationDateTimePrecision")]
    unit: Option<Unit>,
    keys: Item,
    old_image: Option<Item>,
    new_image: Option<Item>,
}

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
enum Unit {
    Millisecond,
    Microsecond,
}

/// Decodes a change to a DynamoDB table, without loss of precision.
///
/// The images are raw [`Item`]s. A number is kept as its decimal text. A binary attribute is decoded to its bytes,
/// which removes the second layer of Base64 that it has in Kinesis. Convert the images with
/// [`typed`](TableChange::typed), or archive the change as [`plain`](TableChange::plain) JSON.
///
/// ```
/// use kinesis_stream::{payload, prelude::*};
///
/// #[derive(serde::Deserialize)]
/// struct Order {
///     cents: u128,
///     receipt: Vec<u8>,
/// }
///
/// fn orders(table: Subscription) -> impl Stream<Item = Result<Delivery<payload::TableChange<Order>>, KinesisError>> {
///     table.decode_each(|bytes| payload::table_change(bytes)?.typed())
/// }
/// ```
///
/// # Errors
///
/// Returns [`PayloadError::Malformed`] if the payload has another format, or if a binary attribute has only one layer
/// of Base64.
pub fn table_change(payload: &(impl AsRef<[u8]> + ?Sized)) -> Result<TableChange<Item>, PayloadError> {
    let mut change = parse(payload.as_ref())?;
    let items = [
        ("Keys", Some(&mut change.keys)),
        ("OldImage", change.old_image.as_mut()),
        ("NewImage", change.new_image.as_mut()),
    ];
    for (name, item) in items {
        item.map_or(Ok(()), |item| normalize_attributes(item))
            .map_err(|cause| malformed(format_args!("{name}: {cause}")))?;
    }
    Ok(change)
}

impl TableChange<Item> {
    /// Converts the images to `T`.
    ///
    /// | attribute | converts to |
    /// |---|---|
    /// | number | any integer type that can hold it, up to `u128` and `i128`; a `String` with all digits; the nearest `f64` or `f32` |
    /// | binary | `Vec<u8>`, an array, or a type that deserializes from bytes |
    /// | set, list | any sequence |
    ///
    /// Numbers are never rounded for a type that accepts any value, such as `serde_json::Value`. A number with more
    /// digits than an `f64` preserves is passed as a string, and any other number as a number. Serde also reads
    /// flattened fields and the fields of a tagged or untagged enum in this way, so in those fields no single type
    /// accepts every fractional number. If a table holds several kinds of item, inspect the raw image first, and then
    /// convert it to the struct for its kind.
    ///
    /// # Errors
    ///
    /// Returns [`PayloadError::Malformed`] if an attribute cannot be converted. The error names the attribute, unless
    /// serde has buffered it.
    pub fn typed<T: DeserializeOwned>(self) -> Result<TableChange<T>, PayloadError> {
        let Self { id, region, table, kind, is_expiry, changed_at, keys, old_image, new_image } = self;
        let image = |name: &str, item: Option<Item>| {
            let converted = item.map(|item| typed::from_item::<T>(&item));
            converted.transpose().map_err(|cause| malformed(format_args!("{name}: {cause}")))
        };
        let (old_image, new_image) = (image("OldImage", old_image)?, image("NewImage", new_image)?);
        Ok(TableChange { id, region, table, kind, is_expiry, changed_at, keys, old_image, new_image })
    }

    /// Converts the change into a form that serializes as plain JSON, with exact numbers.
    ///
    /// ```
    /// use kinesis_stream::{payload, prelude::*};
    ///
    /// fn rows(changes: Subscription) -> impl Stream<Item = Result<Delivery<payload::PlainChange>, KinesisError>> {
    ///     changes.decode_each(|bytes| payload::table_change(bytes).map(payload::TableChange::plain))
    /// }
    /// ```
    #[must_use]
    pub fn plain(self) -> PlainChange {
        PlainChange(self)
    }
}

fn malformed(cause: impl fmt::Display) -> PayloadError {
    PayloadError::malformed("a DynamoDB change", cause)
}

/// Parses a change record, leaving its attributes as DynamoDB wrote them: numbers are not validated, and binary values
/// still have their second layer of Base64.
fn parse(payload: &[u8]) -> Result<TableChange<Item>, PayloadError> {
    let envelope: Envelope = parse_single_value(payload).map_err(malformed)?;
    let Body { time, unit, keys, old_image, new_image } = envelope.dynamodb;
    let is_by_service = envelope.user_identity.is_some_and(|user| user.principal == "dynamodb.amazonaws.com");
    Ok(TableChange {
        id: envelope.event_id,
        region: envelope.aws_region,
        table: envelope.table_name,
        kind: envelope.event_name,
        is_expiry: is_by_service && envelope.event_name == ChangeKind::Remove,
        changed_at: parse_change_time(&time, unit).ok_or_else(|| {
            malformed(format!("the time {time} is in neither milliseconds, microseconds nor seconds"))
        })?,
        keys,
        old_image,
        new_image,
    })
}

fn normalize_attributes(members: &mut HashMap<String, AttributeValue>) -> Result<(), String> {
    members
        .iter_mut()
        .try_for_each(|(name, value)| normalize_attribute(value).map_err(|cause| format!("{name:?}: {cause}")))
}

/// Removes the second layer of Base64 from each binary value and validates each number, recursing into maps and lists.
fn normalize_attribute(value: &mut AttributeValue) -> Result<(), String> {
    let decode = |bytes: &mut Vec<u8>| {
        let decoded = str::from_utf8(bytes).ok().and_then(|text| base64::decode(text).ok());
        *bytes = decoded
            .ok_or("it has one layer of Base64 where DynamoDB writes two (does an emulator write the stream?)")?;
        Ok(())
    };
    let check = |text: &String| Decimal::parse(text).map(drop).ok_or_else(|| format!("{text:?} is not a number"));
    match value {
        AttributeValue::B(bytes) => decode(bytes),
        AttributeValue::Bs(binaries) => binaries.iter_mut().try_for_each(decode),
        AttributeValue::N(number) => check(number),
        AttributeValue::Ns(numbers) => numbers.iter().try_for_each(check),
        AttributeValue::M(members) => normalize_attributes(members),
        AttributeValue::L(items) => items.iter_mut().try_for_each(normalize_attribute),
        AttributeValue::S(_) | AttributeValue::Ss(_) | AttributeValue::Bool(_) | AttributeValue::Null(_) => Ok(()),
    }
}

/// Converts a change's `ApproximateCreationDateTime` to a `SystemTime`, or returns `None` if it is not a valid time.
///
/// If the record gives no `unit`, the unit is inferred from the number of digits, which is unambiguous for the years
/// 1973 to 5138.
fn parse_change_time(time: &serde_json::Number, unit: Option<Unit>) -> Option<SystemTime> {
    // LocalStack writes seconds.
    if let Some(seconds) = time.as_f64().filter(|seconds| unit.is_none() && (1e8..1e11).contains(seconds)) {
        return UNIX_EPOCH.checked_add(Duration::from_secs_f64(seconds));
    }
    let time = time.as_u64()?;
    UNIX_EPOCH.checked_add(match (unit, time.checked_ilog10()) {
        (Some(Unit::Millisecond), _) | (None, Some(11..=13)) => Duration::from_millis(time),
        (Some(Unit::Microsecond), _) | (None, Some(14..=16)) => Duration::from_micros(time),
        (None, _) => return None,
    })
}
