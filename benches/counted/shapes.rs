//! Reading into batches, folds and `handle`. The records come in the order of their shard.

use std::{convert::Infallible, hint::black_box, sync::Arc};

use futures::stream::LocalBoxStream;
use kinesis_stream::{SinkClaim, prelude::*};
use tokio::task::yield_now;

use crate::{
    calling::{CALLS, Calling, Wait},
    work::{
        reading::kinesis,
        setup::{Setup, rest, unpaced},
    },
};

/// The records of a batch or a fold.
const GROUP: usize = 500;

/// A subscription whose shards have each read a page ahead.
#[derive(Debug)]
pub(crate) struct Shaped {
    records: Subscription,
    setup: Setup,
}

impl Shaped {
    pub(crate) fn plain() -> Self {
        Self::of_shards(4)
    }

    pub(crate) fn of_shards(shards: usize) -> Self {
        Self::of(unpaced(), shards)
    }

    pub(crate) fn remembering() -> Self {
        Self::of(unpaced().remember_acks(), 4)
    }

    /// With `resume_from`, so that the library checks the order.
    pub(crate) fn resumed() -> Self {
        Self::of(unpaced().resume_from(async |_, epoch| Ok::<_, Infallible>(SinkClaim::new(epoch, None))), 4)
    }

    fn of(stream: KinesisStream, shards: usize) -> Self {
        let setup = Setup::new(kinesis(shards, 1000, 100));
        let stream = stream.read_limit(1000);
        let records = setup.run(setup.broker.subscribe(stream)).expect("the stream exists");
        setup.run(rest());
        Self { records, setup }
    }

    /// Acknowledges this many records in batches.
    pub(crate) fn batches(&mut self, records: usize) {
        let batches = (&mut self.records).batches(GROUP).expect("the batch size is allowed");
        drain(&self.setup, batches.map_ok(Batch::ack).boxed_local(), records);
    }

    /// Acknowledges this many records in folds.
    pub(crate) fn folds(&mut self, records: usize) {
        let add = |bytes: &mut usize, record: &Delivery| {
            *bytes += record.payload().len();
            Ok::<_, Infallible>(1)
        };
        let folds = (&mut self.records).fold_by_shard(|_| 0, add).max_weight(GROUP);
        drain(&self.setup, folds.map_ok(|fold| fold.acks.ack()).boxed_local(), records);
    }

    /// Handles this many records, with calls that end at once, or that are pending once.
    pub(crate) fn handle(&mut self, records: usize, calls_wait: bool) {
        let call = async |record: &Delivery| {
            if calls_wait {
                yield_now().await;
            }
            black_box(record.payload().len());
            Ok::<_, Infallible>(())
        };
        self.setup.run((&mut self.records).take(records).handle(CALLS, call)).expect("no error");
    }

    /// Makes a call for each of this many records.
    pub(crate) fn call_each(&mut self, records: usize, way: Calling) {
        let called = way.call_each((&mut self.records).take(records), &Wait::PendingOnce, |record| {
            black_box(record.payload().len());
        });
        self.setup.run(called).expect("no error");
    }

    /// Processes this many records in order, and asks each batch for its position.
    pub(crate) fn in_order(&mut self, records: usize) {
        let batches = (&mut self.records).take(records).batches(GROUP).expect("the batch size is allowed");
        let write = async |batch: Arc<Batch>| {
            black_box(batch.sink_positions());
            Ok::<_, Infallible>(())
        };
        self.setup.run(batches.process(4, write).in_order()).expect("no error");
    }
}

fn drain(setup: &Setup, groups: LocalBoxStream<'_, Result<(), KinesisError>>, records: usize) {
    setup.run(groups.take(records / GROUP).try_collect::<()>()).expect("no error");
}
