//! A serde serializer that walks the schema and appends each value to its column, which Parquet calls shredding.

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
    leaf::{LeafType, Scalar},
    names::FieldMatcher,
    schema::{SchemaNode, SchemaNodeKind},
};
use crate::util::surrogates::replace_lone_surrogates;
use crate::util::truncate::truncate_to;

/// The reason why a value could not be written. The messages never include a value, so they are safe to log (X3).
#[derive(Debug, thiserror::Error)]
pub(super) enum ConversionError {
    #[error("{0}")]
    Invalid(String),
    /// An error from the value's `Serialize` implementation. It does not include the field name yet.
    #[error("{0}")]
    Custom(String),
    /// The item spells the field at this path in two ways. A retry that matches only the schema's spelling may succeed.
    #[error("field `{0}` appears twice")]
    Ambiguous(String),
    /// The value cannot be written directly, but its JSON form may match the schema. Nothing has been written.
    #[error("it has a form that is not supported")]
    NeedsJsonFallback,
}

impl ser::Error for ConversionError {
    fn custom<T: Display>(problem: T) -> Self {
        Self::Custom(problem.to_string())
    }
}

type ShredResult = Result<(), ConversionError>;

/// Serializes one value into the columns of its schema node.
pub(super) struct ValueShredder<'a> {
    node: &'a SchemaNode,
    columns: &'a mut [Column],
    repetition: i16,
    matcher: &'a mut FieldMatcher,
}

impl<'a> ValueShredder<'a> {
    pub(super) fn for_row(root: &'a SchemaNode, columns: &'a mut [Column], matcher: &'a mut FieldMatcher) -> Self {
        Self { node: root, columns, repetition: 0, matcher }
    }

    fn for_node<'b>(&'b mut self, node: &'b SchemaNode, repetition: i16) -> ValueShredder<'b> {
        ValueShredder { node, columns: self.columns, repetition, matcher: self.matcher }
    }

    /// Writes `value` to this node's columns. A JSON column gets the value's JSON text. A value that cannot be
    /// serialized directly, such as a `RawValue`, is converted to JSON and written from that form.
    #[inline]
    pub(super) fn write(mut self, value: &(impl Serialize + ?Sized)) -> ShredResult {
        if let SchemaNodeKind::Leaf(LeafType::Json) = self.node.kind {
            let json = serde_json::to_string(value).map_err(|error| self.field_error(error))?;
            return if json == "null" { self.write_null() } else { self.write_scalar(Scalar::Text(&json)) };
        }
        match value.serialize(self.for_node(self.node, self.repetition)) {
            Err(ConversionError::NeedsJsonFallback) => {
                let json = serde_json::to_string(value).map_err(|error| self.field_error(error))?;
                // A `RawValue` may contain a lone surrogate, because `payload::json` tolerates lone surrogates.
                let repaired =
                    replace_lone_surrogates(json.as_bytes()).and_then(|repaired| String::from_utf8(repaired).ok());
                self.write_json(&repaired.unwrap_or(json))
            }
            Err(ConversionError::Custom(problem)) => Err(self.field_error(problem)),
            result => result,
        }
    }

    /// Writes a value that is given as JSON text. Parses only one level at a time, so that nested numbers and the
    /// values of JSON columns keep their exact text.
    fn write_json(mut self, json: &str) -> ShredResult {
        let (shape, first) = (&self.node.kind, json.bytes().next().unwrap_or_default());
        match (shape, first) {
            (_, b'-' | b'0'..=b'9') => self.write_scalar(Scalar::JsonNumber(json)),
            (SchemaNodeKind::Leaf(LeafType::Binary), b'[') => {
                self.write_scalar(Scalar::Bytes(&self.parse::<Vec<u8>>(json)?))
            }
            (SchemaNodeKind::Leaf(LeafType::Timestamp(_) | LeafType::LocalTime(_)), b'{') => {
                let time =
                    self.parse::<SystemTime>(json)?.duration_since(UNIX_EPOCH).map_err(|_| self.type_mismatch())?;
                self.write_scalar(Scalar::Time(time.as_nanos().cast_signed()))
            }
            (SchemaNodeKind::List(..), b'[') => self.parse::<Vec<&RawValue>>(json)?.serialize(self),
            (SchemaNodeKind::Group(..) | SchemaNodeKind::Map(..), b'{') => {
                self.parse::<BTreeMap<String, &RawValue>>(json)?.serialize(self)
            }
            (_, b'[' | b'{') => Err(self.type_mismatch()),
            _ => self.parse::<Value>(json)?.serialize(self),
        }
    }

