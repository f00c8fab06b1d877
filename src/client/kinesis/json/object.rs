//! Deserializers for objects and strings that borrow from the JSON input. They are handwritten because `serde_derive`
//! would add to every build's compile time.

use std::{borrow::Cow, fmt};

use serde_core::de::{Deserialize, Deserializer, Error, MapAccess, Visitor};

/// A value that is populated from the members of a JSON object.
pub(super) trait JsonMembers<'j>: Default {
    /// Reads or skips the value of the member `name`. Returns a distinct bit for each known member, which is used to
    /// detect duplicates, and 0 for an unknown member.
    fn read_member<A: MapAccess<'j>>(&mut self, name: &[u8], value: &mut A) -> Result<u8, A::Error>;
}

/// Deserializes a JSON object into `T`. Member names must not contain escapes. A duplicate known member is an error,
/// because parsers differ on which occurrence wins.
pub(super) struct JsonObject<T>(pub(super) T);

impl<'j, T: JsonMembers<'j>> Deserialize<'j> for JsonObject<T> {
    fn deserialize<D: Deserializer<'j>>(json: D) -> Result<Self, D::Error> {
        json.deserialize_map(Self(T::default()))
    }
}

impl<'j, T: JsonMembers<'j>> Visitor<'j> for JsonObject<T> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    /// Passes each member of a JSON object to `read_member`, and fails if a known member occurs twice. `seen` has one
    /// bit per known member.
    fn visit_map<A: MapAccess<'j>>(mut self, mut members: A) -> Result<Self, A::Error> {
        let mut seen = 0;
        while let Some(name) = members.next_key()? {
            let member = self.0.read_member(name, &mut members)?;
            if seen & member != 0 {
                return Err(Error::custom("a member appears twice"));
            }
            seen |= member;
        }
        Ok(self)
    }
}

/// A JSON string, which is copied only if it contains escapes.
pub(super) struct JsonText<'j>(pub(super) Cow<'j, str>);

impl<'j> Deserialize<'j> for JsonText<'j> {
    fn deserialize<D: Deserializer<'j>>(json: D) -> Result<Self, D::Error> {
        json.deserialize_str(TextVisitor)
    }
}

struct TextVisitor;

impl<'j> Visitor<'j> for TextVisitor {
    type Value = JsonText<'j>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a text")
    }

    fn visit_borrowed_str<E: Error>(self, text: &'j str) -> Result<JsonText<'j>, E> {
        Ok(JsonText(text.into()))
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<JsonText<'j>, E> {
        Ok(JsonText(text.to_owned().into()))
    }
}
