//! Derives rates from the recent lag measurements of each shard. The logic is pure: callers pass the time in.

use std::collections::{BTreeMap, VecDeque};

use kinesis_stream::ShardId;
use tokio::time::Instant;

use crate::{lag_search::ShardLag, stream_client::LagByShard};

/// The rates and the lag trend of one shard.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Rates {
    /// The seconds of stream time that the consumer settles per second. It is 1 while the consumer keeps up.
    pub(super) speed: Option<f64>,
    /// The recent lag measurements in milliseconds, oldest first.
    pub(super) lags: Vec<u64>,
    /// The number of records that arrive per second.
    pub(super) records: Option<u64>,
}

/// How many measurements are kept per shard. They cover a minute and a half at the default interval.
const MAX_MEASUREMENTS: usize = 18;

/// How many of the most recent measurements the speed is computed from.
const SPEED_WINDOW: usize = 6;

/// The recent lag measurements of each shard.
#[derive(Debug, Default)]
pub(super) struct LagHistory(BTreeMap<ShardId, VecDeque<(Instant, ShardLag)>>);

impl LagHistory {
    /// Records the lag of each shard in `lags`, and drops the history of all other shards. Failed measurements and
    /// upper bounds are not recorded.
    pub(super) fn record(&mut self, lags: &LagByShard, now: Instant) {
        self.0.retain(|shard, _| lags.contains_key(shard));
        for (shard, lag) in lags {
            let measurements = self.0.entry(shard.clone()).or_default();
            if let Ok(lag @ ShardLag { is_upper_bound: false, .. }) = lag {
                measurements.push_back((now, *lag));
            }
            if measurements.len() > MAX_MEASUREMENTS {
                measurements.pop_front();
            }
        }
    }

    /// Returns the shard's speed and lag trend. `records` is left as `None`, because `Traffic` measures it.
    pub(super) fn rates(&self, shard: &ShardId) -> Rates {
        let Some(measurements) = self.0.get(shard) else { return Rates::default() };
        let lags =
            measurements.iter().map(|(_, measurement)| u64::try_from(measurement.lag.as_millis()).unwrap_or(u64::MAX));
        let recent = measurements.iter().rev().take(SPEED_WINDOW);
        Rates { speed: speed(recent.clone().next_back(), recent.clone().next()), lags: lags.collect(), records: None }
    }
}

/// Returns the checkpoint's speed relative to the stream between two measurements. A constant lag is a speed of 1, and
/// a lag that grows by one second per second is a speed of 0. Returns `None` without two measurements at different
/// times.
fn speed(first: Option<&(Instant, ShardLag)>, last: Option<&(Instant, ShardLag)>) -> Option<f64> {
    let ((first_at, first), (last_at, last)) = first.zip(last)?;
    let elapsed = last_at.saturating_duration_since(*first_at).as_secs_f64();
    let caught_up = first.lag.as_secs_f64() - last.lag.as_secs_f64();
    (elapsed > 0.0).then(|| (1.0 + caught_up / elapsed).max(0.0))
}

#[cfg(test)]
mod tests {
    use tokio::time::Duration;

    use super::*;

    #[test]
    fn the_speed_says_whether_a_shard_keeps_up() {
        // The lags in seconds, five seconds apart, and the speed.
        let table: [(&[u64], Option<f64>); 6] = [
            (&[], None),
            (&[7], None),
            (&[0, 0], Some(1.0)),
            (&[10, 15, 20], Some(0.0)),
            (&[100, 80, 60], Some(5.0)),
            // Only the last six count.
            (&[900, 10, 10, 10, 10, 10, 10], Some(1.0)),
        ];
        for (lags, expected) in table {
            let (mut history, start, shard) = (LagHistory::default(), Instant::now(), ShardId::from("a"));
            for (seconds, lag) in (0..).step_by(5).zip(lags) {
                let progress = ShardLag { lag: Duration::from_secs(*lag), ..ShardLag::default() };
                history.record(&[(shard.clone(), Ok(progress))].into(), start + Duration::from_secs(seconds));
            }
            let rates = history.rates(&shard);
            assert_eq!(rates.speed, expected, "{lags:?}");
            assert_eq!(rates.lags, lags.iter().map(|lag| lag * 1_000).collect::<Vec<_>>());
        }
    }
}
