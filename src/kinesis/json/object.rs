//! Objects and texts that borrow from their JSON. `serde_derive` would write this, and add to every build.

use std::{borrow::Cow, fmt};

use serde_core::de::{Deserialize, Deserializer, Error, MapAccess, Visitor};

/// A value that the members of an object fill in.
pub(super) trait JsonMembers<'j>: Default {
    /// Reads or skips the value of the member with this name. Returns a bit of its own for a member that it knows.
    fn read_member<A: MapAccess<'j>>(&mut self, name: &[u8], value: &mut A) -> Result<u8, A::Error>;
}

/// An object whose names have no escapes, and which has no known member twice: parsers differ on which one counts.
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

/// A text, which is copied only if it has escapes.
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
