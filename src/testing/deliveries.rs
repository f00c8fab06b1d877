//! Deliveries without a subscription: the state of their shards, and the renewer, which makes `commit` work.

use std::{collections::BTreeMap, pin::pin, sync::Arc};

use futures::FutureExt;
use tokio::time::Instant;

use super::{
    kinesis::{ScriptedKinesis, record_keys},
    record::TestRecord,
    verdicts::{VerdictHandle, Verdicts},
};
use crate::{
    config::settings::Settings,
    coordination::renewer,
    delivery::Delivery,
    lease::{LeaseStore, MemoryLeaseStore, Take, Write},
    position::Checkpoint,
    state::{
        context::{SubscriptionContext, SubscriptionIdentity},
        lifecycle::CloseCause,
        shard::{ClockReading, DeliveryDecision, OpenCause, Shard, Shards},
    },
};

/// The names that deliveries and subscriptions of tests have where the test gives none.
pub(super) fn identity(stream: &str) -> SubscriptionIdentity {
    SubscriptionIdentity { consumer: "test".into(), stream: stream.into(), owner: "test".into() }
}

impl TestRecord {
    /// The delivery, and a handle that tells what became of it. It holds a lease of its own in memory, until the
    /// runtime ends.
    ///
    /// # Panics
    ///
    /// Outside of a tokio runtime.
    pub fn build(self) -> (Delivery, VerdictHandle) {
        let (mut deliveries, verdicts) = deliver_all(vec![self]);
        (deliveries.remove(0), verdicts.into_handle(0))
    }
}

/// Delivers these records.
///
/// # Panics
///
/// Outside of a tokio runtime, or if two records have the same place.
pub(super) fn deliver_all(records: Vec<TestRecord>) -> (Vec<Delivery>, Verdicts) {
    let keys = record_keys(&records);
    let settings = Settings { max_in_flight: records.len().max(1), ..Settings::default() };
    let (kinesis, store) = (Arc::new(ScriptedKinesis::new(Vec::new()).0), MemoryLeaseStore::new());
    let context =
        SubscriptionContext::new(identity("test"), settings, Arc::clone(&kinesis) as _, Arc::new(store.clone()));
    context.verdicts.enable();
    let shards = Arc::new(Shards::default());
    let mut generations = BTreeMap::new();
    let mut deliveries = Vec::new();
    for (index, record) in records.into_iter().enumerate() {
        let shard = shards.get_or_insert(&context, &record.shard);
        let generation = *generations.entry(record.shard.clone()).or_insert_with(|| take_lease(&shard, &store));
        deliveries.push(deliver(shard, generation, record, index));
    }
    spawn_renewer(Arc::clone(&context), shards);
    (deliveries, Verdicts::new(context, kinesis, keys))
}

/// Opens the shard, and returns its generation.
fn take_lease(shard: &Shard, store: &MemoryLeaseStore) -> u64 {
    let context = &shard.context;
    let take = Take::new(context.lease_key(&shard.id), Arc::clone(&context.owner)).with_since(Some(0));
    let taken = store.take(&take).now_or_never();
    let Some(Ok(Write::Applied(lease))) = taken else { unreachable!("nobody else has this table in memory") };
    shard.start_lease_term(&lease, None, Instant::now());
    let opened = shard.open_at(Checkpoint::Since(0), OpenCause::Row(None), true).and_then(|opened| opened.opening);
    opened.map_or_else(|| unreachable!("the lease was just taken"), |opening| opening.generation)
}

fn deliver(shard: Arc<Shard>, generation: u64, record: TestRecord, index: usize) -> Delivery {
    let (attempt, record) = (record.attempt, record.into_kept(index));
    let now = ClockReading::New(Instant::now());
    match shard.deliver(generation, &record.sequence_number.clone().into(), record.arrived_at, now) {
        DeliveryDecision::Granted(record_id, epoch) => Delivery::new(shard, record_id, epoch, record, attempt),
        refused => unreachable!("the lease was just taken, and the shard has room: {refused:?}"),
    }
}

/// Starts the renewer, which stores the checkpoints of commits. It works until the runtime ends.
fn spawn_renewer(context: Arc<SubscriptionContext>, shards: Arc<Shards>) {
    let lifecycle = Arc::clone(&context.lifecycle);
    let coordinator = tokio::spawn(async move { _ = lifecycle.wait_closing().await });
    tokio::spawn(async move {
        let renewer = pin!(renewer::run(Arc::clone(&context), shards, coordinator));
        // Declared last, so it is dropped first: the end of a test is no failure that the renewer should report.
        let _closes = CloseOnDrop(context);
        renewer.await;
    });
}

struct CloseOnDrop(Arc<SubscriptionContext>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.close_because(&CloseCause::Dropped { unsettled: 0 });
    }
}
