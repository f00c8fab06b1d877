//! A test suite that checks whether a [`SinkDatabase`] implementation meets the trait's requirements.

use std::time::Duration;

use futures::FutureExt;
use tokio::time::{Instant, sleep, timeout};

use super::{
    SinkDatabase,
    row_state::RowState,
    state_table::{STATE_TIMEOUT, SinkStateTable},
};
use crate::{
    position::{resume::SinkKey, sink::progress::PositionUpdate},
    sinks::database::recovery::{DatabaseFailure, FaultKind},
    types::{extended_sequence_number::ExtendedSequenceNumber, sink_position::SinkPosition},
};

/// How long a competing claim is given to get past a transaction that should have the row locked.
const COMPETING_CLAIM_WAIT: Duration = Duration::from_millis(500);

/// The timeout of the transaction that the suite leaves idle.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the idle transaction may keep its row locked before the check fails.
const MAX_IDLE_LOCK_TIME: Duration = Duration::from_secs(10);

/// Checks that a database meets each requirement of [`SinkDatabase`].
///
/// The suite covers several consumers and streams in one table, a stale epoch, two concurrent claims, a rollback, a
/// commit whose response is lost, and the timeout of a transaction whose host has died. It cannot check
/// [`fault`](SinkDatabase::fault), durability, or that your function writes its rows in the transaction.
///
/// A database in which one transaction locks all rows need not enforce the timeout. The suite assumes that such a
/// database has no server, like SQLite, so that its locks are released when the process ends.
///
/// `first` and `second` must access the same table, as two processes would: they should share no connection and no
/// lock. The suite leaves rows behind for consumers whose names begin with `contract` or `CONTRACT`, and can run again
/// on the same table. Call it on a multi-threaded tokio runtime.
///
/// ```
/// # use kinesis_stream::SinkDatabase;
/// async fn keeps_the_contract<D: SinkDatabase>(connect: impl AsyncFn() -> D) {
///     kinesis_stream::contract::run_database(connect().await, connect().await).await;
/// }
/// ```
///
/// # Panics
///
/// Panics at the first requirement that is not met, with a message that includes the remedy. Also panics if the
/// database returns an unexpected error.
pub async fn run_database<D: SinkDatabase>(first: D, second: D) {
    let suite = DatabaseContractSuite { first: SinkStateTable::new(first), second: SinkStateTable::new(second) };
    suite.each_consumer_stream_and_shard_has_its_own_row().await;
    suite.a_stale_epoch_writes_nothing().await;
    suite.a_rollback_undoes_the_store().await;
    suite.a_locked_row_loses_no_claim().await;
    suite.the_higher_of_two_concurrent_claims_wins().await;
    suite.a_commit_without_a_response_leaves_a_whole_state().await;
    suite.an_idle_transaction_frees_its_row().await;
}

struct DatabaseContractSuite<D> {
    first: SinkStateTable<D>,
    second: SinkStateTable<D>,
}

impl<D: SinkDatabase> DatabaseContractSuite<D> {
    /// Returns a key whose consumer name is unique to this run. Each check passes a different `stream`.
    fn key(&self, stream: &str) -> SinkKey {
        let consumer = format!("contract-{}", self.first.writer).into();
        SinkKey { consumer, stream: stream.into(), arn: None, shard: "shardId-000000000000".into() }
    }

    /// Returns the row's epoch as read through `second`, or `None` if there is no row.
    async fn epoch(&self, key: &SinkKey) -> Option<u64> {
        expect_ok("reading a row", self.second.read(key).await).map(|state| state.epoch)
    }

    /// Returns an open transaction on `first` that has stored `epoch` in the row, but has not committed. The contract
    /// checks then roll it back, drop it or abandon its commit.
    async fn store_uncommitted(&self, key: &SinkKey, epoch: u64) -> D::Transaction {
        let (mut transaction, _) = expect_ok("locking a row", self.first.begin_and_lock(key, STATE_TIMEOUT).await);
        let state = RowState { epoch, ..RowState::default() }.to_json();
        expect_ok(
            "`store`",
            self.first.call_with_timeout(STATE_TIMEOUT, self.first.database.store(&mut transaction, key, &state)).await,
        );
        transaction
    }

