//! Parses a connection string as libpq does. The only side effect is a warning if one host replaces another.
//!
//! [`options`] splits the string, because the `tokio-postgres` parser can extract different hosts than libpq does. That
//! parser is used only to interpret the values.
//!
//! **No error quotes a value.** In a malformed string, any part may be the password.

use std::{collections::BTreeMap, error::Error as StdError, fmt::Display};

use tokio_postgres::{Config, Error};

use super::{
    options::{self, ConnectionOption, MALFORMED},
    ssl_options::{RootCertSource, SslMode, SslOptions},
};
use crate::error::KinesisError;

/// The libpq options that are not supported. An error may name these wherever they appear in the string.
const UNSUPPORTED_OPTIONS: &str = "client_encoding fallback_application_name gssdelegation gssencmode gsslib \
                           keepalives_count krbsrvname passfile replication require_auth requirepeer requiressl \
                           service ssl_max_protocol_version ssl_min_protocol_version sslcert sslcertmode \
                           sslcompression sslcrl sslcrldir sslkey sslpassword sslsni";

pub(crate) struct Address {
    pub(super) config: Config,
    pub(super) ssl: SslOptions,
    /// Whether the database name may be the tail of a password, in which case no error may show it.
    pub(super) hides_database: bool,
}

impl From<Config> for Address {
    fn from(config: Config) -> Self {
        Self { ssl: SslOptions::from_driver_mode(config.get_ssl_mode()), config, hides_database: false }
    }
}

impl Address {
    /// Parses a connection string, given as a URL or as `key=value` pairs. As in libpq, the last value of a repeated
    /// option wins.
    pub(crate) fn parse(connection: &str) -> Result<Self, KinesisError> {
        let pairs = options::split(connection).map_err(malformed_error)?;
        check_option_names(&pairs, options::without_scheme(connection).is_some())?;
        let replaced = replaced_host(&pairs);
        let mut last: BTreeMap<_, _> = pairs.into_iter().map(|ConnectionOption { key, value }| (key, value)).collect();
        // An empty value means the default.
        last.retain(|key, value| !value.is_empty() || key == "sslmode");
        let password = last.remove("password");
        let texts = last.iter().map(|(key, value)| Ok((key.as_str(), str::from_utf8(value)?)));
        let mut texts: BTreeMap<_, _> =
            texts.collect::<Result<_, std::str::Utf8Error>>().map_err(|_| malformed_error(MALFORMED))?;
        let ssl = parse_ssl_options(texts.remove("sslmode"), texts.remove("sslrootcert"))?;
        let quoted = |(key, value): (_, &str)| format!("{key}='{}'", value.replace('\\', r"\\").replace('\'', r"\'"));
        let rest: Vec<_> = texts.into_iter().map(quoted).collect();
        let mut config: Config = rest.join(" ").parse().map_err(|error| config_error(&error))?;
        if let Some(password) = password {
            config.password(password);
        }
        if let Some(option) = replaced {
            tracing::warn!(
                option,
                "a later host replaces an earlier one in the PostgreSQL connection string: to use both, list them with \
                 commas, as in `host=a,b port=5432,5433`, or else remove the earlier one"
            );
        }
        Ok(Self { config, ssl, hides_database: options::may_have_password_in_path(connection) })
    }
}

/// Returns the option, `host` or `hostaddr`, whose repetition overrides an earlier server, if any. The same host with a
/// different port counts as a different server. The caller warns about it, because the user may have meant to list both
/// hosts.
fn replaced_host(pairs: &[ConnectionOption]) -> Option<&'static str> {
    let values = |key: &'static str| {
        let all = pairs.iter().filter(move |pair| pair.key == key).map(|pair| &pair.value);
        // A list of empty host names, as in `postgres://:1,:2`, specifies no server.
        all.skip_while(|list| list.iter().all(|byte| *byte == b','))
    };
    let differ = |key| values(key).min() != values(key).max();
    ["host", "hostaddr"].into_iter().find(|&key| differ(key) || values(key).count() > 1 && differ("port"))
}

/// Rejects malformed and unsupported option names. The error includes the name, unless it may be part of a password.
fn check_option_names(pairs: &[ConnectionOption], is_url: bool) -> Result<(), KinesisError> {
    let is_unknown = |error: Error| source_message(&error).starts_with("unknown option");
    for (index, ConnectionOption { key, value }) in pairs.iter().enumerate() {
        if key.is_empty() || key.len() > 64 || !key.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_') {
            return Err(malformed_error(MALFORMED));
        }
        if key == "sslrootcert" || !format!("{key}=1").parse::<Config>().is_err_and(is_unknown) {
            continue;
        }
        let has_at_sign = |pair: &ConnectionOption| pair.key.contains('@') || pair.value.contains(&b'@');
        let precedes_at_sign = value.contains(&b'@') || is_url && pairs[index..].iter().any(has_at_sign);
        let may_be_secret = index > 0 && pairs[index - 1].key == "password" || precedes_at_sign;
        if may_be_secret && !UNSUPPORTED_OPTIONS.split(' ').any(|known| known == key) {
            return Err(malformed_error("malformed, or with an unknown option behind the password"));
        }
        return Err(invalid_connection_error(format_args!(
            "the option `{key}` is not supported: correct its name, or remove it"
        )));
    }
    Ok(())
}

