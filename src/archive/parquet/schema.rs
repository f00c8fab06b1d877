//! A message type as a tree, with the levels that Parquet gives to nulls and repetitions.

use std::{collections::HashSet, ops::Range, sync::Arc};

use foldhash::HashMap;
use parquet::{
    basic::{ConvertedType, Repetition},
    schema::{parser::parse_message_type, types::Type},
};

use super::{
    leaf::LeafType,
    schema_text::{find_error_line, strip_comments},
};

pub(super) struct Schema {
    pub(super) message: Arc<Type>,
    pub(super) root: SchemaNode,
}

pub(super) struct SchemaNode {
    pub(super) name: String,
    /// The names from the root down, for errors. Empty for the root.
    pub(super) path: String,
    pub(super) is_optional: bool,
    /// The definition level if it is not null.
    pub(super) definition_level: i16,
    /// The columns below it.
    pub(super) columns: Range<usize>,
    pub(super) kind: SchemaNodeKind,
}

pub(super) enum SchemaNodeKind {
    Leaf(LeafType),
    /// With the index of each name, as it is written and in lower case.
    Group(Vec<SchemaNode>, HashMap<String, usize>),
    /// With the repetition level of all elements but the first.
    List(Box<SchemaNode>, i16),
    /// The same, with key and value.
    Map(Box<[SchemaNode; 2]>, i16),
}

/// What a node takes from those above it.
#[derive(Clone, Copy)]
struct ParentContext<'a> {
    path: &'a str,
    definition: i16,
    repetition: i16,
}

impl Schema {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let text = strip_comments(text);
        Self::build(&text).map_err(|problem| {
            // The parser accepts a text that ends before its closing braces.
            let line = find_error_line(&text, |part| Self::build(part).is_err_and(|other| other == problem));
            line.map(|line| format!("line {line}: ")).unwrap_or_default() + &problem
        })
    }

    fn build(text: &str) -> Result<Self, String> {
        let expected = "expected `message NAME { required int64 id; optional binary name (STRING); .. }`";
        let message = parse_message_type(text).map_err(|error| format!("{expected}: {error}"))?;
        // The parser ignores what follows the message.
        let depths =
            text.trim_end().trim_end_matches(';').chars().skip_while(|ch| *ch != '{').scan(0_i64, |depth, ch| {
                *depth += i64::from(ch == '{') - i64::from(ch == '}');
                Some(*depth)
            });
        if depths.skip_while(|depth| *depth > 0).count() > 1 {
            return Err("there is text after the end of the message; check its braces".into());
        }
        let mut columns = 0;
        let kind = build_group(&message, ParentContext { path: "", definition: 0, repetition: 0 }, &mut columns)?;
        let (name, path) = Default::default();
        let root = SchemaNode { name, path, is_optional: false, definition_level: 0, columns: 0..columns, kind };
        Ok(Self { message: message.into(), root })
    }
}

impl SchemaNode {
    /// The leaves below it, in the order of their columns.
    pub(super) fn leaves(&self) -> Vec<&Self> {
        match &self.kind {
            SchemaNodeKind::Leaf(_) => vec![self],
            SchemaNodeKind::Group(fields, _) => fields.iter().flat_map(Self::leaves).collect(),
            SchemaNodeKind::List(element, _) => element.leaves(),
            SchemaNodeKind::Map(entry, _) => entry.iter().flat_map(Self::leaves).collect(),
        }
    }
}

fn build_node(field: &Type, parent: ParentContext<'_>, columns: &mut usize) -> Result<SchemaNode, String> {
    let (name, info, first) = (field.name().to_owned(), field.get_basic_info(), *columns);
    let path = if parent.path.is_empty() { name.clone() } else { format!("{}.{name}", parent.path) };
    if !info.has_repetition() || info.repetition() == Repetition::REPEATED {
        return Err(format!("`{path}` must be required or optional; for a sequence, use a group with (LIST)"));
    }
    let is_optional = field.is_optional();
    let context = ParentContext { path: &path, definition: parent.definition + i16::from(is_optional), ..parent };
    let entries = ParentContext { definition: context.definition + 1, repetition: context.repetition + 1, ..context };
    let kind = match info.converted_type() {
        _ if field.is_primitive() => {
            *columns += 1;
            let unknown = || format!("the type of `{path}` is not supported: see the documentation of `Parquet`");
            SchemaNodeKind::Leaf(LeafType::from_field(field).ok_or_else(unknown)?)
        }
        ConvertedType::LIST => match repeated_group_fields(field, "list") {
            [element] => SchemaNodeKind::List(Box::new(build_node(element, entries, columns)?), entries.repetition),
            _ => return Err(format!("`{path}` must hold `repeated group list {{ .. element; }}`")),
        },
        ConvertedType::MAP => match repeated_group_fields(field, "key_value") {
            [key, value] if key.is_primitive() && !key.is_optional() => SchemaNodeKind::Map(
                Box::new([build_node(key, entries, columns)?, build_node(value, entries, columns)?]),
                entries.repetition,
            ),
            _ => return Err(format!("`{path}` must hold `repeated group key_value {{ required .. key; .. value; }}`")),
        },
        _ if is_unannotated(field) => build_group(field, context, columns)?,
        _ => return Err(format!("the group `{path}` may only be a (LIST) or a (MAP)")),
    };
    Ok(SchemaNode { name, is_optional, definition_level: context.definition, columns: first..*columns, kind, path })
}

fn is_unannotated(field: &Type) -> bool {
    let info = field.get_basic_info();
    info.logical_type_ref().is_none() && info.converted_type() == ConvertedType::NONE
}

/// The fields of the one repeated group in a list or a map. Readers disagree on one with another name.
fn repeated_group_fields<'a>(field: &'a Type, name: &str) -> &'a [Arc<Type>] {
    let is_repeated = |inner: &Type| {
        inner.get_basic_info().has_repetition() && inner.get_basic_info().repetition() == Repetition::REPEATED
    };
    match field.get_fields() {
        [inner] if inner.is_group() && inner.name() == name && is_unannotated(inner) && is_repeated(inner) => {
            inner.get_fields()
        }
        _ => &[],
    }
}

fn build_group(group: &Type, context: ParentContext<'_>, columns: &mut usize) -> Result<SchemaNodeKind, String> {
    let fields =
        group.get_fields().iter().map(|field| build_node(field, context, columns)).collect::<Result<Vec<_>, _>>()?;
    let mut names = HashSet::new();
    // Most engines ignore the case of a name.
    if let Some(duplicate) = fields.iter().find(|field| !names.insert(field.name.to_lowercase())) {
        return Err(format!("the name `{}` appears twice", duplicate.path));
    }
    if fields.is_empty() {
        return Err(format!("`{}` has no fields", group.name()));
    }
    let spellings =
        |(index, field): (usize, &SchemaNode)| [(field.name.clone(), index), (field.name.to_lowercase(), index)];
    let by_name = fields.iter().enumerate().flat_map(spellings).collect();
    Ok(SchemaNodeKind::Group(fields, by_name))
}
