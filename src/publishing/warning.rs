//! Warnings that a sink is slower or more expensive than its user expects, or leaves records unsent.

use crate::{
    engine::connection::Connection,
    error::{chain::ErrorChain, service::ServiceFailure},
};

/// A condition that is logged as a warning once per connection and stream.
#[derive(Debug)]
pub(super) enum PublishWarning {
    /// Ordering by key limits the throughput.
    BusyKeys,
    /// The shard listing failed, or did not show all open shards in time.
    NoShardMap(Option<ServiceFailure>),
    /// The stream does not assign records to shards by their partition keys.
    KeysIgnored,
    /// Relayed records stay unsent, because the failed record before them is not redelivered in time.
    LeftBehindFailure,
}

impl PublishWarning {
    /// Logs the warning once per connection and stream. Once per sink would be too often, because each call to
    /// `publish_all` creates its own sink.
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

    /// Logs the warning unconditionally.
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
