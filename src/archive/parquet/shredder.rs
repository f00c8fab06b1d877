//! A serializer that follows the schema, and puts each value into its column.

use std::{
    collections::BTreeMap,
    fmt::Display,
    time::{SystemTime, UNIX_EPOCH},
};

use foldhash::HashMap;
use serde::{
    Serialize, Serializer,
    de::Deserialize,
    ser::{self, Impossible},
};
use serde_json::{Value, value::RawValue};

use super::{
    column::Column,
    leaf::{Leaf, Scalar},
    names::Naming,
    schema::{Node, Shape},
};
use crate::util::surrogates::replace_lone_surrogates;
use crate::util::truncate::truncate_to;

/// Why a value was not written. No text shows a value (X3).
#[derive(Debug, thiserror::Error)]
pub(super) enum Misfit {
    #[error("{0}")]
    Problem(String),
    /// An error of the value's `Serialize`, which lacks the name of the field.
    #[error("{0}")]
    Custom(String),
    /// The item spells the field with this path in two ways. It may fit if only the spelling of the schema counts.
    #[error("field `{0}` appears twice")]
    Ambiguous(String),
    /// Nothing was written, and the value may fit in the form that it has in JSON.
    #[error("it has a form that is not supported")]
    Indirect,
}

impl ser::Error for Misfit {
    fn custom<T: Display>(problem: T) -> Self {
        Self::Custom(problem.to_string())
    }
}

type Written = Result<(), Misfit>;

/// The place of one value in a row.
pub(super) struct RowSlot<'a> {
    node: &'a Node,
    columns: &'a mut [Column],
    repetition: i16,
    naming: &'a mut Naming,
}

impl<'a> RowSlot<'a> {
    pub(super) fn row(root: &'a Node, columns: &'a mut [Column], naming: &'a mut Naming) -> Self {
        Self { node: root, columns, repetition: 0, naming }
    }

    fn of<'b>(&'b mut self, node: &'b Node, repetition: i16) -> RowSlot<'b> {
        RowSlot { node, columns: self.columns, repetition, naming: self.naming }
    }

    #[inline]
    pub(super) fn write(mut self, value: &(impl Serialize + ?Sized)) -> Written {
        if let Shape::Leaf(Leaf::Json) = self.node.shape {
            let json = serde_json::to_string(value).map_err(|error| self.problem(error))?;
            return if json == "null" { self.null() } else { self.scalar(Scalar::Text(&json)) };
        }
        match value.serialize(self.of(self.node, self.repetition)) {
            Err(Misfit::Indirect) => {
                let json = serde_json::to_string(value).map_err(|error| self.problem(error))?;
                // A `RawValue` may hold half a surrogate pair, which `payload::json` tolerates.
                let mended = replace_lone_surrogates(json.as_bytes()).and_then(|mended| String::from_utf8(mended).ok());
                self.write_json(&mended.unwrap_or(json))
            }
            Err(Misfit::Custom(problem)) => Err(self.problem(problem)),
            written => written,
        }
    }

    /// Takes one level apart, so that a number and the value of a JSON column keep their text.
    fn write_json(mut self, json: &str) -> Written {
        let (shape, first) = (&self.node.shape, json.bytes().next().unwrap_or_default());
        match (shape, first) {
            (_, b'-' | b'0'..=b'9') => self.scalar(Scalar::Number(json)),
            (Shape::Leaf(Leaf::Binary), b'[') => self.scalar(Scalar::Bytes(&self.parse::<Vec<u8>>(json)?)),
            (Shape::Leaf(Leaf::Timestamp(_) | Leaf::LocalTime(_)), b'{') => {
                let time = self.parse::<SystemTime>(json)?.duration_since(UNIX_EPOCH).map_err(|_| self.mismatch())?;
                self.scalar(Scalar::Time(time.as_nanos().cast_signed()))
            }
            (Shape::List(..), b'[') => self.parse::<Vec<&RawValue>>(json)?.serialize(self),
            (Shape::Group(..) | Shape::Map(..), b'{') => {
                self.parse::<BTreeMap<String, &RawValue>>(json)?.serialize(self)
            }
            (_, b'[' | b'{') => Err(self.mismatch()),
            _ => self.parse::<Value>(json)?.serialize(self),
        }
    }

