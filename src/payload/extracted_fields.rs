//! The fields of a log event.

use std::{iter, ops::Index, slice, vec};

use serde::{Serialize, Serializer};
use serde_json::{Map, Value};

/// The fields that a subscription filter has extracted from a [`LogEvent`](super::LogEvent), by name.
///
/// It serializes as a JSON object. Indexing gives `null` for a missing field, as it does for a [`Value`]. A lookup
/// takes time in proportion to the number of fields.
///
/// ```
/// use kinesis_stream::payload::LogEvent;
///
/// fn is_missing_page(event: &LogEvent) -> bool {
///     event.extracted_fields["status"] == "404"
/// }
/// ```
// A map would allocate over 600 bytes for each event that has a field.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExtractedFields(Box<[(String, Value)]>);

impl ExtractedFields {
    pub(super) fn new(fields: Map<String, Value>) -> Self {
        // `collect` would reserve room for four fields, and then reallocate.
        let mut exact = Vec::with_capacity(fields.len());
        exact.extend(fields);
        Self(exact.into())
    }

    /// Returns the value of the field `name`, if there is one.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&Value> {
        self.iter().find_map(|(field, value)| (field == name).then_some(value))
    }

    /// Returns an iterator over the names and values.
    #[must_use]
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&String, &Value)> {
        self.into_iter()
    }

    /// Returns the number of fields.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns `true` if there are no fields.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl Index<&str> for ExtractedFields {
    type Output = Value;

    fn index(&self, name: &str) -> &Value {
        self.get(name).unwrap_or(&Value::Null)
    }
}

impl<'a> IntoIterator for &'a ExtractedFields {
    type Item = (&'a String, &'a Value);
    type IntoIter = iter::Map<slice::Iter<'a, (String, Value)>, fn(&'a (String, Value)) -> Self::Item>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.iter().map(|(name, value)| (name, value))
    }
}

impl IntoIterator for ExtractedFields {
    type Item = (String, Value);
    type IntoIter = vec::IntoIter<(String, Value)>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_vec().into_iter()
    }
}

impl Serialize for ExtractedFields {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self)
    }
}
