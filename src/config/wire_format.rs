//! The encoding of the Kinesis calls that carry records.

/// The format in which records are sent between this library and Kinesis.
///
/// The format applies to `GetRecords`, `PutRecord` and `PutRecords`. All other calls use JSON, including
/// `SubscribeToShard` for enhanced fan-out.
///
/// ```no_run
/// use kinesis_stream::{KinesisBroker, WireFormat};
///
/// let broker = KinesisBroker::new().endpoint("http://127.0.0.1:4567").wire_format(WireFormat::Json);
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum WireFormat {
    /// CBOR, as used by the AWS SDK for Java and the Kinesis Client Library. Data is sent as raw bytes.
    ///
    /// A connection falls back to JSON if its server does not support CBOR. After an inconclusive error, such as a bare
    /// HTTP 500, it tries CBOR again.
    #[default]
    Cbor,
    /// JSON, as used by the AWS SDK for Rust. Data is sent as base64, which takes a third more bytes and several times
    /// the CPU time.
    Json,
}

impl WireFormat {
    /// Returns JSON if the environment variable `CBOR_ENABLED` is `false`, as the AWS SDK for Java 2 does, and CBOR
    /// otherwise. `variable` looks up an environment variable.
    pub(crate) fn from_env(variable: impl Fn(&str) -> Option<String>) -> Self {
        let is_off = variable("CBOR_ENABLED").is_some_and(|value| value.trim().eq_ignore_ascii_case("false"));
        if is_off { Self::Json } else { Self::Cbor }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_environment_can_switch_cbor_off() {
        let format = |value: Option<&str>| {
            WireFormat::from_env(|name| value.filter(|_| name == "CBOR_ENABLED").map(str::to_owned))
        };
        for off in ["false", "FALSE", " false "] {
            assert_eq!(format(Some(off)), WireFormat::Json);
        }
        for on in [None, Some("true"), Some("")] {
            assert_eq!(format(on), WireFormat::Cbor);
        }
    }
}