    /// Checks that the database under test keeps separate state rows for keys that differ in consumer, stream or shard,
    /// even if only in case.
    async fn each_consumer_stream_and_shard_has_its_own_row(&self) {
        let key = self.key("orders");
        let keys = [
            SinkKey { consumer: format!("{}'s", key.consumer).into(), ..key.clone() },
            SinkKey { consumer: key.consumer.to_uppercase().into(), ..key.clone() },
            SinkKey { shard: key.shard().to_uppercase().as_str().into(), ..key.clone() },
            SinkKey { stream: "Orders".into(), ..key.clone() },
            self.key(&format!("arn:aws:kinesis:us-east-1:000000000000:stream/{}", "o".repeat(128))),
            SinkKey { shard: "shardId-000000000001".into(), ..key.clone() },
            SinkKey { shard: "*".into(), ..key.clone() },
            key,
        ];
        let whole_key = "each statement must use consumer, stream and shard as the key, and their case matters";
        for (epoch, key) in (1..).zip(&keys) {
            assert_eq!(self.epoch(key).await, None, "`lock` finds a row that was never created: {whole_key}");
            expect_ok("a claim", self.first.claim_row(key, epoch).await);
        }
        for (epoch, key) in (1..).zip(&keys) {
            assert_eq!(self.epoch(key).await, Some(epoch), "a row does not keep its state: {whole_key}");
        }
    }

    /// Checks fencing in the database under test: a lower epoch does not replace a claim, a new owner sees the
    /// committed position, and the former owner's update is refused.
    async fn a_stale_epoch_writes_nothing(&self) {
        // The long ARN brings the state close to its maximum length.
        let key = &SinkKey { arn: Some("a".repeat(3_500).into()), ..self.key("stale") };
        let position_update = |delivery| {
            let record = ExtendedSequenceNumber::new("9".repeat(129), 0);
            let settled_position = Some(SinkPosition::for_delivery(key.shard.clone(), 2, delivery, record));
            PositionUpdate {
                epoch: 2,
                settled_position,
                started_at: Some(0),
                is_end: true,
                ..PositionUpdate::default()
            }
        };
        expect_ok("a claim", self.first.claim_row(key, 2).await);
        let held = expect_ok("a claim", self.second.claim_row(key, 1).await);
        assert_eq!(held.epoch, 2, "a lower epoch has replaced a higher one: `create` must leave a row that exists");
        let stored = expect_ok("storing a position", self.first.write_position_update(key, &position_update(1)).await);
        let held = expect_ok("a claim", self.second.claim_row(key, 3).await);
        assert_eq!(Some(held.progress), stored, "the next owner does not get the state that was committed");
        let stale = expect_ok("storing a position", self.first.write_position_update(key, &position_update(2)).await);
        assert_eq!(stale, None, "an owner that was overtaken still writes: `lock` must read the latest state");
    }

    /// Checks that the database under test discards a stored state when its transaction is rolled back or dropped.
    async fn a_rollback_undoes_the_store(&self) {
        let key = &self.key("rollback");
        expect_ok("a claim", self.first.claim_row(key, 1).await);
        expect_ok("`rollback`", self.first.roll_back(self.store_uncommitted(key, 2).await).await);
        assert_eq!(self.epoch(key).await, Some(1), "a state outlasts its rollback: `store` must use the transaction");
        drop(self.store_uncommitted(key, 3).await);
        let held = expect_ok("locking a row after a transaction was dropped", self.second.read(key).await);
        let rolls_back = "a state outlasts its dropped transaction, which must roll back";
        assert_eq!(held.map(|state| state.epoch), Some(1), "{rolls_back}");
        assert_eq!(expect_ok("a claim", self.first.claim_row(key, 1).await).epoch, 1, "{rolls_back}");
    }

    /// Checks that a transaction that has locked a state row cannot overwrite a concurrent claim with a higher epoch.
    async fn a_locked_row_loses_no_claim(&self) {
        let key = self.key("lock");
        expect_ok("a claim", self.first.claim_row(&key, 1).await);
        let (transaction, _) = expect_ok("locking a row", self.first.begin_and_lock(&key, STATE_TIMEOUT).await);
        let mut competing_claim = claim_in_task(&self.second, &key, 3);
        let early = timeout(COMPETING_CLAIM_WAIT, &mut competing_claim).await;
        let written =
            self.first.store_and_commit(transaction, &key, &RowState { epoch: 2, ..RowState::default() }).await;
        // If the claim had to wait, the row was locked, so the commit must succeed. A database without locks lets the
        // claim through and refuses the commit instead.
        if early.is_err() {
            expect_ok("a commit while a claim waits", written);
            competing_claim.await;
        }
        let lost = "a transaction has overwritten a later claim: `lock` must lock the row until the transaction ends";
        assert_eq!(self.epoch(&key).await, Some(3), "{lost}");
    }

