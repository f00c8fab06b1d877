//! Writes metrics as log lines in CloudWatch's embedded metric format (L11). Requires the `cloudwatch-metrics` feature.
//!
//! The [`reporter`] runs one [`collector`] on all [`runtimes`] that use the broker. The collector passes snapshots to a
//! [`subscription_tally`] and a [`publish_tally`], which build a [`metric_line`] whenever a line is due according to
//! the [`schedule`]. [`output`] writes the lines.

use std::{
    io,
    sync::{Arc, LazyLock},
};

use self::output::Output;
use crate::{error::KinesisError, monitoring::status::health::HealthLimits, util::truncate::truncate};

mod collector;
mod metric_line;
mod output;
mod publish_tally;
mod reporter;
mod runtimes;
mod schedule;
mod subscription_tally;
mod writer_thread;

pub(crate) use self::{collector::WatchedSender, publish_tally::SenderStats, reporter::Reporter};

/// A running [`Output`], or the kind of error that prevented its threads from starting.
type StartedOutput = Result<Arc<Output>, io::ErrorKind>;

/// The output for stdout. All brokers share it, so that a blocked stdout delays the exit only once.
static STDOUT: LazyLock<StartedOutput> = LazyLock::new(|| start_output(io::stdout()));

fn start_output(writer: impl io::Write + Send + 'static) -> StartedOutput {
    Output::start(writer).map(Arc::new).map_err(|error| error.kind())
}

/// Configures metrics for Amazon CloudWatch, which are written as log lines in its embedded metric format.
///
/// Pass this to [`KinesisBroker::cloudwatch_metrics`](crate::KinesisBroker::cloudwatch_metrics). Requires the
/// `cloudwatch-metrics` feature. The library does not call CloudWatch: your platform must send the lines to CloudWatch
/// Logs.
///
/// ```
/// use kinesis_stream::{CloudWatchMetrics, KinesisBroker};
///
/// let broker = KinesisBroker::new().consumer("pager").cloudwatch_metrics(CloudWatchMetrics::new("Quakes"));
/// ```
///
/// A subscription writes a line when it starts, another within 5 s, then one line per minute, and a last line when it
/// ends. The dimensions are `stream` and `consumer`, with the names that your program uses. CloudWatch accepts only
/// printable ASCII in a dimension, so `subscribe` logs a warning for any other name. The JSON members `health` and
/// `owner` are text for log queries, and do not create metrics.
///
/// | metric | value |
/// |---|---|
/// | `Lag` | The largest [`behind`](crate::stats::ShardStats::behind) of the held shards in seconds, if any is known. |
/// | `WorkLag` | The largest [`work_lag`](crate::stats::ShardStats::work_lag) in seconds, if any is known. |
/// | `Stalled` | 1 if the [health](Self::health_limits) is stalled or denied, or a lease was given up because reads failed. |
/// | `Leases` | The number of shards that this instance holds. |
/// | `Losses` | Errors of the class [`Loss`](crate::ErrorClass::Loss) since the previous line. |
/// | `GivenUp` | Records that were [set aside](crate::stats::ShardStats::spent) since the previous line. |
/// | `Acked` | Deliveries acknowledged since the previous line. |
/// | `Starts` | 1 in the first line of a subscription, which has no other metric and no `health`, and 0 later. |
///
/// The lags include paused shards. The last line reports the lags and the stall state from the second before the close.
///
/// For publishing, a line with the dimension `stream` is written for each minute in which a stream has a sink or is
/// published to:
///
/// | metric | value |
/// |---|---|
/// | `PublishFailed` | Accepted records that [failed](crate::stats::PublishStats::failed) or were cancelled since the previous line. |
/// | `PublishAge` | The age of the oldest record in flight in seconds, or 0. |
///
/// [`shutdown`](crate::ConnectedKinesisBroker::shutdown) and the shutdown of the runtime wait for the last lines to be
/// written, for at most a second in total. If a slow output is still writing a subscription's first line, they wait up
/// to 0.8 s longer. `std::process::exit` does not wait, so await `shutdown` before you call it. `PublishFailed` counts
/// the records that are still unpublished only when the runtime shuts down, not at `shutdown`.
#[derive(Clone, Debug)]
#[must_use]
pub struct CloudWatchMetrics {
    namespace: Arc<str>,
    output: StartedOutput,
    health_limits: HealthLimits,
}

impl CloudWatchMetrics {
    /// Creates a configuration that writes metrics in `namespace` to standard output. Give each environment in an
    /// account its own namespace.
    ///
    /// A namespace has 1 to 255 ASCII letters, digits, spaces and `.-_/#:`. If it is blank, begins with `:` or `AWS/`,
    /// or has other characters, [`connect`](crate::KinesisBroker::connect) returns [`KinesisError::Invalid`].
    pub fn new(namespace: impl Into<Arc<str>>) -> Self {
        Self { namespace: namespace.into(), output: STDOUT.clone(), health_limits: HealthLimits::default() }
    }

    /// Sets the limits that are used to evaluate each subscription for the `Stalled` metric and the `health` member, as
    /// in [`health_within`](crate::stats::SubscriptionStats::health_within). The default is [`HealthLimits::default`].
    ///
    /// This example is for a handler whose calls take up to 15 minutes. In that case, also raise `MaxWorkLagSeconds` in
    /// the alarms.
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

    /// Writes the lines to `writer` instead of standard output. Each line is written with one `write_all` and a
    /// `flush`, on a thread outside the runtime.
    ///
    /// While the writer blocks or fails, up to 4,096 lines are buffered. The problem is logged once, and not again
    /// until a write has succeeded in time. If `write_all` fails, the line is retried with its original timestamp:
    /// before the next line, at least once a minute, and on exit. The first write after a failure starts with a line
    /// feed, which terminates any partially written line. If only the line feed was missing from that partial line, the
    /// line is counted twice.
    ///
    /// Return an error from `write` only if nothing was written, as [`io::Write`] requires. A writer that delivers a
    /// line and still fails, such as a tee whose second destination is full, receives that line repeatedly, and
    /// CloudWatch counts every copy.
    ///
    /// ```
    /// let metrics = kinesis_stream::CloudWatchMetrics::new("Quakes").writer(std::io::stderr());
    /// ```
    pub fn writer(self, writer: impl io::Write + Send + 'static) -> Self {
        Self { output: start_output(writer), ..self }
    }

    /// Returns the output, or [`KinesisError::Invalid`] if the namespace is invalid or the output's threads could not
    /// be started.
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
