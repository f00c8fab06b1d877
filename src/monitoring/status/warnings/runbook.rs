//! Tests that `docs/runbook.md` matches the code: it must have one row for each warning and error that the library
//! logs.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

/// A log level, and the first words of a log message or a runbook row.
type Line = (&'static str, String);

/// The logging calls to search for, each with its level. The last two log at WARN, or at ERROR if the failure needs an
/// operator.
const CALLS: [(&str, &str); 4] =
    [("tracing::error!(", "ERROR"), ("tracing::warn!(", "WARN"), ("log_failure!(", "WARN"), (".log_error(", "WARN")];

/// The patterns to search for in `log_once!` calls, where the message follows its level.
const LOG_ONCE_CALLS: [(&str, &str); 2] = [("=> error,", "ERROR"), ("=> warn,", "WARN")];

/// Returns the paths of all Rust files in `folder` and its subfolders.
fn rust_files(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let files = entries.flat_map(|path| if path.is_dir() { rust_files(&path) } else { vec![path] });
    files.filter(|file| file.extension().is_some_and(|ending| ending == "rs")).collect()
}

/// Returns the string literals in `code`, with line continuations joined.
fn string_literals(code: &str) -> Vec<String> {
    let (mut found, mut rest) = (Vec::new(), code);
    while let Some((_, text)) = rest.split_once('"') {
        let end = text.char_indices().find(|(at, letter)| *letter == '"' && !text[..*at].ends_with('\\')).unwrap().0;
        found.push(text[..end].split("\\\n").map(str::trim_start).collect());
        rest = &text[end + 1..];
    }
    found
}

/// Returns the argument list of a call, given the `code` that follows its opening parenthesis.
fn call_arguments(code: &str) -> &str {
    let (mut depth, mut is_text) = (1, false);
    for (at, letter) in code.char_indices() {
        match letter {
            '"' if !code[..at].ends_with('\\') => is_text = !is_text,
            '(' if !is_text => depth += 1,
            ')' if !is_text => depth -= 1,
            _ => {}
        }
        if depth == 0 {
            return &code[..at];
        }
    }
    code
}

/// Returns the constant start of a log message: the text before the first placeholder, colon, semicolon or parenthesis.
fn message_prefix(message: &str) -> String {
    let first = message.split(['{', ':', ';', '(']).next().unwrap().trim_end();
    first.strip_suffix(" and").unwrap_or(first).to_owned()
}

/// Returns the lines that the source text `code` can log. A `{message}` placeholder is resolved to the string literals
/// in the last `let message` of the same function.
fn logged_lines(code: &str) -> Vec<Line> {
    let mut lines = Vec::new();
    let once = LOG_ONCE_CALLS.into_iter().filter(|_| code.contains("log_once!("));
    for (opening, level) in CALLS.into_iter().chain(once) {
        for (at, _) in code.match_indices(opening) {
            let message = string_literals(call_arguments(&code[at + opening.len()..])).pop().unwrap_or_default();
            let texts = match message.strip_prefix("{message}") {
                Some(_) => {
                    let function = code[..at].rsplit("fn ").next().unwrap();
                    let what =
                        function.rsplit_once("let message = ").map_or("", |(_, rest)| rest.split(';').next().unwrap());
                    string_literals(what)
                }
                None => vec![message],
            };
            lines.extend(texts.iter().map(|text| (level, message_prefix(text))));
        }
    }
    lines
}

// L8
#[test]
fn the_runbook_has_every_warning_and_error_of_the_library() {
    let src = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let files = rust_files(&src).into_iter();
    let code = files.filter(|file| !file.ends_with("warnings.rs") && !file.ends_with("runbook.rs"));
    let code: Vec<String> = code.map(|file| fs::read_to_string(file).unwrap()).collect();
    let logged: BTreeSet<Line> =
        code.iter().flat_map(|text| logged_lines(text.split("#[cfg(test)]\nmod tests").next().unwrap())).collect();
    let rows = include_str!("../../../../docs/runbook.md").lines().filter_map(|line| {
        let (level, rest) = line.strip_prefix("| ")?.split_once(" | ")?;
        let level = ["ERROR", "WARN"].into_iter().find(|known| level.starts_with(known))?;
        Some((level, rest.split(" | ").next()?.to_owned()))
    });
    assert_eq!(rows.collect::<BTreeSet<Line>>(), logged);
}