    /// Checks that the higher epoch wins when two claims race for a new state row, in either order.
    async fn the_higher_of_two_concurrent_claims_wins(&self) {
        for round in 0..20 {
            let key = self.key(&format!("race-{round}"));
            let epochs = if round % 2 == 0 { [1, 2] } else { [2, 1] };
            let claims = [claim_in_task(&self.first, &key, epochs[0]), claim_in_task(&self.second, &key, epochs[1])];
            futures::future::join_all(claims).await;
            assert_eq!(self.epoch(&key).await, Some(2), "of two claims at once the lower one holds: check `lock`");
        }
    }

    /// Checks that a commit whose future is dropped neither blocks nor overwrites a later claim.
    async fn a_commit_without_a_response_leaves_a_whole_state(&self) {
        let key = &self.key("commit");
        expect_ok("a claim", self.first.claim_row(key, 1).await);
        drop(self.first.database.commit(self.store_uncommitted(key, 2).await).now_or_never());
        let held = expect_ok("locking a row after a commit was dropped", self.second.claim_row(key, 3).await);
        assert_eq!(held.epoch, 3, "a claim after a dropped commit does not hold");
        let late = "a dropped commit takes effect after a later claim: the row must stay locked until it has ended";
        assert_eq!(expect_ok("a claim", self.first.claim_row(key, 1).await).epoch, 3, "{late}");
    }

    /// Checks that the server ends an idle transaction, as left by a dead host, and so releases its row lock. The check
    /// is skipped for a database that locks all rows at once, such as SQLite.
    async fn an_idle_transaction_frees_its_row(&self) {
        let (key, other) = (self.key("idle"), self.key("beside-idle"));
        expect_ok("a claim", self.first.claim_row(&key, 1).await);
        expect_ok("a claim", self.first.claim_row(&other, 1).await);
        let (_idle, _) = expect_ok("locking a row", self.first.begin_and_lock(&key, IDLE_TIMEOUT).await);
        if !can_lock_row(&self.second, &other).await {
            return;
        }
        let deadline = Instant::now() + MAX_IDLE_LOCK_TIME;
        while !can_lock_row(&self.second, &key).await {
            assert!(
                Instant::now() < deadline,
                "a transaction with a timeout of {IDLE_TIMEOUT:?} still locks its row after {MAX_IDLE_LOCK_TIME:?}, as \
                 that of a dead host would: `begin` must have the server end a transaction that is idle for its \
                 timeout"
            );
            sleep(COMPETING_CLAIM_WAIT).await;
        }
    }
}

/// Claims a row in a separate task, because a database call may block its thread. Retries once after a conflict or an
/// outage. The returned future panics if the claim fails.
fn claim_in_task<D: SinkDatabase>(
    table: &SinkStateTable<D>,
    key: &SinkKey,
    epoch: u64,
) -> impl Future<Output = ()> + use<D> {
    let (table, key) = (table.clone(), key.clone());
    let claim = tokio::spawn(async move {
        match table.claim_row(&key, epoch).await {
            Err(DatabaseFailure { fault: FaultKind::Conflict | FaultKind::Outage, .. }) => {
                table.claim_row(&key, epoch).await
            }
            claimed => claimed,
        }
    });
    claim.map(|ended| {
        let claimed = ended.unwrap_or_else(|panic| Err(FaultKind::Unknown.with_reason(panic)));
        expect_ok("a claim beside another transaction", claimed);
    })
}

/// Returns whether the row can be locked. Tries in a separate task, because a database call may block its thread.
async fn can_lock_row<D: SinkDatabase>(table: &SinkStateTable<D>, key: &SinkKey) -> bool {
    let (table, key) = (table.clone(), key.clone());
    tokio::spawn(async move { table.read(&key).await.is_ok() }).await.unwrap_or(false)
}

#[track_caller]
fn expect_ok<T>(operation: &str, outcome: Result<T, DatabaseFailure>) -> T {
    outcome.unwrap_or_else(|failure| panic!("{operation} has failed: {}", failure.reason()))
}

