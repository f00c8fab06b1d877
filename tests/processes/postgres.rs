//! The fleet with its leases in PostgreSQL. `.ci/run postgres` runs it.
//!
//! A trigger reports each write as a notice. A proxy in front of the server passes one transaction at a time, and
//! enters the notices into the history before the writer gets its response.

use std::{env, io, net::SocketAddr, sync::Arc};

use kinesis_stream::{LeaseStore, PostgresLeaseStore};
use kinesis_stream_support::{
    programs::{SERVER_VARIABLE, connect_postgres},
    unique,
};
use serde_json::Value;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::Mutex,
    task::JoinSet,
};

/// The notice is a line of the history. `owner` is the process that wrote.
const TRIGGER: &str = "
    CREATE FUNCTION {table}_report() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        RAISE NOTICE '%', json_build_object(
            'event', 'wrote', 'owner', current_setting('application_name'), 'shard', NEW.shard, 'row', to_json(NEW),
            'if_epoch', OLD.epoch, 'saves', NEW.epoch = OLD.epoch AND NEW.checkpoint IS DISTINCT FROM OLD.checkpoint);
        RETURN NULL;
    END $$;
    CREATE TRIGGER report AFTER INSERT OR UPDATE OR DELETE ON {table} FOR EACH ROW EXECUTE FUNCTION {table}_report()";

/// Enters a line. Whoever holds it has the server to itself.
type Turn = Arc<Mutex<dyn Fn(&Value) + Send + Sync>>;

/// A new table, and the proxy in front of its server.
#[derive(Debug)]
pub(crate) struct Watched {
    pub(crate) table: String,
    address: SocketAddr,
    _proxy: JoinSet<()>,
}

impl Watched {
    pub(crate) async fn start(enter: impl Fn(&Value) + Send + Sync + 'static) -> Self {
        let url = env::var(SERVER_VARIABLE).expect(".ci/with-postgres starts a server");
        let table = unique("leases").replace('-', "_").to_lowercase();
        PostgresLeaseStore::new(&url, &table).unwrap().create_if_missing().leases("", "").await.unwrap();
        let client = connect_postgres(&url).await.unwrap();
        client.batch_execute(&TRIGGER.replace("{table}", &table)).await.unwrap();

        let server: SocketAddr = url.split(['@', '/']).nth(3).unwrap().parse().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, mut proxy) = (listener.local_addr().unwrap(), JoinSet::new());
        let turn: Turn = Arc::new(Mutex::new(enter));
        proxy.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                connections.spawn(pass(client, server, Arc::clone(&turn)));
            }
        });
        Self { table, address, _proxy: proxy }
    }

    /// The connection string for this process. The proxy reads the messages, so it has no TLS.
    pub(crate) fn url(&self, writer: &str) -> String {
        format!("postgres://postgres@{}/postgres?sslmode=disable&application_name={writer}", self.address)
    }
}

/// Serves a connection until it ends. A transaction is forwarded only when it is whole, and then runs to its end even
/// if its writer is stopped or killed.
async fn pass(mut client: TcpStream, server: SocketAddr, turn: Turn) -> io::Result<()> {
    let mut server = TcpStream::connect(server).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    // The first message has no type, and its response ends as that of a statement does.
    let mut startup = Vec::new();
    read_body(&mut client, &mut startup).await?;
    server.write_all(&startup).await?;
    client.write_all(&read_responses(&mut server, 1).await?.0).await?;
    loop {
        let (transaction, requests) = read_transaction(&mut client).await?;
        let enter = turn.lock().await;
        server.write_all(&transaction).await?;
        let (response, lines) = read_responses(&mut server, requests).await?;
        lines.iter().for_each(&*enter);
        drop(enter);
        client.write_all(&response).await?;
    }
}

/// The messages of one statement, or those from `BEGIN` to `COMMIT`, and how many responses they get.
async fn read_transaction(from: &mut TcpStream) -> io::Result<(Vec<u8>, usize)> {
    let (mut bytes, mut requests, mut is_open) = (Vec::new(), 0, false);
    loop {
        let kind = from.read_u8().await?;
        bytes.push(kind);
        let body = read_body(from, &mut bytes).await?;
        if kind == b'Q' {
            is_open = body.starts_with(b"BEGIN");
        }
        if matches!(kind, b'Q' | b'S') {
            requests += 1;
            if !is_open {
                return Ok((bytes, requests));
            }
        }
    }
}

/// The messages of so many responses, and the notices among them unless an error has undone the write.
async fn read_responses(from: &mut TcpStream, mut count: usize) -> io::Result<(Vec<u8>, Vec<Value>)> {
    let (mut bytes, mut lines) = (Vec::new(), Vec::new());
    loop {
        let kind = from.read_u8().await?;
        bytes.push(kind);
        let body = read_body(from, &mut bytes).await?;
        match kind {
            b'N' => {
                let text = body.split(|byte| *byte == 0).find_map(|field| field.strip_prefix(b"M"));
                lines.push(serde_json::from_slice(text.unwrap()).unwrap());
            }
            b'E' => lines.clear(),
            b'Z' if count == 1 => return Ok((bytes, lines)),
            b'Z' => count -= 1,
            _ => {}
        }
    }
}

/// Appends a length and a body to `bytes`, and returns the body.
async fn read_body(from: &mut TcpStream, bytes: &mut Vec<u8>) -> io::Result<Vec<u8>> {
    let length = from.read_u32().await?;
    let mut body = vec![0; length as usize - size_of::<u32>()];
    from.read_exact(&mut body).await?;
    bytes.extend(length.to_be_bytes().iter().chain(&body));
    Ok(body)
}

/// It also runs through PgBouncer.
mod anywhere {
    use crate::{fleet::Kind, play_seeds};

    // A1, A3, E2 to E5
    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs PostgreSQL"]
    async fn a_fleet_with_random_kills_settles_every_record_in_order() {
        play_seeds(Kind::Postgres).await;
    }
}