    fn parse<'j, T: Deserialize<'j>>(&self, json: &'j str) -> Result<T, ConversionError> {
        serde_json::from_str(json).map_err(|_| self.type_mismatch())
    }

    /// Converts `value` to the type of this node's Parquet column and appends it. Fails if the node is not a leaf, or
    /// if the column does not accept the value.
    #[inline]
    fn write_scalar(&mut self, value: Scalar<'_>) -> ShredResult {
        let SchemaNodeKind::Leaf(leaf) = self.node.kind else { return Err(self.type_mismatch()) };
        let stored = leaf.convert(value).ok_or_else(|| self.type_mismatch())?;
        self.columns[self.node.columns.start].push((self.node.definition_level, self.repetition), stored);
        Ok(())
    }

    /// Writes a null for this node, or fails if the node is required.
    fn write_null(&mut self) -> ShredResult {
        if !self.node.is_optional {
            return Err(self.field_error("it is required, but null or missing"));
        }
        self.push_nulls(self.node.definition_level - 1);
        Ok(())
    }

    /// Appends a null with this definition level to every column under this node.
    fn push_nulls(&mut self, definition: i16) {
        for column in &mut self.columns[self.node.columns.clone()] {
            column.push_null((definition, self.repetition));
        }
    }

    /// Starts writing a sequence if `is_sequence` is set, and otherwise a struct or a map. Returns `NeedsJsonFallback`
    /// if the schema node has a different shape.
    fn start_compound(self, is_sequence: bool) -> Result<CompoundShredder<'a>, ConversionError> {
        match (&self.node.kind, is_sequence) {
            (SchemaNodeKind::List(..), true) | (SchemaNodeKind::Group(..) | SchemaNodeKind::Map(..), false) => {
                Ok(CompoundShredder {
                    shredder: self,
                    count: 0,
                    seen: Vec::new(),
                    current_field: None,
                    alternate_spelling: None,
                    deferred_error: None,
                })
            }
            _ => Err(ConversionError::NeedsJsonFallback),
        }
    }

    /// Returns the error for a value that does not fit this Parquet schema node. The message names the field and what
    /// it accepts, but not the value.
    #[cold]
    fn type_mismatch(&self) -> ConversionError {
        self.field_error(match &self.node.kind {
            SchemaNodeKind::Leaf(leaf) => format!("expected {}", leaf.describe_expected()),
            SchemaNodeKind::List(..) => "expected a sequence".into(),
            SchemaNodeKind::Group(..) | SchemaNodeKind::Map(..) => "expected a struct or a map".into(),
        })
    }

    /// Returns an `Invalid` error with `problem`, prefixed with this node's field path unless the node is the schema's
    /// root.
    #[cold]
    fn field_error(&self, problem: impl Display) -> ConversionError {
        ConversionError::Invalid(match &*self.node.path {
            "" => problem.to_string(),
            path => format!("field `{path}`: {problem}"),
        })
    }
}

/// Serializes the entries of a group, a list or a map.
pub(super) struct CompoundShredder<'a> {
    shredder: ValueShredder<'a>,
    /// The number of entries written so far. For a group, the number of leading fields that arrived in schema order.
    count: usize,
    /// For a group, whether each field has arrived. Empty as long as the fields arrive in schema order and spelling.
    seen: Vec<bool>,
    /// The schema field for the most recent key, or `None` if that key is ignored.
    current_field: Option<&'a SchemaNode>,
    /// The most recent key, if its case differs from the schema's spelling.
    alternate_spelling: Option<String>,
    /// The first error for a value whose key had an alternate spelling. It is reported at the end of the group, because
    /// the schema's spelling may still follow and take precedence.
    deferred_error: Option<String>,
}

