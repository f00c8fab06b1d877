//! Detects from the start of a text whether it consists of lines or of JSON values. Does no I/O.

use serde::de::IgnoredAny;
use serde_json::Deserializer;

const COMMENT_PREFIXES: [&[u8]; 7] = [b"//", b"#", b"/*", b"--", b"```", b"<!--", b")]}'"];

/// The maximum number of non-JSON lines, such as a warning or HTTP response headers, that are searched for the start of
/// a JSON document.
const MAX_PREAMBLE_LINES: usize = 40;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Layout {
    Lines,
    /// Lines of JSON that follow a comment. Comment lines are rejected instead of published.
    CommentedLines,
    /// The elements of one JSON array, or a sequence of JSON values.
    Json,
}

/// Fails if a JSON document follows other text, because publishing its lines would publish fragments.
pub(super) fn detect(head: &[u8]) -> Result<Layout, String> {
    if is_json(head) || has_joined_objects(head) {
        return Ok(Layout::Json);
    }
    if has_fenced_json(head) {
        let problem = "it has JSON in a Markdown fence: remove all lines but the JSON. If each line is a record, use \
                       --format lines";
        return Err(problem.to_owned());
    }
    let Some(json) = Some(after_comments(head)).filter(|rest| is_json(rest)).or_else(|| after_preamble(head)) else {
        let first = Deserializer::from_slice(after_comments(head)).into_iter::<IgnoredAny>().next();
        let is_object = after_comments(head).starts_with(b"{") && first.is_some_and(|value| value.is_ok());
        return Ok(if is_comment(head) && is_object { Layout::CommentedLines } else { Layout::Lines });
    };
    let lines = head[..head.len() - json.len()].split(|byte| *byte == b'\n').count() - 1;
    let remedy = if lines == 0 { "remove that".to_owned() } else { format!("add --skip-lines {lines}") };
    Err(format!(
        "JSON begins in line {}, behind a comment or other text that JSON does not allow: {remedy}. If each line is a \
         record, use --format lines",
        lines + 1
    ))
}

/// Returns whether `head` is long enough to detect the layout. More text could still change the result in rare cases,
/// but a slow input should not be delayed for them.
pub(super) fn can_detect(head: &[u8]) -> bool {
    let start = after_comments(head);
    let may_be_json = || start.starts_with(b"[") && is_json(start) || is_incomplete_json(start);
    let line_feeds = start.trim_ascii_end().split(|byte| *byte == b'\n').count() - 1;
    line_feeds >= 2 || start.contains(&b'\n') && !may_be_json()
}

/// Returns whether the text is an array of objects, or starts with a JSON value that spans several lines. `put` splits
/// such an input into JSON values instead of lines, so JSON Lines gives `false`.
fn is_json(head: &[u8]) -> bool {
    let head = head.trim_ascii_start();
    let Some((b'[' | b'{', inside)) = head.split_first() else { return false };
    let lines = || head.split(|byte| b"\r\n".contains(byte));
    let first_line = lines().next().unwrap_or_default().trim_ascii_end();
    let rest_of_line = first_line[1..].trim_ascii_start();
    let is_open = rest_of_line.is_empty() || rest_of_line.starts_with(b"// ") || rest_of_line.starts_with(b"/* ");
    let is_array = head[0] == b'[' && matches!(inside.trim_ascii_start(), [b'{' | b']', ..]);
    let mut values = Deserializer::from_slice(head).into_iter::<IgnoredAny>();
    let spans_lines = |is_valid: bool| is_valid && is_incomplete_json(first_line);
    match values.next() {
        Some(Ok(_)) => is_open || spans_lines(true) || is_array && values.next().is_none(),
        // A truncated line can look like valid JSON together with the next line, but rarely with the next two.
        Some(Err(error)) => {
            is_open || is_array || spans_lines(error.is_eof() && lines().filter(|line| !line.is_empty()).count() > 2)
        }
        None => false,
    }
}

/// Returns whether one of the first lines begins a Markdown fence, and a JSON array or object is next to a fence. The
/// JSON is before the fence if `--skip-lines` has removed the opening one.
fn has_fenced_json(head: &[u8]) -> bool {
    const FENCE: &str = "```";
    let text = String::from_utf8_lossy(head);
    let is_json = |part: &str| {
        let code = part.trim_start_matches(|ch: char| ch.is_ascii_alphanumeric() || ch == '`').trim_ascii_start();
        let mut values = Deserializer::from_str(code).into_iter::<IgnoredAny>();
        code.starts_with(['[', '{']) && values.find_map(Result::err).is_none_or(|error| error.is_eof())
    };
    let lines = text.split(['\r', '\n']).map(str::trim_ascii_start).filter(|line| !line.is_empty());
    lines.take(MAX_PREAMBLE_LINES).any(|line| line.starts_with(FENCE)) && text.split(FENCE).any(is_json)
}

