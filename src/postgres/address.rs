//! Reads a connection string as libpq does: pure.
//!
//! `tokio-postgres` parses most of it. This takes out what that parser refuses or misreads: the options of TLS, and a
//! `port` in the query of a URL.
//!
//! **No error quotes a value.** In a malformed string, any part may be the password.

use std::{borrow::Cow, error::Error as StdError, fmt::Display};

use percent_encoding::percent_decode_str;
use tokio_postgres::{Config, Error};

use super::ssl_options::{Roots, SslMode, SslOptions};
use crate::error::KinesisError;

/// The options of libpq that are not supported. An error may name them wherever they stand.
const UNSUPPORTED: &str = "client_encoding fallback_application_name gssdelegation gssencmode gsslib keepalives_count \
                           krbsrvname passfile replication require_auth requirepeer requiressl service \
                           ssl_max_protocol_version ssl_min_protocol_version sslcert sslcertmode sslcompression sslcrl \
                           sslcrldir sslkey sslpassword sslsni";

/// Where a database is, and how its connections are encrypted.
pub(crate) struct Address {
    pub(super) config: Config,
    /// The ports that replace those of `config`.
    pub(super) ports: Option<Vec<u16>>,
    pub(super) ssl: SslOptions,
}

impl From<Config> for Address {
    fn from(config: Config) -> Self {
        Self { ssl: SslOptions::of(config.get_ssl_mode()), config, ports: None }
    }
}

/// One option of a connection string.
struct Pair<'a> {
    key: Cow<'a, str>,
    value: Cow<'a, str>,
    /// Both, as they were written.
    text: &'a str,
}

impl Address {
    pub(crate) fn parse(connection: &str) -> Result<Self, KinesisError> {
        let is_url = connection.starts_with("postgres://") || connection.starts_with("postgresql://");
        let split = if is_url { split_url(connection) } else { split_pairs(connection).map(|pairs| ("", pairs)) };
        let (head, pairs) = split.ok_or_else(|| malformed("malformed"))?;
        check_names(&pairs)?;
        let last = |key: &str| pairs.iter().rfind(|pair| pair.key == key).map(|pair| &*pair.value);
        // Beside a `host` in the query, a `port` is that host's own.
        let ports = last("port").filter(|_| is_url && last("host").is_none());
        let is_taken = |key: &str| key == "sslmode" || key == "sslrootcert" || key == "port" && ports.is_some();
        let rest: Vec<_> = pairs.iter().filter(|pair| !is_taken(&pair.key)).map(|pair| pair.text).collect();
        let rest = if is_url { format!("{head}?{}", rest.join("&")) } else { rest.join(" ") };
        let ports = ports.map(|ports| ports.split(',').map(str::parse).collect::<Result<_, _>>()).transpose();
        Ok(Self {
            config: rest.parse().map_err(|error| refused(&error))?,
            ports: ports.map_err(|_| malformed("invalid value for option `port`"))?,
            ssl: ssl_options(last("sslmode"), last("sslrootcert").filter(|roots| !roots.is_empty()))?,
        })
    }
}

/// What precedes the query of a URL, and the options in the query.
fn split_url(url: &str) -> Option<(&str, Vec<Pair<'_>>)> {
    // As in `tokio-postgres`, a password may hold a `?`.
    let host = url.find('@').unwrap_or_default();
    let Some(mark) = url[host..].find('?').map(|mark| host + mark) else { return Some((url, Vec::new())) };
    let decode = |text| percent_decode_str(text).decode_utf8().ok();
    let pair = |text| {
        let (key, value) = str::split_once(text, '=')?;
        Some(Pair { key: decode(key)?, value: decode(value)?, text })
    };
    Some((&url[..mark], url[mark + 1..].split_terminator('&').map(pair).collect::<Option<_>>()?))
}

/// The options of `key=value key='a value'`.
fn split_pairs(connection: &str) -> Option<Vec<Pair<'_>>> {
    let (mut pairs, mut rest) = (Vec::new(), connection.trim_start());
    while !rest.is_empty() {
        let (key, after) = rest.split_once('=')?;
        let (value, after) = split_value(after.trim_start())?;
        pairs.push(Pair { key: key.trim_end().into(), value: value.into(), text: &rest[..rest.len() - after.len()] });
        rest = after.trim_start();
    }
    Some(pairs)
}

