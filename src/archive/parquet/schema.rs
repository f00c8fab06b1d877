//! A message type as a tree, with the levels that Parquet gives to nulls and repetitions.

use std::{collections::HashSet, ops::Range, sync::Arc};

use foldhash::HashMap;
use parquet::{
    basic::{ConvertedType, Repetition},
    schema::{parser::parse_message_type, types::Type},
};

use super::{
    leaf::Leaf,
    text::{line_of_mistake, without_comments},
};

pub(super) struct Schema {
    pub(super) message: Arc<Type>,
    pub(super) root: Node,
}

pub(super) struct Node {
    pub(super) name: String,
    /// The names from the root down, for errors. Empty for the root.
    pub(super) path: String,
    pub(super) is_optional: bool,
    /// The definition level if it is not null.
    pub(super) definition: i16,
    /// The columns below it.
    pub(super) columns: Range<usize>,
    pub(super) shape: Shape,
}

pub(super) enum Shape {
    Leaf(Leaf),
    /// With the index of each name, as it is written and in lower case.
    Group(Vec<Node>, HashMap<String, usize>),
    /// With the repetition level of all elements but the first.
    List(Box<Node>, i16),
    /// The same, with key and value.
    Map(Box<[Node; 2]>, i16),
}

/// What a node takes from those above it.
#[derive(Clone, Copy)]
struct Above<'a> {
    path: &'a str,
    definition: i16,
    repetition: i16,
}

impl Schema {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let text = without_comments(text);
        Self::build(&text).map_err(|problem| {
            // The parser accepts a text that ends before its closing braces.
            let line = line_of_mistake(&text, |part| Self::build(part).is_err_and(|other| other == problem));
            line.map(|line| format!("line {line}: ")).unwrap_or_default() + &problem
        })
    }

    fn build(text: &str) -> Result<Self, String> {
        let expected = "expected `message NAME { required int64 id; optional binary name (STRING); .. }`";
        let message = parse_message_type(text).map_err(|error| format!("{expected}: {error}"))?;
        // The parser ignores what follows the message.
        let depths = text.trim_end().trim_end_matches(';').chars().skip_while(|letter| *letter != '{').scan(
            0_i64,
            |depth, letter| {
                *depth += i64::from(letter == '{') - i64::from(letter == '}');
                Some(*depth)
            },
        );
        if depths.skip_while(|depth| *depth > 0).count() > 1 {
            return Err("there is text after the end of the message; check its braces".into());
        }
        let mut columns = 0;
        let shape = group(&message, Above { path: "", definition: 0, repetition: 0 }, &mut columns)?;
        let (name, path) = Default::default();
        let root = Node { name, path, is_optional: false, definition: 0, columns: 0..columns, shape };
        Ok(Self { message: message.into(), root })
    }
}

impl Node {
    /// The leaves below it, in the order of their columns.
    pub(super) fn leaves(&self) -> Vec<&Self> {
        match &self.shape {
            Shape::Leaf(_) => vec![self],
            Shape::Group(fields, _) => fields.iter().flat_map(Self::leaves).collect(),
            Shape::List(element, _) => element.leaves(),
            Shape::Map(entry, _) => entry.iter().flat_map(Self::leaves).collect(),
        }
    }
}

fn node(field: &Type, above: Above<'_>, columns: &mut usize) -> Result<Node, String> {
    let (name, info, first) = (field.name().to_owned(), field.get_basic_info(), *columns);
    let path = if above.path.is_empty() { name.clone() } else { format!("{}.{name}", above.path) };
    if !info.has_repetition() || info.repetition() == Repetition::REPEATED {
        return Err(format!("`{path}` must be required or optional; for a sequence, use a group with (LIST)"));
    }
    let is_optional = field.is_optional();
    let here = Above { path: &path, definition: above.definition + i16::from(is_optional), ..above };
    let entries = Above { definition: here.definition + 1, repetition: here.repetition + 1, ..here };
    let shape = match info.converted_type() {
        _ if field.is_primitive() => {
            *columns += 1;
            let unknown = || format!("the type of `{path}` is not supported: see the documentation of `Parquet`");
            Shape::Leaf(Leaf::of(field).ok_or_else(unknown)?)
        }
        ConvertedType::LIST => match repeated(field, "list") {
            [element] => Shape::List(Box::new(node(element, entries, columns)?), entries.repetition),
            _ => return Err(format!("`{path}` must hold `repeated group list {{ .. element; }}`")),
        },
        ConvertedType::MAP => match repeated(field, "key_value") {
            [key, value] if key.is_primitive() && !key.is_optional() => {
                Shape::Map(Box::new([node(key, entries, columns)?, node(value, entries, columns)?]), entries.repetition)
            }
            _ => return Err(format!("`{path}` must hold `repeated group key_value {{ required .. key; .. value; }}`")),
        },
        _ if is_plain(field) => group(field, here, columns)?,
        _ => return Err(format!("the group `{path}` may only be a (LIST) or a (MAP)")),
    };
    Ok(Node { name, is_optional, definition: here.definition, columns: first..*columns, shape, path })
}

fn is_plain(field: &Type) -> bool {
    let info = field.get_basic_info();
    info.logical_type_ref().is_none() && info.converted_type() == ConvertedType::NONE
}

/// The fields of the one repeated group in a list or a map. Readers disagree on one with another name.
fn repeated<'a>(field: &'a Type, name: &str) -> &'a [Arc<Type>] {
    let is_repeated = |inner: &Type| {
        inner.get_basic_info().has_repetition() && inner.get_basic_info().repetition() == Repetition::REPEATED
    };
    match field.get_fields() {
        [inner] if inner.is_group() && inner.name() == name && is_plain(inner) && is_repeated(inner) => {
            inner.get_fields()
        }
        _ => &[],
    }
}

fn group(group: &Type, here: Above<'_>, columns: &mut usize) -> Result<Shape, String> {
    let fields = group.get_fields().iter().map(|field| node(field, here, columns)).collect::<Result<Vec<_>, _>>()?;
    let mut names = HashSet::new();
    // Most engines ignore the case of a name.
    if let Some(twice) = fields.iter().find(|field| !names.insert(field.name.to_lowercase())) {
        return Err(format!("the name `{}` appears twice", twice.path));
    }
    if fields.is_empty() {
        return Err(format!("`{}` has no fields", group.name()));
    }
    let spellings = |(index, field): (usize, &Node)| [(field.name.clone(), index), (field.name.to_lowercase(), index)];
    let by_name = fields.iter().enumerate().flat_map(spellings).collect();
    Ok(Shape::Group(fields, by_name))
}
