//! Splits a connection string into its options, following the rules of libpq. The logic is pure.
//!
//! Three things that libpq rejects in a URL are accepted: a `=` in a query value, a `%` that is not followed by two hex
//! digits, and a [`/` in the password](has_slash_in_password).

use percent_encoding::percent_decode_str;

/// One option of a connection string. A password need not be UTF-8.
#[derive(Debug)]
pub(super) struct ConnectionOption {
    pub(super) key: String,
    pub(super) value: Vec<u8>,
}

/// A description of a syntax error, which quotes no part of the connection string.
type SyntaxProblem = &'static str;

pub(super) const MALFORMED: SyntaxProblem = "malformed";

pub(super) const DEFAULT_PORT: u16 = 5432;

/// Splits a URL or a `key=value` string into its options, in order. If a key is repeated, all its values are returned,
/// and the last value applies.
pub(super) fn split(connection: &str) -> Result<Vec<ConnectionOption>, SyntaxProblem> {
    let pairs = match without_scheme(connection) {
        Some(url) => split_url(url)?,
        None => split_pairs(connection).ok_or(MALFORMED)?,
    };
    if pairs.iter().any(|pair| pair.value.contains(&0)) { Err(MALFORMED) } else { Ok(pairs) }
}

/// Strips the `postgres://` or `postgresql://` prefix. Returns `None` if the string is not a URL.
pub(super) fn without_scheme(connection: &str) -> Option<&str> {
    connection.strip_prefix("postgres://").or_else(|| connection.strip_prefix("postgresql://"))
}

/// Returns whether a URL has an unencoded `@` after its login and before its query. The database name may then be the
/// tail of a password.
pub(super) fn may_have_password_in_path(connection: &str) -> bool {
    let Some(url) = without_scheme(connection) else { return false };
    let (_, rest) = split_login(url);
    let (before_query, _) = split_before(rest, &['?']);
    before_query.contains('@')
}

/// Splits a URL without its scheme into the login (`user:password`) and the text after the `@`. If the URL has no
/// login, returns an empty login and the whole URL.
fn split_login(url: &str) -> (&str, &str) {
    let is_login = |login: &str| !login.contains('/') || has_slash_in_password(url, login);
    url.split_once('@').filter(|(login, _)| is_login(login)).unwrap_or(("", url))
}

/// Returns whether `login`, the text before the first `@` in `url`, is a user and a password despite containing a `/`.
///
/// libpq parses `user:pass/word@host` as the host `user` with the port `pass`. That interpretation takes precedence
/// whenever libpq could connect with it.
fn has_slash_in_password(url: &str, login: &str) -> bool {
    let has_password = login.split_once(':').is_some_and(|(user, _)| !user.contains(['/', '[']));
    if !has_password || has_login_in_query(login) {
        return false;
    }
    let Some((_, ports, _)) = split_hosts(url) else { return true };
    if is_valid_port_list(&percent_decode_str(&ports).collect::<Vec<_>>()) {
        // The ports are valid, but libpq still rejects an `@` in an option name.
        return login.split_once('?').is_some_and(|(_, query)| !query.contains('='));
    }
    // A `port` option in the query overrides the invalid ports after the hosts.
    let as_libpq = url_options("", url).unwrap_or_default();
    as_libpq.iter().rfind(|pair| pair.key == "port").is_none_or(|port| !is_valid_port_list(&port.value))
}

/// Returns whether a connection could use this comma-separated list of ports: all entries parse, and at least one is
/// not 0. An empty entry means the default port.
fn is_valid_port_list(list: &[u8]) -> bool {
    let number = |port: &str| if port.is_empty() { Ok(DEFAULT_PORT) } else { port.trim_matches(is_space).parse() };
    let ports: Result<Vec<u16>, _> = String::from_utf8_lossy(list).split(',').map(number).collect();
    ports.is_ok_and(|ports| ports.iter().any(|port| *port > 0))
}

/// Returns whether `login`, the text before a URL's first `@`, ends in a query that sets `user` or `password`.
fn has_login_in_query(login: &str) -> bool {
    login.split_once('?').is_some_and(|(_, query)| query.contains("password=") || query.contains("user="))
}