/// Returns whether the text starts with JSON objects that have no line break between them, as Firehose writes them.
/// Objects separated by a tab do not count, because a tab separates columns.
fn has_joined_objects(head: &[u8]) -> bool {
    let line = head.trim_ascii_start().split(|byte| b"\r\n".contains(byte)).next().unwrap_or_default();
    let begins_joined = match after_object(line) {
        Some([b'{', ..]) => true,
        // A log line may have two objects before its message, so require that nothing or another object follows.
        Some([b' ', rest @ ..]) => after_object(rest).is_some_and(|rest| matches!(rest.trim_ascii(), [] | [b'{', ..])),
        _ => false,
    };
    begins_joined && !has_trailing_text(line)
}

/// Returns whether the line starts with JSON but continues with plain text, as a log line may.
///
/// A malformed part within concatenated objects does not count as plain text. It must be reported as a JSON error, and
/// publishing the whole line would hide it.
fn has_trailing_text(line: &[u8]) -> bool {
    let mut values = Deserializer::from_slice(line).into_iter::<IgnoredAny>();
    if values.find_map(Result::err).is_none_or(|error| error.is_eof()) {
        return false;
    }
    let (json, rest) = line.split_at(values.byte_offset());
    let rest = rest.trim_ascii_end();
    let compact: Vec<u8> = rest.iter().copied().filter(|byte| !byte.is_ascii_whitespace()).collect();
    let has_more_json =
        compact.starts_with(b"{\"") || compact.windows(3).any(|bytes| matches!(bytes, b"}{\"" | b"}{}"));
    let after_two = after_object(json).map(<[u8]>::trim_ascii_start).and_then(after_object);
    let follows_three_objects = after_two.map(<[u8]>::trim_ascii_start).and_then(after_object).is_some();
    let is_json_fragment =
        after_two.is_some() && json.ends_with(b"}") && (rest.ends_with(b"}") || !rest.contains(&b' '));
    !has_more_json && !follows_three_objects && !is_json_fragment
}

/// Returns the bytes after the JSON object at the start of `text`, or `None` if `text` does not start with a valid
/// object.
fn after_object(text: &[u8]) -> Option<&[u8]> {
    let mut values = Deserializer::from_slice(text).into_iter::<IgnoredAny>();
    (text.starts_with(b"{") && values.next()?.is_ok()).then(|| &text[values.byte_offset()..])
}

/// Returns whether `text` is a valid but incomplete start of a JSON array or object.
fn is_incomplete_json(text: &[u8]) -> bool {
    matches!(text, [b'[' | b'{', ..]) && serde_json::from_slice::<IgnoredAny>(text).is_err_and(|error| error.is_eof())
}

pub(super) fn is_comment(text: &[u8]) -> bool {
    COMMENT_PREFIXES.iter().any(|prefix| text.trim_ascii_start().starts_with(prefix))
}

fn after_comments(head: &[u8]) -> &[u8] {
    let mut rest = head.trim_ascii_start();
    while is_comment(rest) {
        let end: &[u8] = if rest.starts_with(b"/*") { b"*/" } else { b"\n" };
        let Some(index) = rest.windows(end.len()).position(|part| part == end) else {
            // An unclosed `/*` may be a path such as `/*.txt`, so treat it as text instead of waiting for `*/`.
            return if end == b"\n" { &rest[rest.len()..] } else { rest };
        };
        rest = rest[index + end.len()..].trim_ascii_start();
    }
    rest
}

