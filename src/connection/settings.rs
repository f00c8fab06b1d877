//! The broker settings that apply to the connection. Clones share the connection, so only the settings of the first
//! clone that connects take effect (L3).

use std::time::Duration;

use crate::{aws::config::AwsOverrides, config::wire_format::WireFormat};

/// The settings with which a broker opens its connection.
#[derive(Clone, Debug, Default)]
pub(crate) struct ConnectionSettings {
    /// The endpoint, region and credential overrides, which take precedence over the SDK's configuration.
    pub(crate) access: AwsOverrides,
    pub(crate) call_timeout: Option<Duration>,
    pub(crate) wire_format: Option<WireFormat>,
}

impl ConnectionSettings {
    /// Logs a warning that lists the settings that differ from `in_use`, the settings with which the connection was
    /// opened. Clones of a broker share one connection, so these settings of a later clone have no effect.
    pub(crate) fn warn_if_ignored(&self, in_use: &Self) {
        let differences = [
            ("endpoint", self.access.endpoint != in_use.access.endpoint),
            ("region", self.access.region != in_use.access.region),
            ("test_credentials", self.access.test_credentials != in_use.access.test_credentials),
            ("call_timeout", self.call_timeout != in_use.call_timeout),
            ("wire_format", self.wire_format != in_use.wire_format),
        ];
        let names: Vec<_> = differences.into_iter().filter(|(_, differs)| *differs).map(|(name, _)| name).collect();
        if !names.is_empty() {
            tracing::warn!(
                settings = names.join(", "),
                ?in_use,
                "a clone of a broker cannot change these settings: it uses those of the clone that connected first. \
                 Begin each connection with `KinesisBroker::new()` or `from_config`"
            );
        }
    }
}
