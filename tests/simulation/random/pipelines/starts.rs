//! The starts of a consumer whose sink stores positions (Z1): where it first begins, and what it finds after all its
//! processes have stopped. Meanwhile records arrive and shards split, a stream may be recreated, the leases may be
//! lost, and the sink may be restored from a backup.

use std::sync::atomic::Ordering;

use futures::FutureExt;

use super::{
    archive::BucketBackup,
    fleet::Fleet,
    item::STREAMS,
    node::Node,
    plan::{Initial, Leases},
    table::Rows,
};
use crate::{
    Held, Lease, LeaseKey, LeaseStore, MemoryLeaseStore, Take, simulation::model::kinesis::CREATED, util::mutex::lock,
};

/// By then, in milliseconds, the last call of a dead process has reached the sink.
pub(super) const SINK_DELAY: u64 = 16_000;

/// `ago` reaches back this many milliseconds.
pub(super) const AGO: u64 = 2_000;

/// All that the sink held at one moment.
pub(super) struct Backup {
    table: Rows,
    bucket: BucketBackup,
    rows: usize,
}

fn rows(leases: &MemoryLeaseStore) -> Vec<Lease> {
    STREAMS.iter().flat_map(|stream| leases.leases("test", stream).now_or_never().unwrap().unwrap()).collect()
}

/// Empties a lease table that nobody uses.
pub(super) fn forget(leases: &MemoryLeaseStore) {
    for row in rows(leases) {
        leases.delete(&row.key, row.seen()).now_or_never().unwrap().unwrap();
    }
}

impl Fleet {
    /// Starts the first process. Under `latest` and `ago` the streams have a history that nobody is to read, and the
    /// first start is over once the lease rows say where it has begun.
    pub(super) fn start_first(&mut self) {
        if self.world.plan.starts.adopts {
            return self.migrate();
        }
        if self.world.plan.starts.initial == Initial::Horizon {
            self.put();
            return self.join();
        }
        self.change_streams();
        self.world.oracle().begins();
        self.pass(AGO + 3_000);
        self.join();
        let open: usize = self.world.streams.iter().map(|content| lock(content).open_shards().len()).sum();
        let has_begun = |row: &&Lease| !row.is_ended() && row.quiet.iter().any(|mark| mark.as_str().contains("began"));
        for _ in 0..60 {
            let rows = rows(&self.leases);
            if rows.iter().filter(has_begun).count() == open
                && rows.iter().filter(|row| !row.is_ended()).count() == open
            {
                break;
            }
            self.pass(1_000);
        }
    }

    /// Starts the first process behind a consumer without a sink, which has read all there is.
    fn migrate(&mut self) {
        self.change_streams();
        for (stream, content) in STREAMS.iter().zip(&self.world.streams) {
            for (shard, parents, checkpoint) in lock(content).all_read() {
                let key = LeaseKey::new("test", *stream, shard);
                let take = Take::new(key.clone(), "old").with_parents(parents).with_stream_created(Some(CREATED));
                let held = Held::new(key, "old", 1);
                self.leases.take(&take).now_or_never().unwrap().unwrap();
                self.leases.checkpoint(&held, &checkpoint).now_or_never().unwrap().unwrap();
                self.leases.release(&held).now_or_never().unwrap().unwrap();
            }
        }
        self.world.oracle().begins();
        self.back_up();
        self.put();
        self.join();
    }

    fn change_streams(&mut self) {
        for _ in 0..self.rng.below(3) {
            self.put();
            let stream = self.rng.index(self.world.streams.len());
            self.reshard(stream);
        }
        self.put();
    }

    pub(super) fn back_up(&mut self) {
        self.note("the sink is backed up");
        let (table, bucket) = (self.world.table.rows(), self.world.bucket.backup());
        self.backup = Some(Backup { table, bucket, rows: self.world.oracle().rows() });
    }

    /// Stops all processes for a while.
    pub(super) fn stop_all(&mut self) {
        self.note("all processes stop");
        if self.rng.one_in(2) {
            self.nodes.iter().for_each(Node::close);
            self.leaving.extend(self.nodes.drain(..).map(|node| (node, None)));
            let grace = self.rng.below(8_000);
            self.pass(grace);
        }
        self.nodes.clear();
        self.leaving.clear();
        self.change_streams();
        self.pass(SINK_DELAY + 1);
        if self.world.plan.starts.recreates && self.rng.one_in(3) {
            let stream = self.rng.index(self.world.streams.len());
            self.note(&format!("stream {stream} is recreated"));
            self.world.oracle().deleted(stream);
            lock(&self.world.streams[stream]).recreate();
            // Z1: under `ago`, the old rows of a custom sink can make a new parent look finished.
            if self.world.plan.starts.initial == Initial::Ago {
                self.world.table.delete_positions(stream);
            }
            lock(&self.world.complete).clear();
            self.change_streams();
        }
        if self.world.plan.starts.leases == Leases::Lost && self.rng.one_in(2) {
            self.note("the leases are lost");
            forget(&self.leases);
        }
        // Z1: a sink of the user's cannot say that the positions in a backup are of a deleted stream.
        let may_restore = self.world.plan.has_own_sink() || !self.world.plan.starts.recreates;
        if let Some(Backup { table, bucket, rows }) = self.backup.take_if(|_| may_restore && self.rng.one_in(2)) {
            self.note("the sink is restored");
            self.world.was_restored.store(true, Ordering::Relaxed);
            self.world.table.restore(table);
            self.world.bucket.restore(bucket);
            self.world.oracle().restored(rows);
            lock(&self.world.complete).clear();
        }
    }
}
