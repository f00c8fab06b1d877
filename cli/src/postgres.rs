//! How to reach a table of leases in PostgreSQL.

use std::{fmt, sync::Arc};

use anyhow::Result;
use kinesis_stream::PostgresLeaseStore;
use rustls::{ClientConfig, RootCertStore, crypto::aws_lc_rs};
use tokio_postgres_rustls::MakeRustlsConnect;

use crate::ending::Ending;

/// A connection string. It may hold a password, so `Debug` hides it.
#[derive(Clone)]
pub(crate) struct Connection(String);

impl Connection {
    /// The store of this table. If the server offers TLS, its certificate is verified against the roots of the system,
    /// or those of `SSL_CERT_FILE`.
    pub(crate) fn store(&self, table: &str) -> Result<PostgresLeaseStore> {
        let store = PostgresLeaseStore::new(&self.0, table).map_err(|error| Ending::Usage(error.to_string()))?;
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        let tls = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()));
        let tls = tls.with_safe_default_protocol_versions()?.with_root_certificates(roots).with_no_client_auth();
        Ok(store.tls(MakeRustlsConnect::new(tls)))
    }
}

impl From<String> for Connection {
    fn from(text: String) -> Self {
        Self(text)
    }
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Connection").finish_non_exhaustive()
    }
}