    fn parse<'j, T: Deserialize<'j>>(&self, json: &'j str) -> Result<T, Misfit> {
        serde_json::from_str(json).map_err(|_| self.mismatch())
    }

    #[inline]
    fn scalar(&mut self, value: Scalar<'_>) -> Written {
        let Shape::Leaf(leaf) = self.node.shape else { return Err(self.mismatch()) };
        let stored = leaf.store(value).ok_or_else(|| self.mismatch())?;
        self.columns[self.node.columns.start].push((self.node.definition, self.repetition), stored);
        Ok(())
    }

    fn null(&mut self) -> Written {
        if !self.node.is_optional {
            return Err(self.problem("it is required, but null or missing"));
        }
        self.end_at(self.node.definition - 1);
        Ok(())
    }

    /// Notes in every column below that nothing is defined beyond this level.
    fn end_at(&mut self, definition: i16) {
        for column in &mut self.columns[self.node.columns.clone()] {
            column.push_null((definition, self.repetition));
        }
    }

    fn compound(self, is_sequence: bool) -> Result<Compound<'a>, Misfit> {
        match (&self.node.shape, is_sequence) {
            (Shape::List(..), true) | (Shape::Group(..) | Shape::Map(..), false) => {
                Ok(Compound { slot: self, count: 0, seen: Vec::new(), field: None, spelling: None, misfit: None })
            }
            _ => Err(Misfit::Indirect),
        }
    }

    #[cold]
    fn mismatch(&self) -> Misfit {
        self.problem(match &self.node.shape {
            Shape::Leaf(leaf) => format!("expected {}", leaf.expects()),
            Shape::List(..) => "expected a sequence".into(),
            Shape::Group(..) | Shape::Map(..) => "expected a struct or a map".into(),
        })
    }

    #[cold]
    fn problem(&self, problem: impl Display) -> Misfit {
        Misfit::Problem(match &*self.node.path {
            "" => problem.to_string(),
            path => format!("field `{path}`: {problem}"),
        })
    }
}

/// A group, a list or a map that is being written.
pub(super) struct Compound<'a> {
    slot: RowSlot<'a>,
    /// The entries so far. In a group: the fields that came in the order of the schema.
    count: usize,
    /// The fields of a group that came, once one has come out of order.
    seen: Vec<bool>,
    /// The field whose key came last. None if it is ignored.
    field: Option<&'a Node>,
    /// The key that came last, if the schema spells it in another way.
    spelling: Option<String>,
    /// Why the value of such a key does not fit. That counts only if the spelling of the schema does not follow.
    misfit: Option<String>,
}

impl<'a> Compound<'a> {
    /// The slot of a node in the current entry.
    fn entry<'b>(&'b mut self, node: &'b Node, repeats_at: i16) -> RowSlot<'b> {
        let repetition = if self.count == 0 { self.slot.repetition } else { repeats_at };
        self.slot.of(node, repetition)
    }

    #[inline]
    fn name(&mut self, name: &str, fields: &'a [Node], by_name: &HashMap<String, usize>) -> Written {
        if let Some(next) = fields.get(self.count).filter(|next| self.seen.is_empty() && next.name == name) {
            (self.field, self.count) = (Some(next), self.count + 1);
            return Ok(());
        }
        // Query engines ignore the case of a name, so schemas are often written in lower case.
        let in_lower_case = || name.contains(char::is_uppercase).then(|| by_name.get(&name.to_lowercase()))?;
        let found = by_name.get(name).or_else(in_lower_case).map(|index| (index, &fields[*index]));
        let is_exact_only = |field: &Node| self.slot.naming.exact_only.contains(&field.path);
        let Some((index, field)) = found.filter(|(_, field)| field.name == name || !is_exact_only(field)) else {
            self.field = None;
            return self.unknown(name, found.map(|(_, field)| field));
        };
        let may_be_respelt = !is_exact_only(field);
        (self.field, self.spelling) = (Some(field), (field.name != name).then(|| name.to_owned()));
        if self.seen.is_empty() {
            self.seen = (0..fields.len()).map(|index| index < self.count).collect();
        }
        match std::mem::replace(&mut self.seen[*index], true) {
            true if may_be_respelt => Err(Misfit::Ambiguous(field.path.clone())),
            true => Err(self.slot.problem(format_args!("`{name}` appears twice"))),
            false => Ok(()),
        }
    }

