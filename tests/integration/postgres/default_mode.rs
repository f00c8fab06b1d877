//! Where the password goes if the connection string has no `sslmode`.

use kinesis_stream::{LeaseStore, PostgresLeaseStore, StoreErrorKind};
use kinesis_stream_support::chain;
use tokio::{
    io::{self, AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpSocket, TcpStream},
    select,
};
use tokio_postgres::NoTls;

/// A host that does not count as local, although it is reached on loopback.
const REMOTE: &str = "host=one.db.test hostaddr=127.0.0.1";

/// The body of the message that asks for TLS.
const SSL_REQUEST: [u8; 4] = 80_877_103_u32.to_be_bytes();

async fn read_body(client: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut body = vec![0; usize::try_from(client.read_u32().await?).unwrap() - 4];
    client.read_exact(&mut body).await?;
    Ok(body)
}

/// Answers a request for TLS with `tls_answer`, and then asks for the password in plain text.
async fn ask_for_password(mut client: TcpStream, tls_answer: u8) -> io::Result<Vec<u8>> {
    if read_body(&mut client).await? == SSL_REQUEST {
        client.write_u8(tls_answer).await?;
        if tls_answer == b'S' {
            client.shutdown().await?;
            io::copy(&mut client, &mut io::sink()).await?;
            return Ok(Vec::new());
        }
        read_body(&mut client).await?;
    }
    client.write_all(b"R\0\0\0\x08\0\0\0\x03").await?;
    client.read_u8().await?;
    read_body(&mut client).await
}

/// Returns the store's error, or `None` if a server without working TLS has received the password. In `options`,
/// `{port}` is the port of that server.
async fn refusal(
    options: &str,
    tls_answer: u8,
    store: fn(&str) -> PostgresLeaseStore,
) -> Option<(StoreErrorKind, String)> {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port().to_string();
    let store = store(&format!("port={port} user=u password=secret {}", options.replace("{port}", &port)));
    let server = async {
        loop {
            let (client, _) = listener.accept().await.unwrap();
            if ask_for_password(client, tls_answer).await.is_ok_and(|password| password == b"secret\0") {
                break;
            }
        }
    };
    select! {
        biased;
        () = server => None,
        read = store.leases("default", "stream") => read.err().map(|error| (error.kind(), chain(&error))),
    }
}

fn from_string(connection: &str) -> PostgresLeaseStore {
    PostgresLeaseStore::new(connection, "leases").unwrap()
}

fn from_config(connection: &str) -> PostgresLeaseStore {
    PostgresLeaseStore::from_config(connection.parse().unwrap(), "leases").unwrap()
}

/// A build without the feature `postgres-tls` has the same connector.
fn without_tls(connection: &str) -> PostgresLeaseStore {
    from_string(connection).tls(NoTls)
}

#[tokio::test]
async fn a_remote_server_without_tls_gets_no_password() {
    for store in [from_string, from_config, without_tls] {
        let (kind, said) = refusal(REMOTE, b'N', store).await.expect("the password is not sent");
        assert_eq!(kind, StoreErrorKind::Unusable);
        assert!(["offers no TLS", "sslrootcert", "sslmode=disable"].iter().all(|part| said.contains(part)), "{said}");
    }
}

#[tokio::test]
async fn a_failed_handshake_with_a_remote_server_does_not_lead_to_plain_text() {
    refusal(REMOTE, b'S', from_string).await.expect("the password is not sent");
    let (_, said) = refusal(REMOTE, b'S', without_tls).await.expect("the password is not sent");
    assert!(["feature postgres-tls", "sslrootcert", "sslmode"].iter().all(|part| said.contains(part)), "{said}");
}

#[tokio::test]
async fn each_host_of_a_list_has_its_own_default() {
    let down = TcpSocket::new_v4().unwrap();
    down.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let first_is_down = format!("hostaddr=127.0.0.1,127.0.0.1 port={},{{port}}", down.local_addr().unwrap().port());
    for (hosts, is_refused) in [("localhost,one.db.test", true), ("one.db.test,localhost", false)] {
        let refused = refusal(&format!("host={hosts} {first_is_down}"), b'N', from_string).await;
        assert_eq!(refused.is_some(), is_refused, "{hosts}: {refused:?}");
    }
}

#[tokio::test]
async fn loopback_and_an_explicit_mode_allow_plain_text() {
    for store in [from_string, from_config, without_tls] {
        for options in ["host=localhost", "host=127.0.0.1", "hostaddr=127.0.0.1", &format!("{REMOTE} sslmode=disable")]
        {
            assert_eq!(refusal(options, b'N', store).await, None, "{options}");
        }
    }
    for (mode, tls_answer) in [("allow", b'N'), ("prefer", b'N'), ("prefer", b'S')] {
        assert_eq!(refusal(&format!("{REMOTE} sslmode={mode}"), tls_answer, from_string).await, None, "{mode}");
    }
}
