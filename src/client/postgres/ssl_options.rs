//! Interprets `sslmode` and `sslrootcert` as libpq does, but with a safe default mode. The logic is pure.

use std::{net::IpAddr, path::PathBuf};

use tokio_postgres::{
    Config,
    config::{Host, SslMode as Wire},
};

/// The value of `sslmode`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SslMode {
    /// Like `VerifyFull`, but falls back to the system's roots, and leaves the verification to a user's connector.
    /// [`SslOptions::for_host`] replaces it for a local host.
    Unset,
    Disable,
    Allow,
    Prefer,
    Require,
    VerifyCa,
    VerifyFull,
}

/// The value of `sslrootcert`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum RootCertSource {
    /// The file `root.crt` in the user's PostgreSQL directory, if it exists.
    Default,
    System,
    File(PathBuf),
}

#[derive(Clone, Debug)]
pub(super) struct SslOptions {
    pub(super) mode: SslMode,
    pub(super) roots: RootCertSource,
}

impl SslOptions {
    pub(super) fn from_driver_mode(mode: Wire) -> Self {
        let mode = match mode {
            Wire::Disable => SslMode::Disable,
            // The driver reports this also if no mode was set.
            Wire::Prefer => SslMode::Unset,
            _ => SslMode::Require,
        };
        Self { mode, roots: RootCertSource::Default }
    }

    /// Returns the options that apply to `host`, a configuration with a single host.
    pub(super) fn for_host(&self, host: &Config) -> Self {
        let mode = match self.mode {
            _ if is_unix_socket(host) => SslMode::Disable,
            SslMode::Unset if is_loopback(host) => SslMode::Prefer,
            mode => mode,
        };
        Self { mode, ..self.clone() }
    }

    /// Returns whether the options require certificate verification, which only the built-in connector can guarantee.
    pub(super) fn requires_verification(&self) -> bool {
        matches!(self.mode, SslMode::VerifyCa | SslMode::VerifyFull)
            || self.roots != RootCertSource::Default && self.mode != SslMode::Disable
    }

    /// Returns the driver's SSL mode for the first attempt, and the fallback mode, if any, for when the server refuses
    /// that attempt or the handshake fails.
    ///
    /// Only the built-in connector (`is_built_in`) falls back to plain text, because a user's connector may have
    /// rejected the certificate on purpose.
    pub(super) fn modes_to_try(&self, is_built_in: bool) -> (Wire, Option<Wire>) {
        match self.mode {
            SslMode::Disable => (Wire::Disable, None),
            SslMode::Allow => (Wire::Disable, Some(Wire::Require)),
            SslMode::Prefer => (Wire::Prefer, is_built_in.then_some(Wire::Disable)),
            SslMode::Unset | SslMode::Require | SslMode::VerifyCa | SslMode::VerifyFull => (Wire::Require, None),
        }
    }
}

/// Returns whether a single-host configuration connects through a Unix socket, for which libpq ignores `sslmode`.
fn is_unix_socket(host: &Config) -> bool {
    host.get_hostaddrs().is_empty() && !matches!(host.get_hosts(), [Host::Tcp(_)])
}

/// Returns whether both the name and the address of a single-host configuration are on loopback.
///
/// No name is resolved, because whoever forges the answer could then turn the verification off. A remote name with a
/// loopback address is a tunnel, which may not encrypt.
fn is_loopback(host: &Config) -> bool {
    let is_local = |address: &IpAddr| address.to_canonical().is_loopback();
    let has_local_name = match host.get_hosts() {
        [Host::Tcp(name)] => name.eq_ignore_ascii_case("localhost") || name.parse().as_ref().is_ok_and(is_local),
        _ => true,
    };
    has_local_name && host.get_hostaddrs().iter().all(is_local)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_local_host_relaxes_an_unset_mode() {
        let table = [
            ("host=localhost", SslMode::Prefer),
            ("host=LocalHost", SslMode::Prefer),
            ("host=127.0.0.2", SslMode::Prefer),
            ("host=::1", SslMode::Prefer),
            ("host=::ffff:127.0.0.1", SslMode::Prefer),
            ("host=localhost hostaddr=::1", SslMode::Prefer),
            #[cfg(unix)]
            ("host=/run", SslMode::Disable),
            ("host=/run hostaddr=192.0.2.1", SslMode::Unset),
            ("host=h", SslMode::Unset),
            ("host=192.0.2.1", SslMode::Unset),
            ("host=localhost.test", SslMode::Unset),
            ("host=127.0.0.1.test", SslMode::Unset),
            ("host=localhost hostaddr=192.0.2.1", SslMode::Unset),
            ("host=h hostaddr=127.0.0.1", SslMode::Unset),
            ("host=h sslmode=disable", SslMode::Disable),
            ("host=localhost sslmode=require", SslMode::Require),
        ];
        for (connection, mode) in table {
            let host: Config = connection.parse().unwrap();
            assert_eq!(SslOptions::from_driver_mode(host.get_ssl_mode()).for_host(&host).mode, mode, "{connection}");
        }
    }

    #[test]
    fn only_allow_and_prefer_try_a_second_way() {
        // The mode, whether the connector is built in, and the tries.
        let table = [
            (SslMode::Unset, true, (Wire::Require, None)),
            (SslMode::Disable, true, (Wire::Disable, None)),
            (SslMode::Allow, true, (Wire::Disable, Some(Wire::Require))),
            (SslMode::Prefer, true, (Wire::Prefer, Some(Wire::Disable))),
            (SslMode::Prefer, false, (Wire::Prefer, None)),
            (SslMode::Require, true, (Wire::Require, None)),
            (SslMode::VerifyCa, true, (Wire::Require, None)),
            (SslMode::VerifyFull, false, (Wire::Require, None)),
        ];
        for row @ (mode, is_built_in, tries) in table {
            assert_eq!(SslOptions { mode, roots: RootCertSource::Default }.modes_to_try(is_built_in), tries, "{row:?}");
        }
    }
}
