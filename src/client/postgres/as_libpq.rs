//! Drawn connection strings, which libpq itself reads too.

use std::{
    collections::BTreeMap,
    io::Write,
    process::{Command, Stdio},
};

use kinesis_stream_seeds::Rng;
use tokio_postgres::config::Host;

use super::{address::Address, connector::LoginConfig, ssl_options::SslMode};

type Options = BTreeMap<String, String>;

const SIGNS: [&str; 22] = [
    "@", ":", "/", "?", "&", "=", ",", "[", "]", "%", "%40", "%2F", "%2C", "%00", "#", "+", "'", "\\", "\u{a0}", "ä",
    "1", "x",
];

fn value(rng: &mut Rng, key: &str) -> String {
    let usual: &[&str] = match key {
        "host" => &["one", "two", "one,two", "127.0.0.1", "%2Frun", "/cloudsql/a:b", ""],
        "hostaddr" => &["127.0.0.1", "127.0.0.2,127.0.0.3", ""],
        "port" => &["1", "6432", "1,2", ",2", ""],
        "sslmode" => &["disable", "allow", "prefer", "require", "verify-ca", "verify-full"],
        _ => &["app", "db", "p@ss", "a/b", "a?b", ""],
    };
    (*rng.pick(usual)).to_owned()
}

fn option(rng: &mut Rng) -> (&'static str, String) {
    let key = *rng.pick(&["host", "host", "hostaddr", "port", "user", "password", "dbname", "sslmode"]);
    (key, value(rng, key))
}

fn url(rng: &mut Rng) -> String {
    let login = match rng.below(4) {
        0 => String::new(),
        1 => format!("{}@", value(rng, "user")),
        _ => format!("{}:{}@", value(rng, "user"), value(rng, "password")),
    };
    let host = |rng: &mut Rng| {
        [*rng.pick(&["one", "two", "[::1]", "%2Frun", ""]), *rng.pick(&["", "", ":1", ":6432", ":"])].concat()
    };
    let hosts: Vec<_> = (0..=rng.below(2)).map(|_| host(rng)).collect();
    let query: Vec<_> = (0..rng.below(4)).map(|_| option(rng)).map(|(key, value)| format!("{key}={value}")).collect();
    let path = *rng.pick(&["", "/", "/db", "/db", "/d@b"]);
    let mark = if query.is_empty() { "" } else { "?" };
    format!("postgres://{login}{}{path}{mark}{}", hosts.join(","), query.join("&"))
}

fn pairs(rng: &mut Rng) -> String {
    let pair = |rng: &mut Rng| {
        let ((key, value), quote) = (option(rng), *rng.pick(&["", "", "'"]));
        let (equals, space) = (*rng.pick(&["=", "=", " = "]), *rng.pick(&[" ", " ", "\t", "\u{b}", ""]));
        format!("{key}{equals}{quote}{value}{quote}{space}")
    };
    (0..=rng.below(6)).map(|_| pair(rng)).collect()
}

fn draw(seed: u64) -> String {
    let rng = &mut Rng(seed);
    let mut connection = if rng.one_in(3) { pairs(rng) } else { url(rng) };
    while rng.one_in(3) {
        let at = connection.floor_char_boundary(rng.index(connection.len() + 1));
        connection.insert_str(at, rng.pick::<&str>(&SIGNS));
    }
    connection
}

fn ask_libpq(connections: &[String]) -> Vec<Options> {
    let mut python = Command::new("python3");
    python.args(["-c", include_str!("as_libpq/parse.py")]).env_clear().env("PATH", std::env::var_os("PATH").unwrap());
    let python = python.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    for connection in connections {
        writeln!(python.stdin.as_ref().unwrap(), "{}", serde_json::to_string(connection).unwrap()).unwrap();
    }
    let lines = python.wait_with_output().unwrap().stdout;
    serde_json::Deserializer::from_slice(&lines).into_iter().map(Result::unwrap).collect()
}

/// The options that say where a connection leads, as libpq names them.
fn destination(Address { config, ssl, .. }: &Address) -> [(&'static str, String); 7] {
    let host = |host: &Host| match host {
        Host::Tcp(name) => name.clone(),
        Host::Unix(path) => path.display().to_string(),
    };
    let mode = match ssl.mode {
        SslMode::Unset => String::new(),
        SslMode::VerifyCa => "verify-ca".into(),
        SslMode::VerifyFull => "verify-full".into(),
        mode => format!("{mode:?}").to_lowercase(),
    };
    [
        ("host", config.get_hosts().iter().map(host).collect::<Vec<_>>().join(",")),
        ("hostaddr", config.get_hostaddrs().iter().map(ToString::to_string).collect::<Vec<_>>().join(",")),
        ("port", config.get_ports().iter().map(ToString::to_string).collect::<Vec<_>>().join(",")),
        ("user", config.get_user().unwrap_or_default().into()),
        ("password", String::from_utf8_lossy(config.get_password().unwrap_or_default()).into()),
        ("dbname", config.get_dbname().unwrap_or_default().into()),
        ("sslmode", mode),
    ]
}

/// The value with which libpq would connect.
fn effective(options: &Options, key: &str) -> String {
    let port = |port: &str| if port.is_empty() { "5432".into() } else { port.parse::<u16>().unwrap_or(0).to_string() };
    match (key, options.get(key).map_or("", String::as_str)) {
        ("port", ports) if !ports.is_empty() => ports.split(',').map(port).collect::<Vec<_>>().join(","),
        (_, value) => value.into(),
    }
}

/// Whether libpq refuses the string, or one of its ports.
fn leads_nowhere(options: &Options) -> bool {
    options.contains_key("error") || effective(options, "port").split(',').any(|port| port == "0")
}

/// Whether the login of a URL has a raw `/` that means the same as `%2F`.
fn is_read_as_if_encoded(connection: &str) -> bool {
    let Some((login, rest)) = connection.strip_prefix("postgres://").and_then(|url| url.split_once('@')) else {
        return false;
    };
    let encoded = format!("postgres://{}@{rest}", login.replace('/', "%2F"));
    let read = |url: &str| Address::parse(url).ok().as_ref().map(destination);
    login.contains('/') && read(connection) == read(&encoded)
}

#[test]
#[ignore = "needs Python and libpq"]
fn a_connection_string_leads_where_it_leads_libpq_or_is_refused() {
    let connections: Vec<_> = (0..20_000).map(draw).collect();
    let answers = ask_libpq(&connections);
    assert_eq!(answers.len(), connections.len());
    let (mut accepted, mut wrong) = (0, Vec::new());
    for (connection, options) in connections.iter().zip(answers) {
        if Address::parse(connection).and_then(LoginConfig::new).is_err() {
            continue;
        }
        let is_right = match options.get("error") {
            _ if leads_nowhere(&options) && is_read_as_if_encoded(connection) => true,
            Some(error) => {
                error.starts_with("extra key/value separator") || error.starts_with("invalid percent-encoded")
            }
            None => destination(&Address::parse(connection).unwrap())
                .iter()
                .all(|(key, ours)| *ours == effective(&options, key)),
        };
        if is_right {
            accepted += 1;
        } else {
            wrong.push((connection, options));
        }
    }
    assert!(wrong.is_empty(), "{} differ, such as {:?}", wrong.len(), &wrong[..wrong.len().min(10)]);
    assert!(accepted >= 5_000, "only {accepted} are accepted");
}
