//! What makes a sink slower or dearer than its user expects, or lets it send less.

use crate::{
    connection::Connection,
    error::{chain::ErrorChain, service::ServiceFailure},
};

/// See the module.
#[derive(Debug)]
pub(super) enum PublishWarning {
    /// Order by key limits the rate.
    BusyKeys,
    /// The listing failed, or has not shown all open shards in time.
    NoShardMap(Option<ServiceFailure>),
    /// The stream does not place records by their keys.
    KeysIgnored,
    /// Relayed records are not sent, because the failed record before them does not come back in time.
    LeftBehindFailure,
}

impl PublishWarning {
    /// Logs it once for a connection and a stream: each call of `publish_all` has a separate sink.
    pub(super) fn log_once(self, connection: &Connection, stream: &str) {
        let topic = match self {
            Self::BusyKeys => "busy keys",
            Self::NoShardMap(_) => "no shard map",
            Self::KeysIgnored => "keys ignored",
            Self::LeftBehindFailure => "left behind",
        };
        if connection.is_first_warning(stream, topic) {
            self.write(stream);
        }
    }

    fn write(self, stream: &str) {
        match self {
            Self::BusyKeys => tracing::warn!(
                "a busy partition key limits publishing: to keep their order, its records go out one per round trip; \
                 to lift that, set `PublishTo::aggregate()` (feature `kpl`) or \
                 `PublishTo::order(PublishOrder::Relaxed)`, or use more keys"
            ),
            Self::NoShardMap(failure) => tracing::warn!(
                error = failure.as_ref().map(|failure| tracing::field::display(ErrorChain(failure))),
                "records of different keys are not aggregated: the sink needs `kinesis:ListShards` to show the open \
                 shards, and keeps listing them"
            ),
            Self::KeysIgnored => tracing::warn!(
                "records are not aggregated: the stream ignores partition keys (record distribution strategy AUTO), \
                 so the KCL would drop aggregates"
            ),
            Self::LeftBehindFailure => tracing::warn!(
                %stream,
                "relayed records are left behind a failed record of their key: they stay unsettled, and are published \
                 after that record, if need be by the next start"
            ),
        }
    }
}
