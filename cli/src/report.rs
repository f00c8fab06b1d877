//! Combines the shard listing, lease rows, holder liveness and lag into one report row per shard. Does no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Not,
    time::Duration,
};

use comfy_table::Color;
use kinesis_stream::{Checkpoint, Lease, Leases, ShardId, stats::CrashLoop};
use serde::Serialize;
use tokio::time::Instant;

use crate::{
    expiry::Retention,
    lag_search::{ShardLag, elapsed_between},
    lineage::Shard,
    liveness::{HolderLiveness, LivenessTracker},
    output,
    stream_client::LagByShard,
};

const EXPIRED: &str = "expired";

/// The state of a shard's lease, as the `STATE` column shows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum State {
    /// The holder is renewing the lease.
    Live,
    /// The lease has a holder. The row was read only once, so it is unknown whether the holder renews the lease.
    Held,
    /// The holder did not renew the lease while it was watched, but that was too short to conclude that the holder is
    /// dead.
    Silent,
    /// The holder let the lease expire.
    Dead,
    /// The lease has no holder.
    Free,
    /// There is no lease row: no instance has read the shard, or the shard waits for its parents.
    Unread,
    /// The lease row cannot be parsed.
    Unreadable,
    /// The shard was read to its end.
    Ended,
}

impl State {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Live => "live",
            Self::Held => "held",
            Self::Silent => "silent",
            Self::Dead => "dead",
            Self::Free => "free",
            Self::Unread => "unread",
            Self::Unreadable => "unreadable",
            Self::Ended => "ended",
        }
    }

    pub(crate) fn color(self) -> Option<Color> {
        match self {
            Self::Live => Some(Color::Green),
            Self::Dead | Self::Unreadable => Some(Color::Red),
            Self::Silent | Self::Free => Some(Color::Yellow),
            Self::Held | Self::Unread | Self::Ended => None,
        }
    }
}

/// The report for one shard, which `leases`, `lag` and `top` display.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct ShardRow {
    pub(crate) shard: ShardId,
    pub(crate) state: State,
    /// Whether the shard is closed. `None` if the stream no longer lists it.
    pub(crate) closed: Option<bool>,
    pub(crate) owner: Option<String>,
    pub(crate) epoch: Option<u64>,
    /// The throughput in bytes per second that the last owner stored, if the consumer balances by throughput.
    #[serde(rename = "weight_bytes_per_second")]
    pub(crate) weight: Option<u64>,
    #[serde(serialize_with = "text")]
    pub(crate) checkpoint: Option<Checkpoint>,
    /// The arrival time of the record at the checkpoint, in Unix milliseconds.
    pub(crate) checkpoint_arrived_at: Option<i64>,
    /// The time since `checkpoint_arrived_at`, serialized in seconds.
    #[serde(rename = "checkpoint_age_seconds", serialize_with = "seconds")]
    pub(crate) age: Option<Duration>,
    /// Whether records after the checkpoint may have expired unread.
    #[serde(skip_serializing_if = "Not::not")]
    pub(crate) checkpoint_expired: bool,
    /// How far the checkpoint is behind the tip, serialized in seconds.
    #[serde(rename = "lag_seconds", serialize_with = "seconds")]
    pub(crate) lag: Option<Duration>,
    /// Whether the reads found neither a record nor the tip, so that the true lag may be lower.
    pub(crate) lag_is_upper_bound: bool,
    /// How often the consumer has ended in this shard without progress, serialized as a sentence.
    #[serde(serialize_with = "text", skip_serializing_if = "Option::is_none")]
    pub(crate) crash_loop: Option<CrashLoop>,
    /// Why the lease row could not be parsed or the lag could not be measured.
    pub(crate) error: Option<String>,
}

#[expect(clippy::ref_option, reason = "serde passes a reference to the field")]
fn seconds<S: serde::Serializer>(duration: &Option<Duration>, serializer: S) -> Result<S::Ok, S::Error> {
    duration.map(|duration| duration.as_secs_f64()).serialize(serializer)
}

#[expect(clippy::ref_option, reason = "serde passes a reference to the field")]
fn text<S: serde::Serializer>(value: &Option<impl ToString>, serializer: S) -> Result<S::Ok, S::Error> {
    value.as_ref().map(ToString::to_string).serialize(serializer)
}