/// Splits `user:password@host:port,host:port/database?key=value&key=value` into its options.
fn split_url(url: &str) -> Result<Vec<ConnectionOption>, SyntaxProblem> {
    let (login, rest) = split_login(url);
    url_options(login, rest)
}

/// Returns the percent-decoded options of a URL, given its `login` (`user:password`, or empty) and the `rest` after the
/// `@`.
fn url_options(login: &str, rest: &str) -> Result<Vec<ConnectionOption>, SyntaxProblem> {
    // libpq would treat the part of such a password after the `@` as the host.
    if has_login_in_query(login) {
        return Err("malformed: put a `/` before the `?`, or write the `@` in the query as `%40`");
    }
    let (user, password) = login.split_once(':').unwrap_or((login, ""));
    let (hosts, ports, rest) = split_hosts(rest).ok_or(MALFORMED)?;
    let (path, query) = rest.split_once('?').unwrap_or((rest, ""));
    let database = path.strip_prefix('/').unwrap_or(path);
    let named = [("user", user), ("password", password), ("host", &hosts), ("port", &ports), ("dbname", database)];
    let mut pairs = Vec::new();
    for (key, value) in named.into_iter().filter(|(_, value)| !value.is_empty()) {
        pairs.push(ConnectionOption { key: key.into(), value: percent_decode_str(value).collect() });
    }
    for option in query.split_terminator('&') {
        let (key, value) = option.split_once('=').ok_or(MALFORMED)?;
        let key = percent_decode_str(key).decode_utf8().map_err(|_| MALFORMED)?;
        pairs.push(ConnectionOption { key: key.into(), value: percent_decode_str(value).collect() });
    }
    Ok(pairs)
}

/// Parses the `host:port,host:port` list at the start of `text`. Returns the comma-separated hosts, the comma-separated
/// ports and the remaining text, or `None` if a bracketed IPv6 address is malformed.
fn split_hosts(mut text: &str) -> Option<(String, String, &str)> {
    let (mut hosts, mut ports) = (Vec::new(), Vec::new());
    loop {
        let (host, rest) = match text.strip_prefix('[') {
            Some(address) => address.split_once(']').filter(|(address, _)| !address.is_empty())?,
            None => split_before(text, &[':', '/', '?', ',']),
        };
        let (port, rest) = rest.strip_prefix(':').map_or(("", rest), |port| split_before(port, &['/', '?', ',']));
        hosts.push(host);
        ports.push(port);
        match rest.chars().next() {
            Some(',') => text = &rest[1..],
            Some('/' | '?') | None => return Some((hosts.join(","), ports.join(","), rest)),
            Some(_) => return None,
        }
    }
}

/// Splits `text` before the first character that is in `ends`. If there is none, the second part is empty.
fn split_before<'a>(text: &'a str, ends: &[char]) -> (&'a str, &'a str) {
    text.split_at(text.find(ends).unwrap_or(text.len()))
}

/// Splits `key=value key='a value'` into its options. Returns `None` if the string is malformed.
fn split_pairs(connection: &str) -> Option<Vec<ConnectionOption>> {
    let (mut pairs, mut rest) = (Vec::new(), connection.trim_start_matches(is_space));
    while !rest.is_empty() {
        let (key, after) = rest.split_once('=')?;
        let (value, after) = split_value(after.trim_start_matches(is_space))?;
        pairs.push(ConnectionOption { key: key.trim_end_matches(is_space).into(), value: value.into() });
        rest = after.trim_start_matches(is_space);
    }
    Some(pairs)
}

/// Parses the value at the start of `text`, and removes its quotes and backslash escapes. Returns the value and the
/// remaining text, or `None` if a quote is not closed.
fn split_value(text: &str) -> Option<(String, &str)> {
    let is_quoted = text.starts_with('\'');
    let (mut chars, mut value) = (text[usize::from(is_quoted)..].chars(), String::new());
    loop {
        match chars.next() {
            None if is_quoted => return None,
            None => return Some((value, "")),
            Some('\'') if is_quoted => return Some((value, chars.as_str())),
            Some(space) if is_space(space) && !is_quoted => return Some((value, chars.as_str())),
            Some('\\') => value.extend(chars.next()),
            Some(character) => value.push(character),
        }
    }
}

/// Returns whether `character` is whitespace according to C's `isspace`.
fn is_space(character: char) -> bool {
    matches!(character, ' ' | '\t'..='\r')
}
