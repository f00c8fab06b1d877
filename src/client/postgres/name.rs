//! The name of a table, quoted for SQL.

use std::{fmt, sync::Arc};

use crate::error::KinesisError;

/// The server truncates longer identifiers, so two different names could refer to the same table.
const MAX_IDENTIFIER_BYTES: usize = 63;

/// A validated table name. `Display` writes it quoted, for use in SQL.
#[derive(Clone, Debug)]
pub(crate) struct TableName(Arc<str>);

impl TableName {
    /// Validates and quotes `name` or `schema.name`. `setting` names the setting in the error.
    pub(crate) fn parse(setting: &'static str, name: &str) -> Result<Self, KinesisError> {
        let parts: Vec<_> = name.split('.').collect();
        let fits = |part: &&str| (1..=MAX_IDENTIFIER_BYTES).contains(&part.len()) && !part.contains('\0');
        // The error omits the name: if the caller swapped the arguments, it is the connection string.
        if parts.len() > 2 || !parts.iter().all(fits) || name.contains("://") {
            let limit =
                format!("it must be `name` or `schema.name`, each part 1 to {MAX_IDENTIFIER_BYTES} bytes without NUL");
            return Err(KinesisError::invalid(setting, limit));
        }
        let quoted: Vec<_> = parts.iter().map(|part| format!("\"{}\"", part.replace('"', "\"\""))).collect();
        Ok(Self(quoted.join(".").into()))
    }

    /// Returns a label that identifies the row with this key in an error message.
    pub(crate) fn row_label(&self, key: impl fmt::Display) -> impl fmt::Display {
        fmt::from_fn(move |f| write!(f, "PostgreSQL table {self}, row {key}"))
    }
}

impl fmt::Display for TableName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_quoted_or_refused() {
        let (longest, too_long) = ("x".repeat(63), "ä".repeat(32));
        let table = [
            ("leases", Some(r#""leases""#.to_owned())),
            ("Jobs.order", Some(r#""Jobs"."order""#.to_owned())),
            (r#"my "leases"; --"#, Some(r#""my ""leases""; --""#.to_owned())),
            (&longest, Some(format!("\"{longest}\""))),
            (&too_long, None),
            ("", None),
            ("jobs.", None),
            ("a.b.c", None),
            ("a\0", None),
            ("postgres://user@localhost", None),
        ];
        for (name, quoted) in table {
            assert_eq!(TableName::parse("table", name).ok().map(|name| name.to_string()), quoted, "{name}");
        }
    }
}
