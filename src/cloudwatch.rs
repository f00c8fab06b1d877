//! Metrics as log lines in CloudWatch's embedded metric format (L11): feature `cloudwatch-metrics`.
//!
//! The [`reporter`] starts a [`collector`] on each runtime. The collector passes snapshots to a [`subscription_tally`]
//! and a [`publish_tally`], which make a [`line`](mod@line) when the [`schedule`] says so. [`output`] writes the lines.

use std::{
    io,
    sync::{Arc, LazyLock},
};

use self::output::Output;
use crate::{error::KinesisError, status::health::HealthLimits, util::truncate::truncate};

mod collector;
mod metric_line;
mod output;
mod publish_tally;
mod reporter;
mod schedule;
mod subscription_tally;
mod writer_thread;

pub(crate) use self::{collector::WatchedSender, publish_tally::SenderStats, reporter::Reporter};

/// An output, or the reason why its threads could not be started.
type StartedOutput = Result<Arc<Output>, io::ErrorKind>;

/// All brokers share standard output, so that the exit waits only once if it is blocked.
static STDOUT: LazyLock<StartedOutput> = LazyLock::new(|| start_output(io::stdout()));

fn start_output(writer: impl io::Write + Send + 'static) -> StartedOutput {
    Output::start(writer).map(Arc::new).map_err(|error| error.kind())
}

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
/// A subscription writes a line at its start, another within 5 s, then one a minute, and one at its end. Its dimensions
/// are `stream` and `consumer`, as the program names them. CloudWatch accepts only printable ASCII in a dimension, so
/// `subscribe` warns of any other name. The members `health` and `owner` are text for log queries, and make no metric.
///
/// | metric | value |
/// |---|---|
/// | `Lag` | The largest [`behind`](crate::ShardStats::behind) of the held shards in seconds, if one is known. |
/// | `WorkLag` | The largest [`work_lag`](crate::ShardStats::work_lag) in seconds, if one is known. |
/// | `Stalled` | 1 if the [health](Self::health_limits) is stalled or denied, or a lease was given up because reads failed. |
/// | `Leases` | The shards that this instance holds. |
/// | `Losses` | Errors of the class [`Loss`](crate::ErrorClass::Loss) since the previous line. |
/// | `GivenUp` | Records [spent](crate::ShardStats::spent) since the previous line. |
/// | `Acked` | Deliveries acknowledged since the previous line. |
/// | `PlannerStart` | 1 in the first line of a subscription, and 0 in its later lines. |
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
    output: StartedOutput,
    health_limits: HealthLimits,
}

impl CloudWatchMetrics {
    /// Metrics in this namespace, written to standard output. Give each environment in an account its own namespace.
    ///
    /// A namespace has 1 to 255 ASCII letters, digits, spaces and `.-_/#:`. If it is blank, begins with `:` or `AWS/`,
    /// or has other characters, [`connect`](crate::KinesisBroker::connect) returns [`KinesisError::Invalid`].
    pub fn new(namespace: impl Into<Arc<str>>) -> Self {
        Self { namespace: namespace.into(), output: STDOUT.clone(), health_limits: HealthLimits::default() }
    }

    /// The limits by which the metric `Stalled` and the member `health` judge each subscription, as
    /// [`health_within`](crate::SubscriptionStats::health_within) does. The default is [`HealthLimits::default`].
    ///
    /// For a handler whose calls take up to 15 minutes, also raise `MaxWorkLagSeconds` in the alarms:
    ///
    /// ```
    /// use std::time::Duration;
    ///
    /// use kinesis_stream::{CloudWatchMetrics, HealthLimits};
    ///
    /// let limits = HealthLimits::default().unsettled(Duration::from_secs(20 * 60));
    /// let metrics = CloudWatchMetrics::new("Quakes").health_limits(limits);
    /// ```
    pub fn health_limits(self, limits: HealthLimits) -> Self {
        Self { health_limits: limits, ..self }
    }

    /// Writes to `writer` instead of standard output. Each line is one `write_all` and a `flush`, on a thread outside
    /// of the runtime.
    ///
    /// While the writer blocks or fails, up to 4,096 lines are kept. The problem is logged once, until a write succeeds
    /// in time again. A line whose `write_all` has failed is repeated with its original timestamp: before the next
    /// line, at least once a minute, and at the exit. The write after a failure begins with a line feed, which ends any
    /// torn line. A torn line that lacked only its line feed is then counted twice.
    ///
    /// ```
    /// let metrics = kinesis_stream::CloudWatchMetrics::new("Quakes").writer(std::io::stderr());
    /// ```
    pub fn writer(self, writer: impl io::Write + Send + 'static) -> Self {
        Self { output: start_output(writer), ..self }
    }

    /// Checks the settings, and returns the output.
    fn checked_output(&self) -> Result<Arc<Output>, KinesisError> {
        let rule = "a namespace has 1 to 255 ASCII letters, digits, spaces and .-_/#: and begins with no : or AWS/";
        let problem = match &self.output {
            Ok(output) if metric_line::is_namespace(&self.namespace) => return Ok(Arc::clone(output)),
            Ok(_) => format!("{rule}; given: {:?}", truncate(&self.namespace)),
            Err(kind) => format!("no thread can be started for the output: {kind}"),
        };
        Err(KinesisError::invalid("cloudwatch_metrics", problem))
    }
}