    /// `alike` differs from the name in case alone, and the item has another spelling of it too.
    fn unknown(&mut self, name: &str, alike: Option<&Node>) -> Written {
        if self.slot.naming.ignores_unknown {
            self.slot.naming.ignore(name);
            return Ok(());
        }
        let name = truncate_to(name, 100);
        Err(self.slot.problem(match alike {
            Some(alike) => format!("`{name}` is a second spelling of `{}`; rename one of them", alike.name),
            None => format!("the schema lacks `{name}`; add it, or set ignore_unknown_fields()"),
        }))
    }

    fn key(&mut self, key: &(impl Serialize + ?Sized)) -> Written {
        match &self.slot.node.shape {
            // JSON has a number as a string if it is a key.
            Shape::Map(entry, repeats_at) => self.entry(&entry[0], *repeats_at).write(key).or_else(|misfit| {
                let Ok(Value::String(text)) = serde_json::to_value(key) else { return Err(misfit) };
                self.entry(&entry[0], *repeats_at).scalar(Scalar::Number(&text))
            }),
            Shape::Group(fields, by_name) => match serde_json::to_value(key) {
                Ok(Value::String(name)) => self.name(&name, fields, by_name),
                _ => Err(self.slot.problem("expected strings as keys")),
            },
            Shape::List(..) | Shape::Leaf(_) => Err(self.slot.mismatch()),
        }
    }

    #[inline]
    fn value(&mut self, value: &(impl Serialize + ?Sized)) -> Written {
        let (node, repeats_at) = match &self.slot.node.shape {
            Shape::Map(entry, repeats_at) => (&entry[1], *repeats_at),
            Shape::List(element, repeats_at) => (&**element, *repeats_at),
            Shape::Group(..) | Shape::Leaf(_) => return self.field_value(value),
        };
        self.entry(node, repeats_at).write(value)?;
        self.count += 1;
        Ok(())
    }

    #[inline]
    fn field_value(&mut self, value: &(impl Serialize + ?Sized)) -> Written {
        let Some(field) = self.field else { return Ok(()) };
        match (self.slot.of(field, self.slot.repetition).write(value), self.spelling.take()) {
            (Err(Misfit::Problem(problem)), Some(spelling)) => {
                let name = &field.name;
                self.misfit.get_or_insert_with(|| format!("{problem} (the item spells `{name}` as `{spelling}`)"));
                Ok(())
            }
            (written, _) => written,
        }
    }

    fn finish(mut self) -> Written {
        if let Some(problem) = self.misfit {
            return Err(Misfit::Problem(problem));
        }
        let node = self.slot.node;
        let Shape::Group(fields, _) = &node.shape else {
            if self.count == 0 {
                self.slot.end_at(node.definition);
            } else if matches!(node.shape, Shape::Map(..))
                && self.slot.columns[node.columns.start].repeats_in_last(self.count)
            {
                return Err(self.slot.problem("a key appears twice"));
            }
            return Ok(());
        };
        let rest = fields.iter().enumerate().skip(self.count);
        let mut missing = rest.filter(|(index, _)| self.seen.get(*index) != Some(&true));
        missing.try_for_each(|(_, field)| self.slot.of(field, self.slot.repetition).null())
    }
}

macro_rules! scalars {
    ($($method:ident($type:ty) => $variant:ident,)*) => {$(
        #[inline]
        fn $method(mut self, value: $type) -> Written {
            self.scalar(Scalar::$variant(value.into()))
        }
    )*};
}

impl<'a> Serializer for RowSlot<'a> {
    type Ok = ();
    type Error = Misfit;
    type SerializeSeq = Compound<'a>;
    type SerializeMap = Compound<'a>;
    type SerializeStruct = Compound<'a>;
    type SerializeTuple = Compound<'a>;
    type SerializeTupleStruct = Compound<'a>;
    type SerializeTupleVariant = Impossible<(), Misfit>;
    type SerializeStructVariant = Impossible<(), Misfit>;

