//! The broker settings that apply to the connection. Only clones with equal settings share a connection (L2).

use std::time::Duration;

use crate::{client::aws::config::AwsOverrides, config::wire_format::WireFormat};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ConnectionSettings {
    /// The endpoint, region and credential overrides, which take precedence over the SDK's configuration.
    pub(crate) access: AwsOverrides,
    pub(crate) call_timeout: Option<Duration>,
    pub(crate) wire_format: Option<WireFormat>,
}