/// The value at the start of this text, without its quotes and backslashes, and what follows it.
fn split_value(text: &str) -> Option<(String, &str)> {
    let is_quoted = text.starts_with('\'');
    let (mut letters, mut value) = (text[usize::from(is_quoted)..].chars(), String::new());
    loop {
        match letters.next() {
            None if is_quoted => return None,
            None => return Some((value, "")),
            Some('\'') if is_quoted => return Some((value, letters.as_str())),
            Some(space) if space.is_whitespace() && !is_quoted => return Some((value, letters.as_str())),
            Some('\\') => value.extend(letters.next()),
            Some(letter) => value.push(letter),
        }
    }
}

/// Refuses an option that is not supported, and names it unless it may be a piece of a password.
fn check_names(pairs: &[Pair<'_>]) -> Result<(), KinesisError> {
    let is_unknown = |error: Error| cause(&error).starts_with("unknown option");
    for (index, Pair { key, .. }) in pairs.iter().enumerate() {
        if key.is_empty() || key.len() > 64 || !key.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_') {
            return Err(malformed("malformed"));
        }
        if key == "sslrootcert" || !format!("{key}=1").parse::<Config>().is_err_and(is_unknown) {
            continue;
        }
        let may_be_secret = index > 0 && pairs[index - 1].key == "password" || pairs[index].text.contains('@');
        if may_be_secret && !UNSUPPORTED.split(' ').any(|known| known == key) {
            return Err(malformed("malformed, or with an unknown option behind the password"));
        }
        return Err(invalid(format_args!("the option `{key}` is not supported: correct its name, or remove it")));
    }
    Ok(())
}

fn ssl_options(mode: Option<&str>, roots: Option<&str>) -> Result<SslOptions, KinesisError> {
    let roots = match roots {
        None => Roots::Default,
        Some("system") => Roots::System,
        Some(file) => Roots::File(file.into()),
    };
    let mode = match mode {
        None if roots == Roots::System => SslMode::VerifyFull,
        Some("verify-full") => SslMode::VerifyFull,
        Some(_) if roots == Roots::System => return Err(invalid("sslrootcert=system needs sslmode=verify-full")),
        Some("disable") => SslMode::Disable,
        Some("allow") => SslMode::Allow,
        Some("prefer") | None => SslMode::Prefer,
        Some("require") => SslMode::Require,
        Some("verify-ca") => SslMode::VerifyCa,
        Some(_) => {
            return Err(invalid(
                "invalid value for option `sslmode`; expected disable, allow, prefer, require, verify-ca or \
                 verify-full",
            ));
        }
    };
    Ok(SslOptions { mode, roots, always_verifies: false })
}

fn cause(error: &Error) -> String {
    error.source().map(ToString::to_string).unwrap_or_default()
}

fn refused(error: &Error) -> KinesisError {
    // This cause names a known option. The others quote the string.
    let cause = cause(error);
    malformed(if cause.starts_with("invalid value for option") { &cause } else { "malformed" })
}

fn malformed(cause: &str) -> KinesisError {
    invalid(format_args!(
        "{cause}; expected postgres://user:password@host:port/database, percent-encoded, or key=value pairs"
    ))
}

pub(super) fn invalid(problem: impl Display) -> KinesisError {
    KinesisError::invalid("PostgreSQL connection", problem.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_options_of_tls_are_taken_out_of_both_forms() {
        let file = |name: &str| Roots::File(name.into());
        let table = [
            ("postgres://u:p?w@h/d", SslMode::Prefer, Roots::Default),
            ("postgres://u:p?w@h/d?sslmode=verify-full&sslrootcert=a%20b.pem", SslMode::VerifyFull, file("a b.pem")),
            ("postgresql://u:p?w@h?sslrootcert=system&dbname=d&", SslMode::VerifyFull, Roots::System),
            ("postgres://u:p?w@h/d?sslmode=disable&sslmode=allow&sslrootcert=", SslMode::Allow, Roots::Default),
            (
                r"user=u sslmode = verify-ca password='p?w' sslrootcert='\'a b'host=h port=5432 dbname=d",
                SslMode::VerifyCa,
                file("'a b"),
            ),
            (r" sslrootcert=a\ b user=u password=p?w host=h port=5432 dbname=d ", SslMode::Prefer, file("a b")),
        ];
        let rest: Config = "user=u password=p?w host=h port=5432 dbname=d".parse().unwrap();
        for (connection, mode, roots) in table {
            let Address { config, ssl, .. } = Address::parse(connection).unwrap();
            assert_eq!((&config, ssl.mode, ssl.roots), (&rest, mode, roots), "{connection}");
        }
    }

    #[test]
    fn a_password_that_looks_like_an_option_stays_whole() {
        let Address { config, ssl, .. } = Address::parse("host=h password='a sslmode=disable'").unwrap();
        assert_eq!((config.get_password(), ssl.mode), (Some(&b"a sslmode=disable"[..]), SslMode::Prefer));
    }
}
