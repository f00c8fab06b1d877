//! `sslmode` and `sslrootcert`, against servers that admit only TLS. `psql` says what libpq does in each case.

use std::{env, fs, process::Command};

use kinesis_stream::{LeaseStore, PostgresLeaseStore, StoreErrorKind};
use kinesis_stream_support::chain;

use super::servers::{SELF_SIGNED, Server};

/// The authority `root.crt`, and a certificate for `localhost` from it.
pub(super) const OWN_AUTHORITY: [&str; 2] = [
    "req -x509 -newkey rsa:2048 -nodes -days 2 -subj /CN=authority -keyout root.key -out root.crt",
    "req -x509 -newkey rsa:2048 -nodes -days 2 -subj /CN=server -keyout server.key -out server.crt -CA root.crt \
     -CAkey root.key -addext subjectAltName=DNS:localhost -addext basicConstraints=critical,CA:FALSE",
];

/// Connects to a host with these options, in which `{home}` is the folder of the server. Without `refusal` that must
/// work. Returns whether libpq connects.
async fn check(server: &Server, host: &str, options: &str, refusal: Option<&str>) -> bool {
    let options = options.replace("{home}/", &server.file(""));
    let url = format!("postgres://postgres@{host}/postgres?port={}&{options}", server.port);
    let url = url.trim_end_matches('&');
    let store = PostgresLeaseStore::new(url, "leases").unwrap().create_if_missing();
    match (store.leases("default", "stream").await, refusal) {
        (Ok(_), None) => {}
        (Err(error), Some(cause)) if error.kind() == StoreErrorKind::Unusable && chain(&error).contains(cause) => {}
        (found, _) => panic!("{url}: expected {refusal:?}, found {found:?}"),
    }
    Command::new("psql").args([url, "--no-psqlrc", "--command=SELECT"]).output().unwrap().status.success()
}

