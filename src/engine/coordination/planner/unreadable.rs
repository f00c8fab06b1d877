//! Reports lease rows that are malformed, for example because an operator edited them.
//!
//! **A malformed row blocks only its own shard.** The shard is neither taken nor requested, and its children wait. All
//! other shards continue. The subscription yields an error when the row is first seen, and again every few minutes.
//!
//! **If a row becomes malformed while its lease is held,** the owner keeps reading as long as the lease is valid. The
//! owner's writes fail, so the lease is in doubt after one TTL, as with any failing store.

use std::{collections::BTreeMap, sync::Arc};

use tokio::time::{Duration, Instant};

use super::{io::PlannerAction, pass_context::PassContext};
use crate::{
    error::{KinesisError, chain::ErrorChain},
    lease::UnreadableLease,
    types::id::ShardId,
};

/// The interval at which an unreadable row is reported again.
const REPORT_INTERVAL: Duration = Duration::from_mins(5);

/// Rate limits the errors about unreadable rows, by tracking when each row was last reported.
#[derive(Debug, Default)]
pub(super) struct UnreadableRowReporter {
    reported_at: BTreeMap<ShardId, Instant>,
}

impl UnreadableRowReporter {
    /// Returns the malformed lease rows that are new or were last reported at least `REPORT_INTERVAL` ago, and marks
    /// them as reported at `now`. `rows` must contain all currently unreadable rows: any other row is forgotten.
    fn due_reports<'a>(&mut self, rows: &'a [UnreadableLease], now: Instant) -> Vec<&'a UnreadableLease> {
        self.reported_at.retain(|shard, _| rows.iter().any(|row| row.key.shard == *shard));
        let mut due = Vec::new();
        for row in rows {
            let last = self.reported_at.get(&row.key.shard);
            if last.is_none_or(|last| now >= *last + REPORT_INTERVAL) {
                self.reported_at.insert(row.key.shard.clone(), now);
                due.push(row);
            }
        }
        due
    }

    /// Logs an error and returns a `Report` action for each malformed row that is new, or was last reported at least
    /// [`REPORT_INTERVAL`] ago.
    pub(super) fn reports(&mut self, PassContext { identity, table, .. }: PassContext<'_>) -> Vec<PlannerAction> {
        let mut actions = Vec::new();
        for row in self.due_reports(&table.unreadable, table.read_at) {
            let (shard, error) = (&row.key.shard, row_error(&identity.stream, row));
            tracing::error!(
                %shard, error = %ErrorChain(&error),
                "the shard is held back, and its children wait: its lease row is malformed"
            );
            actions.push(PlannerAction::Report(Some(shard.clone()), error));
        }
        actions
    }
}

/// Returns the error for the first known shard that is blocked by its malformed lease row, which the subscription
/// records as an ongoing failure. A shard that this instance is still reading does not count as blocked.
pub(super) fn held_back_error(
    PassContext { identity, stream, table, local, .. }: PassContext<'_>,
) -> Option<KinesisError> {
    let is_held_back =
        |row: &&UnreadableLease| stream.shards.contains(&row.key.shard) && !local.view(&row.key.shard).can_reposition();
    table.unreadable.iter().find(is_held_back).map(|row| row_error(&identity.stream, row))
}

/// Builds the store error that reports the malformed lease row `row`.
fn row_error(stream: &Arc<str>, row: &UnreadableLease) -> KinesisError {
    KinesisError::Store {
        stream: Arc::clone(stream),
        shard: Some(row.key.shard.clone()),
        action: "reading the row of the lease",
        source: row.error.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{error::service::StoreError, lease::LeaseKey};

    // E6
    #[test]
    fn an_unreadable_row_is_reported_when_it_appears_and_every_five_minutes() {
        let start = Instant::now();
        let mut reports = UnreadableRowReporter::default();
        // Seconds, the unreadable rows, and which of them to report.
        let table: [(u64, &[&str], &[&str]); 7] = [
            (0, &["a"], &["a"]),
            (3, &["a", "b"], &["b"]),
            (299, &["a", "b"], &[]),
            (300, &["a", "b"], &["a"]),
            (303, &["b"], &["b"]),
            (306, &["a", "b"], &["a"]),
            (602, &["a", "b"], &[]),
        ];
        for (seconds, unreadable, due) in table {
            let row = |shard: &&str| UnreadableLease {
                key: LeaseKey::new("c", "s", *shard),
                error: StoreError::new("spoilt"),
            };
            let rows: Vec<_> = unreadable.iter().map(row).collect();
            let told = reports.due_reports(&rows, start + Duration::from_secs(seconds));
            let told: Vec<_> = told.into_iter().map(|row| row.key.shard.as_str()).collect();
            assert_eq!(told, due, "{seconds} s");
        }
    }
}
