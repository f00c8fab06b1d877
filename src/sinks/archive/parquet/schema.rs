//! Parses a Parquet message type into a tree, with the definition and repetition levels of each node.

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
    /// The dotted path from the root to this node, for error messages. Empty for the root.
    pub(super) path: String,
    pub(super) is_optional: bool,
    /// The definition level of this node when it is not null.
    pub(super) definition_level: i16,
    /// The indexes of the leaf columns under this node.
    pub(super) columns: Range<usize>,
    pub(super) kind: SchemaNodeKind,
}

pub(super) enum SchemaNodeKind {
    Leaf(LeafType),
    /// The fields, and a map from name to field index. The map has each name both as written and in lower case.
    Group(Vec<SchemaNode>, HashMap<String, usize>),
    /// The element, and the repetition level of every element after the first.
    List(Box<SchemaNode>, i16),
    /// The key and the value, and the repetition level of every entry after the first.
    Map(Box<[SchemaNode; 2]>, i16),
}

/// The path and the levels that a node inherits from its ancestors.
#[derive(Clone, Copy)]
struct ParentContext<'a> {
    path: &'a str,
    definition: i16,
    repetition: i16,
}

impl Schema {
    /// Parses a schema that may contain comments. The error text starts with the line number if the line can be found.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let text = strip_comments(text);
        Self::build(&text).map_err(|problem| {
            // The parser accepts a text without its closing braces, so parsing prefixes can locate the error.
            let line = find_error_line(&text, |part| Self::build(part).is_err_and(|other| other == problem));
            line.map(|line| format!("line {line}: ")).unwrap_or_default() + &problem
        })
    }

    /// Parses a schema without comments, and builds its node tree.
    fn build(text: &str) -> Result<Self, String> {
        let expected = "expected `message NAME { required int64 id; optional binary name (STRING); .. }`";
        let message = parse_message_type(text).map_err(|error| format!("{expected}: {error}"))?;
        // The parser ignores any text after the message, so check for such text here.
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
    /// Returns the leaves under this node, in column order.
    pub(super) fn leaves(&self) -> Vec<&Self> {
        match &self.kind {
            SchemaNodeKind::Leaf(_) => vec![self],
            SchemaNodeKind::Group(fields, _) => fields.iter().flat_map(Self::leaves).collect(),
            SchemaNodeKind::List(element, _) => element.leaves(),
            SchemaNodeKind::Map(entry, _) => entry.iter().flat_map(Self::leaves).collect(),
        }
    }
}

/// Builds the node for `field` and its descendants, or fails if the field's type or layout is not supported. `columns`
/// is the index of the next leaf column, and is advanced for each leaf.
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

/// Returns the fields of the single repeated group inside a list or a map, or an empty slice if there is no such group
/// called `name`. Other names are refused because readers interpret them inconsistently.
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

/// Builds the nodes for a group's fields, and the map that finds them by name. Fails if the group is empty or repeats a
/// name. `columns` is the index of the next leaf column.
fn build_group(group: &Type, context: ParentContext<'_>, columns: &mut usize) -> Result<SchemaNodeKind, String> {
    let fields =
        group.get_fields().iter().map(|field| build_node(field, context, columns)).collect::<Result<Vec<_>, _>>()?;
    let mut names = HashSet::new();
    // Most query engines treat names as case-insensitive.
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