/// Returns the JSON document that makes up the rest of `head` after some non-JSON lines, if there is such a document.
/// The document may be incomplete. `put` refuses such an input and suggests `--skip-lines`, because publishing it line
/// by line would publish fragments.
fn after_preamble(head: &[u8]) -> Option<&[u8]> {
    let mut rest = head.trim_ascii_start();
    for _ in 0..MAX_PREAMBLE_LINES {
        let (line, after) = rest.split_at(rest.iter().position(|byte| *byte == b'\n')?);
        if serde_json::from_slice::<IgnoredAny>(line).is_ok() {
            return None;
        }
        rest = after.trim_ascii_start();
        if is_json(rest) && rest.contains(&b'"') {
            let is_document = serde_json::from_slice::<IgnoredAny>(rest).err().is_none_or(|error| error.is_eof());
            return is_document.then_some(rest);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_is_never_taken_for_lines() {
        // The text, and its layout or the remedy.
        let table = [
            ("[1,\n2]", Ok(Layout::Json)),
            ("{\"a\": 1,\n \"b\": 2}\n", Ok(Layout::Json)),
            ("[\"a\",\n\"b\",\n\"c", Ok(Layout::Json)),
            ("[ // orders\n{}]", Ok(Layout::Json)),
            ("// orders\n[\n{}\n]", Err("add --skip-lines 1")),
            ("# a\r\n# b\r\n\r\n[{\"a\":1},{\"a\":2}]", Err("add --skip-lines 3")),
            ("/* a\n b */\n{\n\"a\": 1\n}", Err("add --skip-lines 2")),
            ("/* a */ [{}]", Err("remove that")),
            ("```json\n[\n{}\n]\n```", Err("Markdown fence")),
            ("```\r\n[{},{}]\r\n```\r\n", Err("Markdown fence")),
            ("```sh\nls\n```\nIt prints:\n```json\n[1,2]\n```\nDone.", Err("Markdown fence")),
            ("```json\n[{}]```", Err("Markdown fence")),
            ("```json [{}] ```", Err("Markdown fence")),
            ("Here:\r```json\r[{}]\r```\r", Err("Markdown fence")),
            ("~~~~~~ started ~~~~~~\n{}\n{}\n", Ok(Layout::Lines)),
            ("{\"a\":\"```json [1] ```\"}\n{}\n", Ok(Layout::Lines)),
            ("\n[{},{}]\n```\n", Err("Markdown fence")),
            ("```\n[INFO] up\n```\n", Ok(Layout::Lines)),
            ("HTTP/1.1 200 OK\nvia: a\n\n[\n{\"a\":1}\n]\n", Err("add --skip-lines 3")),
            ("{\"a\":1}{\"a\":2}{\"a", Ok(Layout::Json)),
            ("{\"a\":1}{\"a\":2}\n{\"a\":3}\n", Ok(Layout::Json)),
            ("{\"key\":1}\t{\"a\":2}\n", Ok(Layout::Lines)),
            ("{\"a\":1} {\"b\":2} done\n", Ok(Layout::Lines)),
            ("{\"h\":1}{main} started\n", Ok(Layout::Lines)),
            ("{\"h\":1}{main}\n", Ok(Layout::Lines)),
            ("{\"h\":1}{main} got {\"a\":1}\n", Ok(Layout::Lines)),
            ("{\"h\":1}{\"t\":2} started\n", Ok(Layout::Lines)),
            ("{\"h\":1} {\"t\":2} {main} started\n", Ok(Layout::Lines)),
            ("{\"a\":1}{\"a\":2,oops}", Ok(Layout::Json)),
            ("{}{}\0\0", Ok(Layout::Json)),
            ("{}{}{}download failed: connection reset\n", Ok(Layout::Json)),
            ("{\"a\":1} {\"a\":2} {\"a\":3} oops {\"a\":4}", Ok(Layout::Json)),
            ("{ \"a\": 1 }{ \"a\": NaN }{ \"a\": 3 }", Ok(Layout::Json)),
            ("{ \"a\": -1 }{ \"a\": -", Ok(Layout::Json)),
            ("{}{}hello{}", Ok(Layout::Json)),
            ("{}{oops}{}", Ok(Layout::Json)),
            ("[1][2]\n", Ok(Layout::Lines)),
            ("# a\nb\n", Ok(Layout::Lines)),
            ("# a\n{\"a\":1}\n{\"a\":2}\n", Ok(Layout::CommentedLines)),
            ("{\"a\":\n{\"a\":2}\n{\"a\":3}\n", Ok(Layout::Lines)),
            ("INFO got\n{\n\"a\": 1\n}\nINFO done\n", Ok(Layout::Lines)),
        ];
        for (text, expected) in table {
            match (detect(text.as_bytes()), expected) {
                (Err(problem), Err(remedy)) => assert!(problem.contains(remedy), "{text:?}: {problem}"),
                (layout, expected) => assert_eq!(layout.ok(), expected.ok(), "{text:?}"),
            }
        }
    }
}
