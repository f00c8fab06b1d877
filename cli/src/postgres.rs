//! Connects to a lease table in PostgreSQL.

use std::fmt;

use anyhow::Result;
use kinesis_stream::PostgresLeaseStore;

use crate::cli_error::CliError;

/// A PostgreSQL connection string. It may contain a password, so `Debug` hides it.
#[derive(Clone)]
pub(crate) struct ConnectionString(String);

impl ConnectionString {
    pub(crate) fn store(&self, table: &str) -> Result<PostgresLeaseStore> {
        Ok(PostgresLeaseStore::new(&self.0, table).map_err(|error| CliError::Usage(error.to_string()))?)
    }
}

impl From<String> for ConnectionString {
    fn from(text: String) -> Self {
        Self(text)
    }
}

impl fmt::Debug for ConnectionString {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ConnectionString").finish_non_exhaustive()
    }
}