#[cfg(test)]
mod tests {
    use std::{
        collections::BTreeMap,
        convert::Infallible,
        sync::{Arc, Mutex},
    };

    use tokio::sync::OwnedMutexGuard;

    use super::*;
    use crate::{sinks::database::fault::DatabaseFault, util::mutex::lock};

    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    enum Flaw {
        NoLock,
        StoreOutside,
        ShardAsKey,
        KeyIgnoresCase,
        ConsumerIgnoresCase,
        RowLocksWithoutTimeout,
        CreateResets,
        ShortColumn,
    }

    #[derive(Clone, Default)]
    struct Memory {
        states: Arc<Mutex<BTreeMap<String, String>>>,
        locks: Arc<Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<()>>>>>,
        flaw: Option<Flaw>,
    }

    impl Memory {
        fn name(&self, key: &SinkKey) -> String {
            let whole = format!("{}/{}/{}", key.consumer(), key.stream(), key.shard());
            match self.flaw {
                Some(Flaw::ShardAsKey) => key.shard().into(),
                Some(Flaw::KeyIgnoresCase) => whole.to_lowercase(),
                Some(Flaw::ConsumerIgnoresCase) => whole.replace(key.consumer(), &key.consumer().to_lowercase()),
                _ => whole,
            }
        }
    }

    impl SinkDatabase for Memory {
        type Transaction = (Option<OwnedMutexGuard<()>>, Option<(String, String)>);
        type Error = Infallible;

        async fn create(&self, key: &SinkKey) -> Result<(), Infallible> {
            let mut states = lock(&self.states);
            let state = states.entry(self.name(key)).or_default();
            if self.flaw == Some(Flaw::CreateResets) {
                state.clear();
            }
            Ok(())
        }

        async fn begin(&self, _: Duration) -> Result<Self::Transaction, Infallible> {
            Ok((None, None))
        }

        async fn lock(&self, open: &mut Self::Transaction, key: &SinkKey) -> Result<Option<String>, Infallible> {
            if self.flaw != Some(Flaw::NoLock) {
                let locked =
                    if self.flaw == Some(Flaw::RowLocksWithoutTimeout) { self.name(key) } else { "all".into() };
                let locked = Arc::clone(lock(&self.locks).entry(locked).or_default());
                open.0 = Some(locked.lock_owned().await);
            }
            Ok(lock(&self.states).get(&self.name(key)).cloned())
        }

        async fn store(&self, open: &mut Self::Transaction, key: &SinkKey, state: &str) -> Result<(), Infallible> {
            let width = if self.flaw == Some(Flaw::ShortColumn) { 255 } else { 4_000 };
            open.1 = Some((self.name(key), state.chars().take(width).collect()));
            lock(&self.states).extend(open.1.take_if(|_| self.flaw == Some(Flaw::StoreOutside)));
            Ok(())
        }

        async fn commit(&self, (_lock, stored): Self::Transaction) -> Result<(), Infallible> {
            lock(&self.states).extend(stored);
            Ok(())
        }

        fn fault(&self, error: &Infallible) -> DatabaseFault {
            match *error {}
        }
    }

    // Z6
    #[tokio::test(start_paused = true)]
    async fn a_right_implementation_passes_also_twice() {
        let database = Memory::default();
        run_database(database.clone(), database.clone()).await;
        run_database(database.clone(), database).await;
    }

    // Z6
    #[tokio::test(start_paused = true)]
    async fn each_wrong_implementation_fails_with_its_remedy() {
        let table = [
            (Flaw::NoLock, "`lock` must lock the row"),
            (Flaw::StoreOutside, "`store` must use the transaction"),
            (Flaw::ShardAsKey, "must use consumer, stream and shard"),
            (Flaw::KeyIgnoresCase, "their case matters"),
            (Flaw::ConsumerIgnoresCase, "their case matters"),
            (Flaw::RowLocksWithoutTimeout, "`begin` must"),
            (Flaw::CreateResets, "`create` must leave a row"),
            (Flaw::ShortColumn, "4,000 bytes"),
        ];
        for (flaw, remedy) in table {
            let database = Memory { flaw: Some(flaw), ..Memory::default() };
            let panic = tokio::spawn(run_database(database.clone(), database)).await.unwrap_err().into_panic();
            assert!(panic.downcast_ref::<String>().is_some_and(|text| text.contains(remedy)), "{flaw:?}");
        }
    }
}
