//! One simulated process: a subscription and its worker on a [`Host`].

use std::{
    fmt,
    sync::{Arc, Mutex},
};

use futures::future::join;
use tokio::{
    runtime::Builder,
    task::JoinHandle,
    time::{Duration, sleep},
};

use super::super::{deadline, worker::Worker};
use crate::{
    client::kinesis::Service,
    engine::state::context::{SubscriptionContext, SubscriptionIdentity},
    error::KinesisError,
    lease::LeaseStore,
    monitoring::status::stats::{ShardState, ShardStats, SubscriptionState},
    position::{Checkpoint, KinesisPosition},
    simulation::model::{harness::seconds, host::Host, network::NetworkedTable, scripted_service::ScriptedService},
    subscription::{close::Closer, descriptor::KinesisStream, seek::Seeker, start, stats_handle::StatsHandle},
    types::close_report::CloseReport,
    util::mutex::lock,
};

/// One simulated process.
pub(super) struct Node {
    pub(super) owner: String,
    pub(super) most: usize,
    pub(super) service: Arc<ScriptedService>,
    pub(super) table: Arc<NetworkedTable>,
    pub(super) host: Host,
    handles: Arc<Mutex<Option<(Closer, StatsHandle, Seeker)>>>,
    worker: JoinHandle<()>,
    drain: Duration,
}

/// The settings of a new node.
pub(super) struct Setup {
    pub(super) owner: String,
    pub(super) most: usize,
    pub(super) speed: u64,
    pub(super) stream: KinesisStream,
    pub(super) worker: Worker,
}

impl Node {
    /// Starts a process that subscribes and works. `table` and `service` are made under its clock.
    pub(super) fn start(
        setup: Setup,
        table: impl FnOnce() -> NetworkedTable,
        service: impl FnOnce() -> ScriptedService,
    ) -> Self {
        let Setup { owner, most, speed, stream, mut worker } = setup;
        let host = Host::new(&mut Builder::new_current_thread(), speed);
        let entered = host.runtime.enter();
        let (table, service) = (Arc::new(table()), Arc::new(service()));
        drop(entered);
        let (name, settings) = stream.max_leases(most).into_validated().unwrap();
        let drain = settings.drain_timeout;
        let identity =
            SubscriptionIdentity { consumer: "test".into(), stream: name.into(), owner: owner.as_str().into() };
        let (calls, store) = (Arc::clone(&service) as Arc<dyn Service>, Arc::clone(&table) as Arc<dyn LeaseStore>);
        let context = move || {
            let (calls, store) = (Arc::clone(&calls), Arc::clone(&store));
            SubscriptionContext::new(identity.clone(), settings.clone(), calls, store)
        };
        let handles = Arc::new(Mutex::new(None));
        worker.table = Some(Arc::clone(&table));
        let open = Arc::clone(&handles);
        let worker = host.runtime.spawn(async move {
            let subscription = loop {
                match start::start(context()).await {
                    Ok(subscription) => break subscription,
                    // The lease table was away for longer than a start waits for it, so the process starts once more.
                    Err(KinesisError::Store { .. }) => sleep(seconds(1)).await,
                    Err(error) => panic!("{error}"),
                }
            };
            *lock(&open) = Some((subscription.closer(), subscription.stats_handle(), subscription.seeker()));
            worker.work(subscription).await;
        });
        Self { owner, most, service, table, host, handles, worker, drain }
    }

    pub(super) fn heal(&mut self) {
        self.service.script.heal();
        self.table.heal();
        self.host.heal();
    }

    /// How many shards it reads or still drains. A shard whose end is stored only waits for its release.
    pub(super) fn holds(&self) -> usize {
        let Some((_, stats, _)) = &*lock(&self.handles) else { return 0 };
        let holds = |shard: &&ShardStats| match shard.state {
            ShardState::Reading => true,
            ShardState::Draining => !matches!(shard.checkpoint, Some((Checkpoint::ShardEnd, _))),
            _ => false,
        };
        stats.snapshot().shards.iter().filter(holds).count()
    }

    /// Whether its worker has ended. Fails if it panicked.
    pub(super) fn has_ended(&mut self) -> bool {
        if !self.worker.is_finished() {
            return false;
        }
        let ended = self.host.runtime.block_on(&mut self.worker);
        assert!(!ended.is_err_and(|error| error.is_panic()), "a worker has panicked");
        true
    }

    pub(super) fn has_subscribed(&self) -> bool {
        lock(&self.handles).is_some()
    }

    /// Begins to close its subscription. `None` if it has not subscribed yet.
    pub(super) fn close(&self) -> Option<JoinHandle<CloseReport>> {
        let (closer, stats, _) = lock(&self.handles).clone()?;
        let drain = self.drain;
        Some(self.host.runtime.spawn(async move {
            let is_over = || stats.snapshot().state == SubscriptionState::Ended;
            let (report, is_in_time) = join(closer.close(), deadline::is_kept(drain, is_over)).await;
            assert!(is_in_time, "late: the close has missed its deadline");
            report
        }))
    }

    /// Begins to read again from the oldest record. `None` if it has not subscribed yet.
    pub(super) fn seek_back(&self) -> Option<JoinHandle<Result<(), KinesisError>>> {
        let (.., seeker) = lock(&self.handles).clone()?;
        Some(self.host.runtime.spawn(async move { seeker.seek(KinesisPosition::horizon()).await }))
    }

    /// Drops its subscription.
    pub(super) fn abandon(&self) {
        self.worker.abort();
    }

    /// The result of one of its tasks that has ended.
    pub(super) fn outcome<T>(&self, task: JoinHandle<T>) -> T {
        self.host.runtime.block_on(task).unwrap()
    }
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node").field("owner", &self.owner).field("most", &self.most).finish_non_exhaustive()
    }
}