async fn check_as_libpq(server: &Server, table: &[(&str, &str, Option<&str>)]) {
    for (host, options, refusal) in table {
        assert_eq!(check(server, host, options, *refusal).await, refusal.is_none(), "libpq: {host}, {options}");
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL's programs"]
async fn each_mode_means_what_it_means_in_libpq() {
    let server = Server::with_only_tls(&OWN_AUTHORITY);
    server.openssl("req -x509 -newkey rsa:2048 -nodes -days 2 -subj /CN=other -keyout other.key -out other.crt");
    let [other, root] = ["other.crt", "root.crt"].map(|name| fs::read_to_string(server.file(name)).unwrap());
    fs::write(server.file("bundle.pem"), format!("{other}# Another region\n{root}")).unwrap();
    let table = [
        ("localhost", "sslmode=verify-full&sslrootcert={home}/bundle.pem", None),
        ("127.0.0.1", "sslmode=verify-full&sslrootcert={home}/root.crt", Some("not valid for name")),
        ("localhost", "sslmode=verify-full&sslrootcert={home}/other.crt", Some("UnknownIssuer")),
        ("localhost", "sslmode=verify-full", Some("set sslrootcert")),
        ("localhost", "sslmode=verify-full&sslrootcert={home}/missing.crt", Some("cannot be read")),
        ("localhost", "sslmode=verify-full&sslrootcert={home}/root.key", Some("PEM format")),
        ("127.0.0.1", "sslmode=verify-ca&sslrootcert={home}/root.crt", None),
        ("127.0.0.1", "sslmode=verify-ca&sslrootcert={home}/other.crt", Some("UnknownIssuer")),
        ("127.0.0.1", "sslmode=require", None),
        ("127.0.0.1", "sslmode=require&sslrootcert={home}/root.crt", None),
        ("127.0.0.1", "sslmode=require&sslrootcert={home}/other.crt", Some("UnknownIssuer")),
        ("127.0.0.1", "sslrootcert={home}/other.crt", Some("UnknownIssuer")),
        ("127.0.0.1", "", None),
        ("", "hostaddr=127.0.0.1", None),
        ("127.0.0.1", "sslmode=allow", None),
        ("127.0.0.1", "sslmode=disable", Some("set sslmode=require")),
    ];
    check_as_libpq(&server, &table).await;
    check(&server, "localhost", "sslrootcert=system", Some("UnknownIssuer")).await;
    fs::write(server.file("windows.pem"), format!("\u{feff}{}", root.replace('\n', "\r\n"))).unwrap();
    check(&server, "localhost", "sslmode=verify-full&sslrootcert={home}/windows.pem", None).await;

    server.admit("hostnossl");
    check_as_libpq(&server, &[("localhost", "", None), ("localhost", "sslrootcert={home}/other.crt", None)]).await;
}

/// A server that admits only TLS, with a certificate for `one.db.test` from the authority `root.crt`.
fn remote_server() -> Server {
    Server::with_only_tls(&[OWN_AUTHORITY[0], &OWN_AUTHORITY[1].replace("localhost", "one.db.test")])
}

#[tokio::test]
#[ignore = "needs PostgreSQL's programs"]
async fn without_a_mode_the_authority_and_the_name_of_a_remote_server_are_verified() {
    let server = remote_server();
    let table = [
        ("one.db.test", "", Some("sslrootcert")),
        ("one.db.test", "", Some("sslmode")),
        ("one.db.test", "sslrootcert={home}/root.crt", None),
        ("two.db.test", "sslrootcert={home}/root.crt", Some("not valid for name")),
        ("two.db.test", "sslmode=verify-ca&sslrootcert={home}/root.crt", None),
        ("two.db.test", "sslmode=require", None),
        ("two.db.test", "sslmode=prefer", None),
    ];
    for (host, options, refusal) in table {
        check(&server, host, &format!("hostaddr=127.0.0.1&{options}"), refusal).await;
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL's programs"]
async fn without_a_mode_the_roots_are_those_of_root_crt_or_else_those_of_the_system() {
    if let Ok(port) = env::var(PORT_OF_CHILD) {
        let connection = format!("host=one.db.test hostaddr=127.0.0.1 port={port} user=postgres");
        let store = PostgresLeaseStore::new(&connection, "leases").unwrap().create_if_missing();
        println!("{:?}", store.leases("default", "stream").await.map_err(|error| chain(&error)));
        return;
    }
    let server = remote_server();
    server.openssl("req -x509 -newkey rsa:2048 -nodes -days 2 -subj /CN=other -keyout other.key -out other.crt");
    fs::create_dir(server.file(".postgresql")).unwrap();
    let table = [
        (None, "root.crt", "Ok([])"),
        (None, "other.crt", "UnknownIssuer"),
        (Some("root.crt"), "other.crt", "Ok([])"),
        (Some("other.crt"), "root.crt", "UnknownIssuer"),
    ];
    for (of_user, of_system, expected) in table {
        if let Some(file) = of_user {
            fs::copy(server.file(file), server.file(".postgresql/root.crt")).unwrap();
        }
        let mut child = Command::new(env::current_exe().unwrap());
        child.args(["--ignored", "--nocapture", "without_a_mode_the_roots_are_those_of_root_crt"]);
        child.env("HOME", server.file("")).env("SSL_CERT_FILE", server.file(of_system));
        let output = child.env(PORT_OF_CHILD, server.port.to_string()).output().unwrap();
        let said = String::from_utf8(output.stdout).unwrap();
        assert!(said.contains(expected), "{of_user:?}, {of_system}: {said}");
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL's programs"]
async fn no_mode_that_demands_tls_falls_back_to_plain_text() {
    let (server, with_roots) = (Server::primary(), Server::with_only_tls(&OWN_AUTHORITY));
    for mode in ["require", "verify-ca", "verify-full"] {
        let options = format!("sslmode={mode}&sslrootcert={}", with_roots.file("root.crt"));
        check_as_libpq(&server, &[("localhost", &options, Some("offers no TLS"))]).await;
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL's programs"]
async fn the_certificates_of_the_manual_of_postgresql_are_accepted() {
    let own_root = "sslmode=verify-full&sslrootcert={home}/server.crt";
    let table = [("localhost", own_root, None), ("127.0.0.1", own_root, Some("not valid for name"))];
    check_as_libpq(&Server::with_only_tls(&[SELF_SIGNED]), &table).await;
    let version_1 = [
        "req -new -newkey rsa:2048 -nodes -subj /CN=localhost -keyout server.key -out server.csr",
        "x509 -req -in server.csr -days 2 -signkey server.key -out server.crt",
    ];
    check_as_libpq(&Server::with_only_tls(&version_1), &[("localhost", "sslmode=require", None)]).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL's programs"]
async fn a_certificate_that_only_libpq_accepts_is_refused_with_the_true_reason() {
    let signed = |more| {
        let certificate = "req -x509 -newkey rsa:2048 -nodes -days 2 -keyout server.key -out server.crt";
        vec![format!("{certificate} -CA root.crt -CAkey root.key {more}")]
    };
    let version_1 = vec![
        "req -new -newkey rsa:2048 -nodes -subj /CN=localhost -keyout server.key -out server.csr".to_owned(),
        "x509 -req -in server.csr -days 2 -CA root.crt -CAkey root.key -out server.crt".to_owned(),
    ];
    let plain = "-addext basicConstraints=critical,CA:FALSE";
    let table = [
        (version_1, "localhost", "version 1"),
        (signed("-subj /CN=localhost".to_owned()), "localhost", "marked as an authority"),
        (signed(format!("-subj /CN=*.db.test {plain}")), "one.db.test", "subject alternative name"),
        (signed(format!("-subj /CN=project:instance {plain}")), "project%3Ainstance", "neither a DNS name"),
    ];
    for (commands, host, reason) in table {
        let commands: Vec<_> = [OWN_AUTHORITY[0]].into_iter().chain(commands.iter().map(String::as_str)).collect();
        let server = Server::with_only_tls(&commands);
        // Newer versions of OpenSSL make no certificate of version 1.
        if reason == "version 1" && !server.openssl("x509 -in server.crt -text").contains("Version: 1 ") {
            continue;
        }
        let options = "hostaddr=127.0.0.1&sslmode=verify-full&sslrootcert={home}/root.crt";
        assert!(check(&server, host, options, Some(reason)).await, "libpq: {reason}");
    }
}

/// The variable that gives a child process its port.
const PORT_OF_CHILD: &str = "KINESIS_STREAM_CHILD_PORT";

#[tokio::test]
#[ignore = "needs PostgreSQL's programs"]
async fn a_certificate_that_root_crl_revokes_is_refused() {
    let url = |port| format!("postgres://postgres@localhost:{port}/postgres?sslmode=verify-full");
    if let Ok(port) = env::var(PORT_OF_CHILD) {
        let store = PostgresLeaseStore::new(&url(port), "leases").unwrap().create_if_missing();
        println!("{:?}", store.leases("default", "stream").await.map_err(|error| (error.kind(), chain(&error))));
        return;
    }
    // Without `crlnumber`, a list has version 1.
    for numbering in ["", "crlnumber = number"] {
        let server = Server::with_only_tls(&OWN_AUTHORITY);
        let settings = format!("[ca]\ndefault_ca = own\n[own]\ndatabase = index\ndefault_md = sha256\n{numbering}\n");
        for (file, text) in [("ca.conf", settings.as_str()), ("index", ""), ("number", "01\n")] {
            fs::write(server.file(file), text).unwrap();
        }
        fs::create_dir(server.file(".postgresql")).unwrap();
        fs::copy(server.file("root.crt"), server.file(".postgresql/root.crt")).unwrap();
        let authority = "ca -config ca.conf -keyfile root.key -cert root.crt";
        for is_revoked in [false, true] {
            if is_revoked {
                server.openssl(&format!("{authority} -revoke server.crt"));
            }
            fs::write(server.file(".postgresql/root.crl"), server.openssl(&format!("{authority} -gencrl -crldays 2")))
                .unwrap();
            let mut child = Command::new(env::current_exe().unwrap());
            child.args(["--ignored", "--nocapture", "a_certificate_that_root_crl_revokes_is_refused"]);
            let output = child.env("HOME", server.file("")).env(PORT_OF_CHILD, server.port.to_string()).output();
            let said = String::from_utf8(output.unwrap().stdout).unwrap();
            let expected = if is_revoked { ["Unusable", "root.crl revokes"] } else { ["Ok([])", "1 passed"] };
            assert!(expected.iter().all(|words| said.contains(words)), "{said}");
        }
    }
}
