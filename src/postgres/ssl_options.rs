//! Interprets `sslmode` and `sslrootcert` as libpq does. The logic is pure.

use std::path::PathBuf;

use tokio_postgres::config::SslMode as Wire;

/// The value of `sslmode`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SslMode {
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
    /// Whether the certificate is verified in every mode. The command-line tool sets this.
    pub(super) always_verifies: bool,
}

impl SslOptions {
    /// Creates the options for the SSL mode of a `tokio-postgres` configuration, with the default root certificates.
    pub(super) fn from_driver_mode(mode: Wire) -> Self {
        let mode = match mode {
            Wire::Disable => SslMode::Disable,
            Wire::Prefer => SslMode::Prefer,
            _ => SslMode::Require,
        };
        Self { mode, roots: RootCertSource::Default, always_verifies: false }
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
            SslMode::Prefer => (Wire::Prefer, (is_built_in && !self.always_verifies).then_some(Wire::Disable)),
            SslMode::Require | SslMode::VerifyCa | SslMode::VerifyFull => (Wire::Require, None),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_allow_and_prefer_try_a_second_way() {
        // The mode, whether it always verifies, whether the connector is built in, and the tries.
        let table = [
            (SslMode::Disable, true, true, (Wire::Disable, None)),
            (SslMode::Allow, false, true, (Wire::Disable, Some(Wire::Require))),
            (SslMode::Prefer, false, true, (Wire::Prefer, Some(Wire::Disable))),
            (SslMode::Prefer, true, true, (Wire::Prefer, None)),
            (SslMode::Prefer, false, false, (Wire::Prefer, None)),
            (SslMode::Require, false, true, (Wire::Require, None)),
            (SslMode::VerifyCa, false, true, (Wire::Require, None)),
            (SslMode::VerifyFull, false, false, (Wire::Require, None)),
        ];
        for row @ (mode, always_verifies, is_built_in, tries) in table {
            assert_eq!(
                SslOptions { mode, roots: RootCertSource::Default, always_verifies }.modes_to_try(is_built_in),
                tries,
                "{row:?}"
            );
        }
    }
}