impl<'a> CompoundShredder<'a> {
    /// Returns a shredder for `node` in the current list or map entry. The first entry inherits the parent's repetition
    /// level, and later entries use `entry_repetition`.
    fn entry_shredder<'b>(&'b mut self, node: &'b SchemaNode, entry_repetition: i16) -> ValueShredder<'b> {
        let repetition = if self.count == 0 { self.shredder.repetition } else { entry_repetition };
        self.shredder.for_node(node, repetition)
    }

    /// Sets `current_field` to the group's field for the key `name`, so that the next value is written to it.
    ///
    /// Fields in schema order take a fast path. Other names are looked up as written, and then in lower case. Returns
    /// `Ambiguous` if the field has already been set, so that `Parquet::add` retries the row with case-sensitive
    /// matching for that field. If the field is set twice in that retry too, the error is `Invalid`.
    #[inline]
    fn select_field(&mut self, name: &str, fields: &'a [SchemaNode], by_name: &HashMap<String, usize>) -> ShredResult {
        if let Some(next) = fields.get(self.count).filter(|next| self.seen.is_empty() && next.name == name) {
            (self.current_field, self.count) = (Some(next), self.count + 1);
            return Ok(());
        }
        // Query engines treat names as case-insensitive, so schemas are often written in lower case.
        let in_lower_case = || name.contains(char::is_uppercase).then(|| by_name.get(&name.to_lowercase()))?;
        let found = by_name.get(name).or_else(in_lower_case).map(|index| (index, &fields[*index]));
        let is_case_sensitive = |field: &SchemaNode| self.shredder.matcher.case_sensitive_paths.contains(&field.path);
        let Some((index, field)) = found.filter(|(_, field)| field.name == name || !is_case_sensitive(field)) else {
            self.current_field = None;
            return self.on_unknown_field(name, found.map(|(_, field)| field));
        };
        let is_case_insensitive = !is_case_sensitive(field);
        (self.current_field, self.alternate_spelling) = (Some(field), (field.name != name).then(|| name.to_owned()));
        if self.seen.is_empty() {
            self.seen = (0..fields.len()).map(|index| index < self.count).collect();
        }
        match std::mem::replace(&mut self.seen[*index], true) {
            true if is_case_insensitive => Err(ConversionError::Ambiguous(field.path.clone())),
            true => Err(self.shredder.field_error(format_args!("`{name}` appears twice"))),
            false => Ok(()),
        }
    }

    /// Handles a key that matches no schema field: records it if unknown fields are ignored, and fails otherwise.
    ///
    /// `similar` is a field whose name differs from `name` only in case, but which did not match because the item also
    /// has another spelling of it.
    fn on_unknown_field(&mut self, name: &str, similar: Option<&SchemaNode>) -> ShredResult {
        if self.shredder.matcher.ignores_unknown {
            self.shredder.matcher.record_ignored(name);
            return Ok(());
        }
        let name = truncate_to(name, 100);
        Err(self.shredder.field_error(match similar {
            Some(similar) => format!("`{name}` is a second spelling of `{}`; rename one of them", similar.name),
            None => format!("the schema lacks `{name}`; add it, or set ignore_unknown_fields()"),
        }))
    }

    /// Writes the key of a map entry, or selects the field that the key names if this node is a group.
    fn write_key(&mut self, key: &(impl Serialize + ?Sized)) -> ShredResult {
        match &self.shredder.node.kind {
            // JSON writes a numeric key as a string, so retry a string key as a number if it does not fit.
            SchemaNodeKind::Map(entry, entry_repetition) => {
                self.entry_shredder(&entry[0], *entry_repetition).write(key).or_else(|error| {
                    let Ok(Value::String(text)) = serde_json::to_value(key) else { return Err(error) };
                    self.entry_shredder(&entry[0], *entry_repetition).write_scalar(Scalar::JsonNumber(&text))
                })
            }
            SchemaNodeKind::Group(fields, by_name) => match serde_json::to_value(key) {
                Ok(Value::String(name)) => self.select_field(&name, fields, by_name),
                _ => Err(self.shredder.field_error("expected strings as keys")),
            },
            SchemaNodeKind::List(..) | SchemaNodeKind::Leaf(_) => Err(self.shredder.type_mismatch()),
        }
    }