impl ShardRow {
    fn new(shard: ShardId, state: State) -> Self {
        Self {
            shard,
            state,
            closed: None,
            owner: None,
            epoch: None,
            weight: None,
            checkpoint: None,
            checkpoint_arrived_at: None,
            age: None,
            checkpoint_expired: false,
            lag: None,
            lag_is_upper_bound: false,
            crash_loop: None,
            error: None,
        }
    }

    /// Creates a shard's report row from its lease row, without the lag. A shard that was read to its end is shown as
    /// ended, regardless of its holder's liveness.
    fn from_lease(lease: &Lease, liveness: HolderLiveness) -> Self {
        let state = match liveness {
            _ if lease.is_ended() => State::Ended,
            HolderLiveness::None => State::Free,
            HolderLiveness::Live => State::Live,
            HolderLiveness::Undetermined(_) => State::Silent,
            HolderLiveness::Dead => State::Dead,
        };
        Self {
            owner: lease.owner.as_deref().map(str::to_owned),
            epoch: Some(lease.epoch),
            weight: lease.weight,
            checkpoint: lease.checkpoint.clone(),
            crash_loop: lease.crash_loop(),
            ..Self::new(lease.key.shard.clone(), state)
        }
    }

    /// Fills in the lag and the checkpoint's age from a measurement, or the error if the measurement failed. `now` is
    /// in Unix milliseconds.
    fn with_lag(self, measured: Option<&Result<ShardLag, String>>, now: i64) -> Self {
        match measured {
            None => self,
            Some(Err(error)) => Self { error: Some(error.clone()), ..self },
            Some(Ok(ShardLag { lag, is_upper_bound, arrived_at, .. })) => Self {
                lag_is_upper_bound: *is_upper_bound,
                lag: Some(*lag),
                checkpoint_arrived_at: *arrived_at,
                age: arrived_at.map(|arrived_at| elapsed_between(arrived_at, now)),
                ..self
            },
        }
    }

    pub(crate) fn lag_text(&self) -> Option<String> {
        if self.checkpoint_expired {
            return Some(EXPIRED.to_owned());
        }
        let prefix = if self.lag_is_upper_bound { "≤" } else { "" };
        self.lag.map(|lag| format!("{prefix}{}", output::format_duration(lag)))
    }

    pub(crate) fn exact_lag(&self) -> Option<Duration> {
        self.lag.filter(|_| !self.lag_is_upper_bound)
    }

    pub(crate) fn age_text(&self) -> Option<String> {
        if self.checkpoint_expired { Some(EXPIRED.to_owned()) } else { self.age.map(output::format_duration) }
    }
}

/// All observations of a consumer at one moment, from which the report rows are built.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ConsumerSnapshot<'a> {
    pub(crate) shards: &'a [Shard],
    pub(crate) leases: &'a Leases,
    pub(crate) tracker: &'a LivenessTracker,
    pub(crate) lags: &'a LagByShard,
    /// The local time, for evaluating the liveness of lease holders.
    pub(crate) now: Instant,
    /// The time by the service's clock, in Unix milliseconds.
    pub(crate) service_now: i64,
    pub(crate) retention: Retention,
}

