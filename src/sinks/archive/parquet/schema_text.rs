//! Text helpers for a schema: stripping comments, and finding the line of an error. This module does no I/O.

/// The maximum number of statements that [`find_error_line`] tries. It parses the schema again for each statement.
const MAX_SEARCHED_STATEMENTS: usize = 2_000;

const STATEMENT_TERMINATORS: [char; 3] = [';', '{', '}'];

/// Returns `text` without its comments, preserving the line numbers.
///
/// `#` and `--` start a comment only between statements, because a name may start with these characters.
pub(super) fn strip_comments(text: &str) -> String {
    let (mut stripped, mut rest) = (String::new(), text.trim_start_matches('\u{feff}'));
    let (mut is_between_words, mut is_between_statements) = (true, true);
    while let Some(ch) = rest.chars().next() {
        let is_line_comment = rest.starts_with("//") || is_between_statements && (ch == '#' || rest.starts_with("--"));
        let comment = match is_between_words {
            true if is_line_comment => Some(rest.find('\n').unwrap_or(rest.len())),
            true if rest.starts_with("/*") => rest[2..].find("*/").map(|end| end + 4),
            _ => None,
        };
        let (part, after) = rest.split_at(comment.unwrap_or(ch.len_utf8()));
        if comment.is_some() {
            stripped.extend(part.matches('\n').chain([" "]));
        } else {
            stripped.push(ch);
            is_between_words = ch.is_whitespace() || STATEMENT_TERMINATORS.contains(&ch);
            is_between_statements = STATEMENT_TERMINATORS.contains(&ch) || is_between_statements && is_between_words;
        }
        rest = after;
    }
    stripped
}

/// Returns the 1-based line of the first statement for which `has_error` is true of the text up to and including that
/// statement. Returns `None` if none is found within `MAX_SEARCHED_STATEMENTS`. The Parquet schema parser reports no
/// line numbers, so the caller finds the line of an error by parsing ever longer prefixes of the schema.
pub(super) fn find_error_line(text: &str, has_error: impl Fn(&str) -> bool) -> Option<usize> {
    let mut end = 0;
    let statement = text.split_inclusive(STATEMENT_TERMINATORS).take(MAX_SEARCHED_STATEMENTS).find(|statement| {
        end += statement.len();
        has_error(&text[..end])
    })?;
    Some(text[..end - statement.trim_start().len()].matches('\n').count() + 1)
}
