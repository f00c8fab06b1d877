//! Serializes a change as plain JSON, without DynamoDB's type tags.

use std::{
    any::type_name,
    collections::{BTreeMap, HashMap},
    ops::Deref,
};

use aws_smithy_types::{DateTime, date_time::Format};
use serde::{
    Serialize, Serializer,
    ser::{Error as _, SerializeStruct},
};
use serde_dynamo::{AttributeValue, Item};
use serde_json::value::RawValue;

use super::{
    TableChange,
    number::{Decimal, Primitive},
};

/// A change that serializes as plain JSON, for use in an archive.
///
/// It is created by [`TableChange::plain`], and dereferences to the underlying change.
///
/// The JSON has the same fields as a [`TableChange`]. `changed_at` is in RFC 3339 format with microseconds, and
/// attributes have no type tags:
///
/// | attribute | JSON | Parquet column |
/// |---|---|---|
/// | number | a number with all its digits | an integer or a `DECIMAL` that can hold it; `float` and `double` round it |
/// | binary | an array of bytes | `binary` |
/// | set | an array | `LIST` |
///
/// When the change is converted to a `serde_json::Value`, for example by `json!`, a number with more digits than an
/// `f64` preserves becomes a string. Serializers other than JSON and the archive's encoders output the internal wrapper
/// that `serde_json` puts around a raw number.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlainChange(pub(super) TableChange<Item>);

impl Deref for PlainChange {
    type Target = TableChange<Item>;

    fn deref(&self) -> &TableChange<Item> {
        &self.0
    }
}

impl Serialize for PlainChange {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let TableChange { id, region, table, kind, is_expiry, changed_at, keys, old_image, new_image } = &self.0;
        let time = DateTime::from(*changed_at);
        let second = DateTime::from_secs(time.secs()).fmt(Format::DateTime).map_err(S::Error::custom)?;
        let time = format!("{}.{:06}Z", second.trim_end_matches('Z'), time.subsec_nanos() / 1_000);
        let mut change = serializer.serialize_struct("PlainChange", 9)?;
        change.serialize_field("id", id)?;
        change.serialize_field("region", region)?;
        change.serialize_field("table", table)?;
        change.serialize_field("kind", kind)?;
        change.serialize_field("is_expiry", is_expiry)?;
        change.serialize_field("changed_at", &time)?;
        change.serialize_field("keys", &sorted_attributes(keys))?;
        change.serialize_field("old_image", &old_image.as_deref().map(sorted_attributes))?;
        change.serialize_field("new_image", &new_image.as_deref().map(sorted_attributes))?;
        change.end()
    }
}

/// Wraps a map's attributes for serialization as plain JSON, sorted by name.
fn sorted_attributes(members: &HashMap<String, AttributeValue>) -> BTreeMap<&str, PlainAttribute<'_>> {
    members.iter().map(|(name, value)| (name.as_str(), PlainAttribute(value))).collect()
}

/// Serializes an attribute value without its DynamoDB type tag.
struct PlainAttribute<'a>(&'a AttributeValue);

impl Serialize for PlainAttribute<'_> {
    /// Serializes a DynamoDB attribute as its bare value, without the type tag. Numbers keep all their digits, and map
    /// keys are sorted.
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            AttributeValue::S(text) => serializer.serialize_str(text),
            AttributeValue::N(number) => ExactJsonNumber(number).serialize(serializer),
            AttributeValue::B(bytes) => bytes.serialize(serializer),
            AttributeValue::Bool(value) => serializer.serialize_bool(*value),
            AttributeValue::Null(_) => serializer.serialize_none(),
            AttributeValue::M(members) => sorted_attributes(members).serialize(serializer),
            AttributeValue::L(items) => serializer.collect_seq(items.iter().map(PlainAttribute)),
            AttributeValue::Ss(texts) => texts.serialize(serializer),
            AttributeValue::Ns(numbers) => serializer.collect_seq(numbers.iter().map(|number| ExactJsonNumber(number))),
            AttributeValue::Bs(binaries) => binaries.serialize(serializer),
        }
    }
}

/// Serializes the text of a DynamoDB number as a JSON number, without rounding it.
struct ExactJsonNumber<'a>(&'a str);

impl Serialize for ExactJsonNumber<'_> {
    /// Serializes a DynamoDB number with all its digits, as a raw JSON number. In a `serde_json::Value`, a number that
    /// no primitive can hold becomes a string.
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let number =
            Decimal::parse(self.0).ok_or_else(|| S::Error::custom(format_args!("{:?} is not a number", self.0)))?;
        // Serializing into a `Value` would parse a `RawValue`'s text again and round it to an `f64`. Use a lossless
        // primitive there instead, or else a string.
        if type_name::<S>() == type_name::<serde_json::value::Serializer>() {
            return match number.to_primitive() {
                Some(Primitive::Unsigned(number)) => serializer.serialize_u64(number),
                Some(Primitive::Signed(number)) => serializer.serialize_i64(number),
                Some(Primitive::Float(number)) => serializer.serialize_f64(number),
                None => serializer.serialize_str(self.0),
            };
        }
        RawValue::from_string(number.to_string()).map_err(S::Error::custom)?.serialize(serializer)
    }
}