impl ConsumerSnapshot<'_> {
    fn unread_row(&self, shard: &Shard) -> ShardRow {
        let row = ShardRow::new(shard.id.clone(), State::Unread);
        row.with_lag(self.lags.get(&shard.id), self.service_now)
    }

    /// Returns a row for each shard that is listed or has a lease row, sorted by shard id.
    pub(crate) fn rows(&self) -> Vec<ShardRow> {
        let mut rows: BTreeMap<ShardId, ShardRow> =
            self.shards.iter().map(|shard| (shard.id.clone(), self.unread_row(shard))).collect();
        let with_started_child: BTreeSet<_> = self.leases.rows.iter().flat_map(|lease| &lease.parents).collect();
        let listed: BTreeSet<_> = self.shards.iter().map(|shard| &shard.id).collect();
        let has_listed_parent = |shard: &&Shard| shard.parents.iter().any(|parent| listed.contains(parent));
        let with_listed_parent: BTreeSet<_> = self.shards.iter().filter(has_listed_parent).map(|it| &it.id).collect();
        for lease in &self.leases.rows {
            let shard = &lease.key.shard;
            let measured = self.lags.get(shard);
            let row = ShardRow::from_lease(lease, self.tracker.liveness(lease, self.now));
            let mut row = row.with_lag(measured, self.service_now);
            row.checkpoint_expired = match measured {
                Some(Ok(lag)) => self.retention.has_expired(lease, lag, with_listed_parent.contains(shard)),
                // The whole shard is gone. Its row can outlast the consumer's move to the children.
                Some(Err(_)) => {
                    !listed.contains(shard)
                        && !with_started_child.contains(shard)
                        && lease.is_of_stream(self.retention.created)
                }
                None => false,
            };
            if row.checkpoint_expired {
                row.checkpoint_arrived_at = None;
                row.age = None;
            }
            rows.insert(shard.clone(), row);
        }
        for unreadable in &self.leases.unreadable {
            let shard = unreadable.key.shard.clone();
            let error = Some(unreadable.error.to_string());
            rows.insert(shard.clone(), ShardRow { error, ..ShardRow::new(shard, State::Unreadable) });
        }
        for shard in self.shards {
            if let Some(row) = rows.get_mut(&shard.id) {
                row.closed = Some(shard.closed);
            }
        }
        rows.into_values().collect()
    }
}

#[cfg(test)]
mod tests {
    use kinesis_stream::{LeaseKey, Seen, StoreError};

    use super::*;
    use crate::lineage::tests::listing;

    #[test]
    fn each_shard_that_is_listed_or_has_a_lease_has_a_row() {
        let lease = |shard: &str| Lease::new(LeaseKey::new("c", "s", shard), Seen::new(3, 9));
        let mut leases = Leases::new(vec![
            lease("a").with_checkpoint(Some(Checkpoint::ShardEnd)),
            lease("b")
                .with_owner(Some("i".into()))
                .with_checkpoint(Some(Checkpoint::Since(1)))
                .with_weight(Some(2_500)),
            lease("gone"),
        ]);
        leases.push(LeaseKey::new("c", "s", "c"), Err(StoreError::new("a row makes no sense")));
        let progress = ShardLag { lag: Duration::from_millis(1_500), arrived_at: Some(2_000), ..ShardLag::default() };
        let progress = [("b".into(), Ok(progress))].into();
        let (shards, holders, now) = (listing("a! b<a c<a d<a"), LivenessTracker::default(), Instant::now());
        let moment = ConsumerSnapshot {
            shards: &shards,
            leases: &leases,
            tracker: &holders,
            lags: &progress,
            now,
            service_now: 5_000,
            retention: Retention::default(),
        };
        let rows = moment.rows();
        let short: Vec<_> = rows.iter().map(|row| (row.shard.as_str(), row.state, row.closed)).collect();
        let expected = [
            ("a", State::Ended, Some(true)),
            ("b", State::Silent, Some(false)),
            ("c", State::Unreadable, Some(false)),
            ("d", State::Unread, Some(false)),
            ("gone", State::Free, None),
        ];
        assert_eq!(short, expected);
        let json = serde_json::to_string(&rows[1]).unwrap();
        let expected = r#"{"shard":"b","state":"silent","closed":false,"owner":"i","epoch":3,"weight_bytes_per_second":2500,"checkpoint":"since 1 ms","checkpoint_arrived_at":2000,"checkpoint_age_seconds":3.0,"lag_seconds":1.5,"lag_is_upper_bound":false,"error":null}"#;
        assert_eq!(json, expected);
    }

    // A18
    #[test]
    fn a_row_shows_a_crash_loop() {
        let key = kinesis_stream::LeaseKey::new("c", "s", "a");
        let lease = Lease::new(key, kinesis_stream::Seen::new(1, 1));
        let lease = lease.with_quiet(Some("quiet/1 crash/1 7 1 2 c0c7c76d30bd - -".into()));
        let row = serde_json::to_value(ShardRow::from_lease(&lease, HolderLiveness::None)).unwrap();
        let expected = "the program keeps ending (leases without progress: 7); the suspect is the record after the \
                        checkpoint (attempts used: 2)";
        assert_eq!(row["crash_loop"], expected);
    }
}
