//! A server in front of another one that speaks TLS, and HTTP/1.1 or HTTP/2 as Kinesis may.

use std::{
    env, fs,
    future::pending,
    net::Ipv4Addr,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use hyper::{
    Request, Version,
    body::Incoming,
    server::conn::{http1, http2},
    service::service_fn,
};
use hyper_util::{
    client::legacy::Client,
    rt::{TokioExecutor, TokioIo},
};
use kinesis_stream_testing::unique;
use tokio::{
    net::{TcpListener, TcpStream},
    select,
    sync::watch,
    task::{JoinHandle, JoinSet},
};
use tokio_rustls::{
    TlsAcceptor,
    rustls::{ServerConfig, crypto::aws_lc_rs, pki_types::PrivateKeyDer},
};

/// What a [`TlsFront`] agrees to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// HTTP/1.1.
    Http1,
    /// HTTP/2.
    Http2 {
        /// The most streams of one connection.
        streams: u32,
    },
}

/// A certificate for 127.0.0.1. The SDK trusts it in a process whose `SSL_CERT_FILE` names its file.
#[derive(Debug)]
pub struct Certificate {
    file: PathBuf,
    config: ServerConfig,
}

impl Certificate {
    /// Makes a key and a certificate, and writes the certificate to a temporary file.
    ///
    /// # Panics
    /// The file cannot be written.
    #[must_use]
    pub fn generate() -> Self {
        let made = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).expect("the address is valid");
        let file = env::temp_dir().join(unique("certificate"));
        fs::write(&file, made.cert.pem()).expect("a temporary file can be written");
        let key = PrivateKeyDer::Pkcs8(made.signing_key.serialize_der().into());
        let config = ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()));
        let config = config.with_safe_default_protocol_versions().expect("the provider has them");
        let config = config.with_no_client_auth().with_single_cert(vec![made.cert.der().clone()], key);
        Self { file, config: config.expect("the key is that of the certificate") }
    }

    /// The file of the certificate, until this is dropped.
    #[must_use]
    pub fn file(&self) -> &Path {
        &self.file
    }
}

impl Drop for Certificate {
    fn drop(&mut self) {
        drop(fs::remove_file(&self.file));
    }
}

/// See the module. It runs on the runtime that started it, until it is dropped.
#[derive(Debug)]
pub struct TlsFront {
    endpoint: String,
    connections: Arc<AtomicUsize>,
    /// Connections with a lower number are silent.
    silenced: watch::Sender<usize>,
    task: JoinHandle<()>,
}

impl TlsFront {
    /// Forwards all calls to the plain HTTP server at `behind`.
    ///
    /// # Panics
    /// The system gives no port.
    pub async fn start(behind: String, certificate: &Certificate, protocol: Protocol) -> Self {
        let mut config = certificate.config.clone();
        config.alpn_protocols = vec![if protocol == Protocol::Http1 { "http/1.1" } else { "h2" }.into()];
        let acceptor = TlsAcceptor::from(Arc::new(config));
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("a server needs a port");
        let endpoint = format!("https://{}", listener.local_addr().expect("it is bound"));
        let connections = Arc::<AtomicUsize>::default();
        let accepted = Arc::clone(&connections);
        let (silenced, watched) = watch::channel(0);
        let task = tokio::spawn(async move {
            let mut open = JoinSet::new();
            while let Ok((connection, _)) = listener.accept().await {
                let (number, mut watched) = (accepted.fetch_add(1, Ordering::Relaxed), watched.clone());
                let mut serving = Box::pin(serve(connection, acceptor.clone(), protocol, behind.clone()));
                open.spawn(async move {
                    let is_silent = select! {
                        _ = &mut serving => false,
                        silenced = watched.wait_for(|silenced| number < *silenced) => silenced.is_ok(),
                    };
                    if is_silent {
                        // The connection stays open, and is not polled again.
                        pending::<()>().await;
                    }
                });
            }
        });
        Self { endpoint, connections, silenced, task }
    }

    /// Its address, as a URL.
    #[must_use]
    pub fn endpoint(&self) -> String {
        self.endpoint.clone()
    }

    /// Makes the open connections silent without closing them, as a firewall does that has lost their state.
    pub fn silence(&self) {
        self.silenced.send_replace(self.connections());
    }

    /// How many connections it has accepted.
    #[must_use]
    pub fn connections(&self) -> usize {
        self.connections.load(Ordering::Relaxed)
    }
}

impl Drop for TlsFront {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Serves a connection until it ends or breaks.
async fn serve(connection: TcpStream, acceptor: TlsAcceptor, protocol: Protocol, behind: String) -> Option<()> {
    connection.set_nodelay(true).ok()?;
    let connection = TokioIo::new(acceptor.accept(connection).await.ok()?);
    let client = Client::builder(TokioExecutor::new()).build_http();
    let forward = service_fn(move |mut request: Request<Incoming>| {
        *request.uri_mut() = behind.parse().expect("the endpoint is a URL");
        *request.version_mut() = Version::HTTP_11;
        client.request(request)
    });
    match protocol {
        Protocol::Http1 => http1::Builder::new().serve_connection(connection, forward).await.ok(),
        Protocol::Http2 { streams } => {
            let mut server = http2::Builder::new(TokioExecutor::new());
            server.max_concurrent_streams(streams).serve_connection(connection, forward).await.ok()
        }
    }
}