    /// Writes the next list element, the value for the last map key, or the value of the selected group field.
    #[inline]
    fn write_value(&mut self, value: &(impl Serialize + ?Sized)) -> ShredResult {
        let (node, entry_repetition) = match &self.shredder.node.kind {
            SchemaNodeKind::Map(entry, entry_repetition) => (&entry[1], *entry_repetition),
            SchemaNodeKind::List(element, entry_repetition) => (&**element, *entry_repetition),
            SchemaNodeKind::Group(..) | SchemaNodeKind::Leaf(_) => return self.write_field_value(value),
        };
        self.entry_shredder(node, entry_repetition).write(value)?;
        self.count += 1;
        Ok(())
    }

    /// Writes the value of the selected group field, or skips it if the field is ignored. If the key had an alternate
    /// spelling, a conversion error is deferred until `finish`.
    #[inline]
    fn write_field_value(&mut self, value: &(impl Serialize + ?Sized)) -> ShredResult {
        let Some(field) = self.current_field else { return Ok(()) };
        match (self.shredder.for_node(field, self.shredder.repetition).write(value), self.alternate_spelling.take()) {
            (Err(ConversionError::Invalid(problem)), Some(spelling)) => {
                let name = &field.name;
                self.deferred_error
                    .get_or_insert_with(|| format!("{problem} (the item spells `{name}` as `{spelling}`)"));
                Ok(())
            }
            (result, _) => result,
        }
    }

    /// Completes the group, list or map, and returns any deferred error.
    ///
    /// Writes nulls for a group's missing fields, marks a list or a map without entries as empty, and checks a map for
    /// duplicate keys.
    fn finish(mut self) -> ShredResult {
        if let Some(problem) = self.deferred_error {
            return Err(ConversionError::Invalid(problem));
        }
        let node = self.shredder.node;
        let SchemaNodeKind::Group(fields, _) = &node.kind else {
            if self.count == 0 {
                self.shredder.push_nulls(node.definition_level);
            } else if matches!(node.kind, SchemaNodeKind::Map(..))
                && self.shredder.columns[node.columns.start].has_duplicates_in_last(self.count)
            {
                return Err(self.shredder.field_error("a key appears twice"));
            }
            return Ok(());
        };
        let rest = fields.iter().enumerate().skip(self.count);
        let mut missing = rest.filter(|(index, _)| self.seen.get(*index) != Some(&true));
        missing.try_for_each(|(_, field)| self.shredder.for_node(field, self.shredder.repetition).write_null())
    }
}

macro_rules! scalars {
    ($($method:ident($type:ty) => $variant:ident,)*) => {$(
        #[inline]
        fn $method(mut self, value: $type) -> ShredResult {
            self.write_scalar(Scalar::$variant(value.into()))
        }
    )*};
}

impl<'a> Serializer for ValueShredder<'a> {
    type Ok = ();
    type Error = ConversionError;
    type SerializeSeq = CompoundShredder<'a>;
    type SerializeMap = CompoundShredder<'a>;
    type SerializeStruct = CompoundShredder<'a>;
    type SerializeTuple = CompoundShredder<'a>;
    type SerializeTupleStruct = CompoundShredder<'a>;
    type SerializeTupleVariant = Impossible<(), ConversionError>;
    type SerializeStructVariant = Impossible<(), ConversionError>;

    scalars! {
        serialize_bool(bool) => Boolean,
        serialize_i8(i8) => Integer,
        serialize_i16(i16) => Integer,
        serialize_i32(i32) => Integer,
        serialize_i64(i64) => Integer,
        serialize_i128(i128) => Integer,
        serialize_u8(u8) => Integer,
        serialize_u16(u16) => Integer,
        serialize_u32(u32) => Integer,
        serialize_u64(u64) => Integer,
        serialize_f64(f64) => Float,
        serialize_str(&str) => Text,
        serialize_bytes(&[u8]) => Bytes,
    }

    fn serialize_f32(mut self, value: f32) -> ShredResult {
        match self.node.kind {
            // Format the `f32` directly. Converted to `f64`, a value such as 19.99 would have many more digits.
            SchemaNodeKind::Leaf(LeafType::Decimal { .. }) => self.write_scalar(Scalar::JsonNumber(&value.to_string())),
            _ => self.write_scalar(Scalar::Float(value.into())),
        }
    }

