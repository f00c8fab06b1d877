//! Keys that are replaced, and permissions that are missing.

use std::{
    env, io,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};

use kinesis_stream_testing::{AwsError, unique};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    net::{TcpListener, TcpStream},
    select,
};

use super::{redrive::letter, served::Served, *};

/// Passes a connection on to the emulator, and refuses the key `old` once that has expired.
async fn guard(mut client: TcpStream, emulator: String, has_expired: Arc<AtomicBool>) -> io::Result<()> {
    let mut server = TcpStream::connect(emulator).await?;
    let mut request = vec![0; 1 << 16];
    let mut response = vec![0; 1 << 16];
    loop {
        select! {
            length = client.read(&mut request) => match &request[..length?] {
                [] => return Ok(()),
                sent if has_expired.load(Relaxed) && String::from_utf8_lossy(sent).contains("Credential=old/") => break,
                sent => server.write_all(sent).await?,
            },
            length = server.read(&mut response) => match &response[..length?] {
                [] => return Ok(()),
                sent => client.write_all(sent).await?,
            },
        }
    }
    let body = r#"{"__type":"ExpiredTokenException"}"#;
    let head = "HTTP/1.1 400 Bad Request\r\nconnection: close\r\ncontent-type: application/x-amz-json-1.1";
    client.write_all(format!("{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len()).as_bytes()).await?;
    client.read_to_end(&mut request).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn tail_goes_on_with_the_keys_that_have_replaced_expired_ones() {
    let case = async |option: &str| {
        let served = Served::start("orders:1").await;
        let write_key =
            |key| served.write("keys", format!("[default]\naws_access_key_id={key}\naws_secret_access_key=test"));
        write_key("old");
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut tail = served.command(&format!("tail --from horizon --raw {option}"));
        for variable in ["KINESIS_STREAM_ENDPOINT", "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"] {
            tail.env_remove(variable);
        }
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        tail.env("AWS_ENDPOINT_URL_KINESIS", endpoint).env("AWS_SHARED_CREDENTIALS_FILE", "keys");
        let has_expired = Arc::new(AtomicBool::new(false));
        let emulator = served.kinesis.endpoint().replace("http://", "");
        let shared = Arc::clone(&has_expired);
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(guard(client, emulator.clone(), Arc::clone(&shared)));
            }
        });
        let mut tail = tail.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
        let mut lines = BufReader::new(tail.stdout.take().unwrap()).lines();
        // A read that is under way when the key expires may still bring the second record.
        for payload in ["before", "meanwhile", "after"] {
            served.kinesis.put(STREAM, "key", payload).await;
            assert_eq!(timeout(PATIENCE, lines.next_line()).await.expect(payload).unwrap().unwrap(), payload);
            if !has_expired.load(Relaxed) {
                write_key("new");
                has_expired.store(true, Relaxed);
            }
        }
    };
    future::join_all(["", "--profile default"].map(case)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn redrive_names_the_permission_that_it_lacks_to_read_the_letters() {
    for op in [Op::ListShards, Op::GetShardIterator, Op::GetRecords] {
        let site = Site::new(1).await;
        site.kinesis.put(STREAM, "key", letter(1, "key", "timed out")).await;
        let denial = site.kinesis.faults().on(op).fail(AwsError::ACCESS_DENIED);
        let state = env::temp_dir().join(unique("journal"));
        let ended = site.run(&format!("redrive --state \"{}\"", state.display())).await;
        assert_eq!(ended.out, "");
        assert!(op != Op::ListShards || denial.hits() == 1);
        let said = ended.failed(1);
        assert!(said.contains(&format!("error: redrive needs the permission kinesis:{op:?} on orders")), "{said}");
    }
}
