//! Converts an item to the user's type without loss.
//!
//! `serde_dynamo`'s own conversion rounds numbers when the target type accepts any value (`deserialize_any`). It also
//! cannot convert a number to a `String` or a `u128`, or bytes to a `Vec<u8>` or a `Value`.

use std::collections::{HashMap, hash_map};

use serde::{
    de::{
        DeserializeOwned, DeserializeSeed, Deserializer, Error as _, IntoDeserializer, MapAccess, Visitor,
        value::{Error, MapAccessDeserializer, SeqDeserializer},
    },
    forward_to_deserialize_any,
};
use serde_dynamo::{AttributeValue, Item};

use super::number::{Decimal, Primitive};

pub(super) fn from_item<T: DeserializeOwned>(item: &Item) -> Result<T, Error> {
    T::deserialize(AttributeDeserializer::Map(item))
}

/// A serde deserializer for an attribute value, a member of a set, or an attribute name.
#[derive(Clone, Copy)]
enum AttributeDeserializer<'a> {
    Text(&'a str),
    /// An attribute name. As in JSON, a map key can be deserialized as a number.
    Name(&'a str),
    Number(&'a str),
    Bytes(&'a [u8]),
    Bool(bool),
    Null,
    Map(&'a HashMap<String, AttributeValue>),
    List(&'a [AttributeValue]),
    Texts(&'a [String]),
    Numbers(&'a [String]),
    Binaries(&'a [Vec<u8>]),
}

impl<'a> From<&'a AttributeValue> for AttributeDeserializer<'a> {
    /// Borrows a DynamoDB attribute as a serde deserializer, which converts it to the user's type.
    fn from(value: &'a AttributeValue) -> Self {
        match value {
            AttributeValue::S(text) => Self::Text(text),
            AttributeValue::N(number) => Self::Number(number),
            AttributeValue::B(bytes) => Self::Bytes(bytes),
            AttributeValue::Bool(value) => Self::Bool(*value),
            AttributeValue::Null(_) => Self::Null,
            AttributeValue::M(members) => Self::Map(members),
            AttributeValue::L(items) => Self::List(items),
            AttributeValue::Ss(texts) => Self::Texts(texts),
            AttributeValue::Ns(numbers) => Self::Numbers(numbers),
            AttributeValue::Bs(binaries) => Self::Binaries(binaries),
        }
    }
}

fn parse_decimal(text: &str) -> Result<Decimal, Error> {
    Decimal::parse(text).ok_or_else(|| Error::custom(format_args!("{text:?} is not a number")))
}

/// Passes `items` to `visitor` as a serde sequence, for a DynamoDB list, set or binary value.
fn visit_sequence<'de, V: Visitor<'de>>(
    items: impl Iterator<Item = impl IntoDeserializer<'de>>,
    visitor: V,
) -> Result<V::Value, Error> {
    SeqDeserializer::new(items).deserialize_any(visitor)
}

/// Implements the numeric `deserialize_*` methods. Each entry gives the method, the matching visitor method, the
/// numeric type, and a predicate that the parsed value must satisfy.
macro_rules! numbers {
    ($($method:ident $visit:ident $kind:ty: $fits:expr,)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            let (Self::Number(text) | Self::Name(text)) = self else { return self.deserialize_any(visitor) };
            match parse_decimal(text)?.to_string().parse::<$kind>().ok().filter($fits) {
                Some(number) => visitor.$visit(number),
                None => Err(Error::custom(format_args!("{text} does not fit {}", stringify!($kind)))),
            }
        }
    )*};
}

impl<'de> Deserializer<'de> for AttributeDeserializer<'_> {
    type Error = Error;

    /// Passes a DynamoDB attribute to `visitor` in its natural form. A number that no `u64`, `i64` or `f64` holds
    /// exactly is passed as a string, so that it is never rounded.
    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self {
            Self::Text(text) | Self::Name(text) => visitor.visit_str(text),
            Self::Number(text) => match parse_decimal(text)?.to_primitive() {
                Some(Primitive::Unsigned(number)) => visitor.visit_u64(number),
                Some(Primitive::Signed(number)) => visitor.visit_i64(number),
                Some(Primitive::Float(number)) => visitor.visit_f64(number),
                None => visitor.visit_str(text),
            },
            Self::Bytes(bytes) => visit_sequence(bytes.iter().copied(), visitor),
            Self::Bool(value) => visitor.visit_bool(value),
            Self::Null => visitor.visit_unit(),
            Self::Map(members) => visitor.visit_map(ItemAccess { rest: members.iter(), current: None }),
            Self::List(items) => visit_sequence(items.iter().map(Self::from), visitor),
            Self::Texts(texts) => visit_sequence(texts.iter().map(|text| Self::Text(text)), visitor),
            Self::Numbers(numbers) => visit_sequence(numbers.iter().map(|number| Self::Number(number)), visitor),
            Self::Binaries(binaries) => visit_sequence(binaries.iter().map(|bytes| Self::Bytes(bytes)), visitor),
        }
    }

    numbers! {
        deserialize_u8 visit_u8 u8: |_| true,
        deserialize_u16 visit_u16 u16: |_| true,
        deserialize_u32 visit_u32 u32: |_| true,
        deserialize_u64 visit_u64 u64: |_| true,
        deserialize_u128 visit_u128 u128: |_| true,
        deserialize_i8 visit_i8 i8: |_| true,
        deserialize_i16 visit_i16 i16: |_| true,
        deserialize_i32 visit_i32 i32: |_| true,
        deserialize_i64 visit_i64 i64: |_| true,
        deserialize_i128 visit_i128 i128: |_| true,
        deserialize_f32 visit_f32 f32: |number| number.is_finite(),
        deserialize_f64 visit_f64 f64: |number| number.is_finite(),
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if let Self::Number(text) = self { visitor.visit_str(text) } else { self.deserialize_any(visitor) }
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_str(visitor)
    }

    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if let Self::Bytes(bytes) = self { visitor.visit_bytes(bytes) } else { self.deserialize_any(visitor) }
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_bytes(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if let Self::Null = self { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &'static str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    /// Deserializes an externally tagged enum from a DynamoDB attribute: a string names a unit variant, and a map with
    /// one entry holds a variant with its data.
    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        match self {
            Self::Text(variant) | Self::Name(variant) => visitor.visit_enum(variant.into_deserializer()),
            Self::Map(members) if members.len() == 1 => {
                visitor.visit_enum(MapAccessDeserializer::new(ItemAccess { rest: members.iter(), current: None }))
            }
            _ => self.deserialize_any(visitor),
        }
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    forward_to_deserialize_any! { bool char unit unit_struct seq tuple tuple_struct map struct identifier }
}

impl IntoDeserializer<'_> for AttributeDeserializer<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

/// A `MapAccess` over the attributes of an item or map. It prefixes a value's error with the attribute's name.
struct ItemAccess<'a> {
    rest: hash_map::Iter<'a, String, AttributeValue>,
    current: Option<(&'a String, &'a AttributeValue)>,
}

impl<'de> MapAccess<'de> for ItemAccess<'_> {
    type Error = Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, Error> {
        self.current = self.rest.next();
        self.current.map(|(name, _)| seed.deserialize(AttributeDeserializer::Name(name))).transpose()
    }

    /// Deserializes the value of the attribute whose name was read last, and prefixes any error with that name.
    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Error> {
        let (name, value) = self.current.take().ok_or_else(|| Error::custom("a value is read before its key"))?;
        seed.deserialize(AttributeDeserializer::from(value))
            .map_err(|cause| Error::custom(format_args!("{name:?}: {cause}")))
    }
}
