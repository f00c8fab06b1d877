//! Metrics as log lines in CloudWatch's embedded metric format (L11): feature `cloudwatch-metrics`.
//!
//! The [`reporter`] reads the statistics, [`tallies`] makes a [`line`](mod@line) of them, and [`output`] writes it.

use std::{io, sync::Arc, sync::LazyLock};

use self::output::Output;
use crate::{error::KinesisError, util::cut::cut};

mod line;
mod output;
pub(crate) mod reporter;
mod tallies;

/// All brokers share standard output, so that the exit waits only once if it is blocked.
static STDOUT: LazyLock<Arc<Result<Output, io::ErrorKind>>> = LazyLock::new(|| Arc::new(Output::start(io::stdout())));

/// Metrics for Amazon CloudWatch, as log lines in its embedded metric format. Pass this to
/// [`KinesisBroker::cloudwatch_metrics`](crate::KinesisBroker::cloudwatch_metrics). Needs the feature
/// `cloudwatch-metrics`. The library does not call CloudWatch: your platform must send the lines to CloudWatch Logs.
///
/// ```
/// use kinesis_stream::{CloudWatchMetrics, KinesisBroker};
///
/// let broker = KinesisBroker::new().consumer("pager").cloudwatch_metrics(CloudWatchMetrics::new("Quakes"));
/// ```
///
/// A subscription writes a line within 5 s of its start, then one a minute, and one at its end. Its dimensions are
/// `stream` and `consumer`, as the program names them. CloudWatch expects printable ASCII in those. The members
/// `health` and `owner` are text for log queries, and make no metric.
///
/// | metric | value |
/// |---|---|
/// | `Lag` | The largest [`behind`](crate::ShardStats::behind) of the held shards in seconds, if one is known. |
/// | `WorkLag` | The largest [`work_lag`](crate::ShardStats::work_lag) in seconds, if one is known. |
/// | `Stalled` | 1 if the [health](crate::SubscriptionStats::health) is stalled or denied, or a lease was given up because reads failed. |
/// | `Leases` | The shards that this instance holds. |
/// | `Losses` | Errors of the class [`Loss`](crate::ErrorClass::Loss) since the previous line. |
/// | `GivenUp` | Records [spent](crate::ShardStats::spent) since the previous line. |
/// | `Acked` | Deliveries acknowledged since the previous line. |
///
/// The lags include paused shards. The last line has the lags and the stall of the second before the close.
///
/// A stream gets a line with the dimension `stream` for each minute in which it has a sink or is published to:
///
/// | metric | value |
/// |---|---|
/// | `PublishFailed` | Accepted records that [failed](crate::PublishStats::failed) or were cancelled since the previous line. |
/// | `PublishAge` | The age of the oldest record in flight in seconds, or 0. |
///
/// [`shutdown`](crate::ConnectedKinesisBroker::shutdown) and the end of the runtime wait for the last lines, together
/// for at most a second. `std::process::exit` does not wait, so await `shutdown` before it. Only the end of the
/// runtime counts the records that are still unpublished then.
#[derive(Clone, Debug)]
#[must_use]
pub struct CloudWatchMetrics {
    namespace: Arc<str>,
    output: Arc<Result<Output, io::ErrorKind>>,
}

impl CloudWatchMetrics {
    /// Metrics in this namespace, written to standard output. Give each environment in an account its own namespace.
    ///
    /// A namespace has 1 to 255 ASCII letters, digits, spaces and `.-_/#:`. If it is blank, begins with `:` or `AWS/`,
    /// or has other characters, [`connect`](crate::KinesisBroker::connect) returns [`KinesisError::Invalid`].
    pub fn new(namespace: impl Into<Arc<str>>) -> Self {
        Self { namespace: namespace.into(), output: Arc::clone(&STDOUT) }
    }

    /// Writes to `writer` instead of standard output. Each line is one `write_all` and a `flush`, on a thread outside
    /// of the runtime.
    ///
    /// While the writer blocks, up to 4,096 lines are kept. A line whose write fails is lost. Either is logged
    /// once, until a write succeeds in time again.
    ///
    /// ```
    /// let metrics = kinesis_stream::CloudWatchMetrics::new("Quakes").writer(std::io::stderr());
    /// ```
    pub fn writer(self, writer: impl io::Write + Send + 'static) -> Self {
        Self { output: Arc::new(Output::start(writer)), ..self }
    }

    fn check(&self) -> Result<(), KinesisError> {
        let rule = "a namespace has 1 to 255 ASCII letters, digits, spaces and .-_/#: and begins with no : or AWS/";
        let problem = match &*self.output {
            Ok(_) if line::is_namespace(&self.namespace) => return Ok(()),
            Ok(_) => format!("{rule}; given: {:?}", cut(&self.namespace)),
            Err(kind) => format!("no thread can be started for the output: {kind}"),
        };
        Err(KinesisError::invalid("cloudwatch_metrics", problem))
    }
}