    fn serialize_u128(mut self, value: u128) -> ShredResult {
        self.write_scalar(Scalar::Integer(value.try_into().map_err(|_| self.type_mismatch())?))
    }

    fn serialize_char(self, value: char) -> ShredResult {
        self.serialize_str(value.encode_utf8(&mut [0; 4]))
    }

    fn serialize_none(mut self) -> ShredResult {
        self.write_null()
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> ShredResult {
        self.write(value)
    }

    fn serialize_unit(mut self) -> ShredResult {
        self.write_null()
    }

    fn serialize_unit_struct(mut self, _: &'static str) -> ShredResult {
        self.write_null()
    }

    fn serialize_unit_variant(self, _: &'static str, _: u32, variant: &'static str) -> ShredResult {
        self.serialize_str(variant)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &'static str, value: &T) -> ShredResult {
        self.write(value)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        _: u32,
        _: &'static str,
        _: &T,
    ) -> ShredResult {
        Err(ConversionError::NeedsJsonFallback)
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<CompoundShredder<'a>, ConversionError> {
        self.start_compound(true)
    }

    fn serialize_map(self, _: Option<usize>) -> Result<CompoundShredder<'a>, ConversionError> {
        self.start_compound(false)
    }

    #[inline]
    fn serialize_struct(self, name: &'static str, _: usize) -> Result<CompoundShredder<'a>, ConversionError> {
        // A `RawValue` serializes as a struct whose name starts with `$`, and only `serde_json` can interpret it.
        if name.starts_with('$') { Err(ConversionError::NeedsJsonFallback) } else { self.start_compound(false) }
    }

    fn serialize_tuple(self, _: usize) -> Result<Self::SerializeTuple, ConversionError> {
        self.start_compound(true)
    }

    fn serialize_tuple_struct(self, _: &'static str, _: usize) -> Result<Self::SerializeTupleStruct, ConversionError> {
        self.start_compound(true)
    }

    fn serialize_tuple_variant(
        self,
        _: &'static str,
        _: u32,
        _: &'static str,
        _: usize,
    ) -> Result<Self::SerializeTupleVariant, ConversionError> {
        Err(ConversionError::NeedsJsonFallback)
    }

    fn serialize_struct_variant(
        self,
        _: &'static str,
        _: u32,
        _: &'static str,
        _: usize,
    ) -> Result<Self::SerializeStructVariant, ConversionError> {
        Err(ConversionError::NeedsJsonFallback)
    }
}

macro_rules! sequences {
    ($($trait:ident::$method:ident),*) => {$(
        impl ser::$trait for CompoundShredder<'_> {
            type Ok = ();
            type Error = ConversionError;

            fn $method<T: Serialize + ?Sized>(&mut self, value: &T) -> ShredResult {
                self.write_value(value)
            }

            fn end(self) -> ShredResult {
                self.finish()
            }
        }
    )*};
}

sequences!(SerializeSeq::serialize_element, SerializeTuple::serialize_element, SerializeTupleStruct::serialize_field);

impl ser::SerializeMap for CompoundShredder<'_> {
    type Ok = ();
    type Error = ConversionError;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> ShredResult {
        self.write_key(key)
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> ShredResult {
        self.write_value(value)
    }

    fn end(self) -> ShredResult {
        self.finish()
    }
}

impl ser::SerializeStruct for CompoundShredder<'_> {
    type Ok = ();
    type Error = ConversionError;

    /// Writes one struct field: to the Parquet field of that name if this node is a group, and otherwise as a map entry
    /// with `name` as its key.
    #[inline]
    fn serialize_field<T: Serialize + ?Sized>(&mut self, name: &'static str, value: &T) -> ShredResult {
        match &self.shredder.node.kind {
            SchemaNodeKind::Group(fields, by_name) => self.select_field(name, fields, by_name)?,
            _ => self.write_key(name)?,
        }
        self.write_value(value)
    }

    fn end(self) -> ShredResult {
        self.finish()
    }
}
