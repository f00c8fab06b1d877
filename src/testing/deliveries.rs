//! Builds test deliveries without a subscription. Sets up the state of their shards, and runs the renewer so that
//! `commit` works.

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
    delivery::Delivery,
    engine::{
        coordination::renewer,
        state::{
            context::{SubscriptionContext, SubscriptionIdentity},
            lifecycle::CloseCause,
            shard::{ClockReading, DeliveryDecision, OpenCause, Shard, Shards},
        },
    },
    lease::{LeaseStore, MemoryLeaseStore, Take, Write},
    position::Checkpoint,
    util::on_drop::OnDrop,
};

pub(super) fn identity(stream: &str) -> SubscriptionIdentity {
    SubscriptionIdentity { consumer: "test".into(), stream: stream.into(), owner: "test".into() }
}

impl TestRecord {
    /// Builds the delivery, and returns it with a handle to its outcome.
    ///
    /// The delivery has its own in-memory lease, which is held until the runtime shuts down.
    ///
    /// # Panics
    ///
    /// Panics if called outside a tokio runtime.
    pub fn build(self) -> (Delivery, VerdictHandle) {
        let (mut deliveries, verdicts) = deliver_all(vec![self]);
        (deliveries.remove(0), VerdictHandle(verdicts))
    }
}

/// Builds a delivery for each record, backed by an in-memory lease for each shard and a running renewer. Returns the
/// deliveries in order, and a handle to their outcomes.
///
/// # Panics
///
/// Panics if called outside a tokio runtime, or if two records have the same shard and sequence number.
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

/// Takes the shard's lease in `store`, opens the shard, and returns the new generation, the number that ties deliveries
/// to this opening. A test delivery has no coordinator that would do this.
fn take_lease(shard: &Shard, store: &MemoryLeaseStore) -> u64 {
    let context = &shard.context;
    let take = Take::new(context.lease_key(&shard.id), Arc::clone(&context.owner)).with_since(Some(0));
    let taken = store.take(&take).now_or_never();
    let Some(Ok(Write::Applied(lease))) = taken else { unreachable!("nobody else has this table in memory") };
    shard.start_lease_term(&lease, None, false, Instant::now());
    let opened = shard.open_at(Checkpoint::Since(0), OpenCause::Row(None), true).and_then(|opened| opened.opening);
    opened.map_or_else(|| unreachable!("the lease was just taken"), |opening| opening.generation)
}

/// Registers `record` with the shard as delivered, and wraps it in a `Delivery`. `index` is the record's position in
/// the test's list, which determines its default sequence number.
fn deliver(shard: Arc<Shard>, generation: u64, record: TestRecord, index: usize) -> Delivery {
    let (attempt, record) = (record.attempt, record.into_retained(index));
    let now = ClockReading::New(Instant::now());
    match shard.deliver(generation, &record.sequence_number.clone().into(), record.arrived_at, now) {
        DeliveryDecision::Granted(record_id, epoch) => Delivery::new(shard, record_id, epoch, record, attempt),
        refused => unreachable!("the lease was just taken, and the shard has room: {refused:?}"),
    }
}

/// Spawns the renewer, which stores the checkpoints for commits, and a stub coordinator task for it. The renewer runs
/// until the runtime shuts down.
fn spawn_renewer(context: Arc<SubscriptionContext>, shards: Arc<Shards>) {
    let lifecycle = Arc::clone(&context.lifecycle);
    let coordinator = tokio::spawn(async move { _ = lifecycle.wait_closing().await });
    tokio::spawn(async move {
        let renewer = pin!(renewer::run(Arc::clone(&context), shards, coordinator));
        // Declared after the renewer so that it is dropped first. The subscription is then already closing when the
        // renewer is dropped, so the end of a test is not reported as a failure.
        let _closes = OnDrop(move || context.close_because(&CloseCause::Dropped { unsettled: 0 }));
        renewer.await;
    });
}