    scalars! {
        serialize_bool(bool) => Boolean,
        serialize_i8(i8) => Whole,
        serialize_i16(i16) => Whole,
        serialize_i32(i32) => Whole,
        serialize_i64(i64) => Whole,
        serialize_i128(i128) => Whole,
        serialize_u8(u8) => Whole,
        serialize_u16(u16) => Whole,
        serialize_u32(u32) => Whole,
        serialize_u64(u64) => Whole,
        serialize_f64(f64) => Real,
        serialize_str(&str) => Text,
        serialize_bytes(&[u8]) => Bytes,
    }

    fn serialize_f32(mut self, value: f32) -> Written {
        match self.node.shape {
            // Widened, 19.99 would have many more digits.
            Shape::Leaf(Leaf::Decimal { .. }) => self.scalar(Scalar::Number(&value.to_string())),
            _ => self.scalar(Scalar::Real(value.into())),
        }
    }

    fn serialize_u128(mut self, value: u128) -> Written {
        self.scalar(Scalar::Whole(value.try_into().map_err(|_| self.mismatch())?))
    }

    fn serialize_char(self, value: char) -> Written {
        self.serialize_str(value.encode_utf8(&mut [0; 4]))
    }

    fn serialize_none(mut self) -> Written {
        self.null()
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Written {
        self.write(value)
    }

    fn serialize_unit(mut self) -> Written {
        self.null()
    }

    fn serialize_unit_struct(mut self, _: &'static str) -> Written {
        self.null()
    }

    fn serialize_unit_variant(self, _: &'static str, _: u32, variant: &'static str) -> Written {
        self.serialize_str(variant)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &'static str, value: &T) -> Written {
        self.write(value)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        _: u32,
        _: &'static str,
        _: &T,
    ) -> Written {
        Err(Misfit::Indirect)
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Compound<'a>, Misfit> {
        self.compound(true)
    }

    fn serialize_map(self, _: Option<usize>) -> Result<Compound<'a>, Misfit> {
        self.compound(false)
    }

    #[inline]
    fn serialize_struct(self, name: &'static str, _: usize) -> Result<Compound<'a>, Misfit> {
        // A `RawValue` has such a name, and only serde_json knows what it holds.
        if name.starts_with('$') { Err(Misfit::Indirect) } else { self.compound(false) }
    }

    fn serialize_tuple(self, _: usize) -> Result<Self::SerializeTuple, Misfit> {
        self.compound(true)
    }

    fn serialize_tuple_struct(self, _: &'static str, _: usize) -> Result<Self::SerializeTupleStruct, Misfit> {
        self.compound(true)
    }

    fn serialize_tuple_variant(
        self,
        _: &'static str,
        _: u32,
        _: &'static str,
        _: usize,
    ) -> Result<Self::SerializeTupleVariant, Misfit> {
        Err(Misfit::Indirect)
    }

    fn serialize_struct_variant(
        self,
        _: &'static str,
        _: u32,
        _: &'static str,
        _: usize,
    ) -> Result<Self::SerializeStructVariant, Misfit> {
        Err(Misfit::Indirect)
    }
}

macro_rules! sequences {
    ($($trait:ident::$method:ident),*) => {$(
        impl ser::$trait for Compound<'_> {
            type Ok = ();
            type Error = Misfit;

            fn $method<T: Serialize + ?Sized>(&mut self, value: &T) -> Written {
                self.value(value)
            }

            fn end(self) -> Written {
                self.finish()
            }
        }
    )*};
}

sequences!(SerializeSeq::serialize_element, SerializeTuple::serialize_element, SerializeTupleStruct::serialize_field);

impl ser::SerializeMap for Compound<'_> {
    type Ok = ();
    type Error = Misfit;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Written {
        self.key(key)
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Written {
        self.value(value)
    }

    fn end(self) -> Written {
        self.finish()
    }
}

impl ser::SerializeStruct for Compound<'_> {
    type Ok = ();
    type Error = Misfit;

    #[inline]
    fn serialize_field<T: Serialize + ?Sized>(&mut self, name: &'static str, value: &T) -> Written {
        match &self.slot.node.shape {
            Shape::Group(fields, by_name) => self.name(name, fields, by_name)?,
            _ => self.key(name)?,
        }
        self.value(value)
    }

    fn end(self) -> Written {
        self.finish()
    }
}