/// As in libpq, `sslrootcert=system` implies and requires `verify-full`.
fn parse_ssl_options(mode: Option<&str>, roots: Option<&str>) -> Result<SslOptions, KinesisError> {
    let roots = match roots {
        None => RootCertSource::Default,
        Some("system") => RootCertSource::System,
        Some(file) => RootCertSource::File(file.into()),
    };
    let mode = match mode {
        None if roots == RootCertSource::System => SslMode::VerifyFull,
        Some("verify-full") => SslMode::VerifyFull,
        Some(_) if roots == RootCertSource::System => {
            return Err(invalid_connection_error("sslrootcert=system needs sslmode=verify-full"));
        }
        None => SslMode::Unset,
        Some("disable") => SslMode::Disable,
        Some("allow") => SslMode::Allow,
        Some("prefer") => SslMode::Prefer,
        Some("require") => SslMode::Require,
        Some("verify-ca") => SslMode::VerifyCa,
        Some(_) => {
            return Err(invalid_connection_error(
                "invalid value for option `sslmode`; expected disable, allow, prefer, require, verify-ca or \
                 verify-full",
            ));
        }
    };
    Ok(SslOptions { mode, roots })
}

fn source_message(error: &Error) -> String {
    error.source().map(ToString::to_string).unwrap_or_default()
}

/// Converts a parse error from `tokio-postgres` to an error that quotes no part of the connection string.
fn config_error(error: &Error) -> KinesisError {
    // Only a cause about an invalid value is safe to show: it names a known option. Other causes quote the string.
    let cause = source_message(error);
    if cause.contains("`port`") {
        return malformed_error(&format!("{cause}, or a password with a `/`, which a URL needs as `%2F`"));
    }
    malformed_error(if cause.starts_with("invalid value for option") { &cause } else { MALFORMED })
}

/// `cause` must not quote the string.
fn malformed_error(cause: &str) -> KinesisError {
    invalid_connection_error(format_args!(
        "{cause}; expected postgres://user:password@host:port/database, percent-encoded, or key=value pairs"
    ))
}

pub(super) fn invalid_connection_error(problem: impl Display) -> KinesisError {
    KinesisError::invalid("PostgreSQL connection", problem.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_options_of_tls_are_taken_out_of_both_forms() {
        let file = |name: &str| RootCertSource::File(name.into());
        let table = [
            ("postgres://u:p?w@h/d", SslMode::Unset, RootCertSource::Default),
            ("postgres://u:p?w@h/d?sslmode=verify-full&sslrootcert=a%20b.pem", SslMode::VerifyFull, file("a b.pem")),
            ("postgresql://u:p?w@h?sslrootcert=system&dbname=d&", SslMode::VerifyFull, RootCertSource::System),
            (
                "postgres://u:p?w@h/d?sslmode=disable&sslmode=allow&sslrootcert=",
                SslMode::Allow,
                RootCertSource::Default,
            ),
            (
                r"user=u sslmode = verify-ca password='p?w' sslrootcert='\'a b'host=h dbname=d",
                SslMode::VerifyCa,
                file("'a b"),
            ),
            (r" sslrootcert=a\ b user=u password=p?w host=h dbname=d ", SslMode::Unset, file("a b")),
        ];
        let rest: Config = "user=u password=p?w host=h dbname=d".parse().unwrap();
        for (connection, mode, roots) in table {
            let Address { config, ssl, .. } = Address::parse(connection).unwrap();
            assert_eq!((&config, ssl.mode, ssl.roots), (&rest, mode, roots), "{connection}");
        }
    }

    #[test]
    fn a_raw_slash_is_part_of_the_password_where_libpq_finds_no_port() {
        let passwords = "a/b a/ a//b/c a/b?c a?b/c a/b?c=d&e a,b/c a/b,c a:b/c :/a 1:2/a 1,a:b/c a,[b/c 65536/a 0/a \
                         -1/a 1a/b+c== a/#% /a?b 1/a?b ?/a";
        let places = ["h", "h/d", "h:1,[::1]:2/d?sslmode=require", "/d?host=/run", "h/d?application_name=a@b"];
        for (password, place) in passwords.split(' ').flat_map(|password| places.map(|place| (password, place))) {
            let mut expected = Address::parse(&format!("postgres://u@{place}")).unwrap().config;
            expected.password(password);
            let found = Address::parse(&format!("postgres://u:{password}@{place}")).map(|address| address.config);
            assert_eq!(found.ok(), Some(expected), "{password}@{place}");
        }
    }

    #[test]
    fn a_slash_ends_the_hosts_where_libpq_finds_a_port() {
        let table = [
            ("h/a@b", "host=h dbname=a@b"),
            ("h:/a@b", "host=h dbname=a@b"),
            ("h:%31/a@b", "host=h port=1 dbname=a@b"),
            ("h:0,i/a@b", "host=h,i port=0,5432 dbname=a@b"),
            ("h:x/a@b?port=1", "host=h port=1 dbname=a@b"),
            ("h:1/d?application_name=a@b", "host=h port=1 dbname=d application_name=a@b"),
        ];
        for (url, pairs) in table {
            assert_eq!(Address::parse(&format!("postgres://{url}")).unwrap().config, pairs.parse().unwrap(), "{url}");
        }
        for mistyped in ["h:1/a@b?port=x", "h:1/d?usr=a@b", "h:x/d?user=a@b", "[::1]:x/a@b", "h/d?a@b"] {
            assert!(Address::parse(&format!("postgres://{mistyped}")).is_err(), "{mistyped}");
        }
    }

    #[test]
    fn a_password_that_looks_like_an_option_stays_whole() {
        let Address { config, ssl, .. } = Address::parse("host=h password='a sslmode=disable'").unwrap();
        assert_eq!((config.get_password(), ssl.mode), (Some(&b"a sslmode=disable"[..]), SslMode::Unset));
    }
}
