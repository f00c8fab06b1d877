//! The text of a schema: its comments, and the line of a mistake. Pure.

/// The search for a mistake parses the schema again for each statement, so it ends after this many.
const MOST_STATEMENTS: usize = 2_000;

const ENDS_OF_STATEMENTS: [char; 3] = [';', '{', '}'];

/// The text without its comments, in the same lines. `#` and `--` begin one only between statements: a name may begin
/// so.
pub(super) fn without_comments(text: &str) -> String {
    let (mut kept, mut rest) = (String::new(), text.trim_start_matches('\u{feff}'));
    let (mut is_between_words, mut is_between_statements) = (true, true);
    while let Some(letter) = rest.chars().next() {
        let is_line = rest.starts_with("//") || is_between_statements && (letter == '#' || rest.starts_with("--"));
        let comment = match is_between_words {
            true if is_line => Some(rest.find('\n').unwrap_or(rest.len())),
            true if rest.starts_with("/*") => rest[2..].find("*/").map(|end| end + 4),
            _ => None,
        };
        let (part, after) = rest.split_at(comment.unwrap_or(letter.len_utf8()));
        if comment.is_some() {
            kept.extend(part.matches('\n').chain([" "]));
        } else {
            kept.push(letter);
            is_between_words = letter.is_whitespace() || ENDS_OF_STATEMENTS.contains(&letter);
            is_between_statements = ENDS_OF_STATEMENTS.contains(&letter) || is_between_statements && is_between_words;
        }
        rest = after;
    }
    kept
}

/// The line of the first statement with which the text so far has a mistake.
pub(super) fn line_of_mistake(text: &str, has_mistake: impl Fn(&str) -> bool) -> Option<usize> {
    let mut end = 0;
    let statement = text.split_inclusive(ENDS_OF_STATEMENTS).take(MOST_STATEMENTS).find(|statement| {
        end += statement.len();
        has_mistake(&text[..end])
    })?;
    Some(text[..end - statement.trim_start().len()].matches('\n').count() + 1)
}
