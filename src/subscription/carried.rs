//! Records that an error carries, because they can become no dead letter (Z7).
//!
//! If a sink stores positions, settling such a record lets the position pass it. That is right only if the program
//! handles the error, and wrong if the error ends it. So the record is settled when the stream is polled again,
//! if the program has dropped the error before its next poll. An error that it drops later may have ended a sink behind
//! a channel. A program that keeps its errors shows that by polling on for a while.

use std::sync::{Arc, Weak};

use tokio::time::Instant;

use crate::{
    config::{position_sink::PositionSink, timing::KEPT_ERROR_WAIT},
    state::{settlement::Settlement, shard::Shard, tracker::Ticket},
};

struct Carried {
    shard: Arc<Shard>,
    ticket: Ticket,
    settlement: Option<Settlement>,
    /// A text that only the error holds. None if the error was dropped at once.
    error: Option<Weak<str>>,
    yielded_at: Instant,
}

/// See the module.
#[derive(Default)]
pub(super) struct CarriedRecords {
    open: Vec<Carried>,
    /// The program has kept an error, and has gone on.
    keeps_errors: bool,
}

impl CarriedRecords {
    /// Takes a record whose error the stream yields now. Nothing but that error may hold `text`.
    pub(super) fn carry(&mut self, shard: Arc<Shard>, ticket: Ticket, settlement: Option<Settlement>, text: &Arc<str>) {
        if shard.context.settings.position_sink == PositionSink::None {
            return shard.settle_spent(ticket, settlement);
        }
        shard.await_error(ticket);
        self.open.push(Carried {
            shard,
            ticket,
            settlement,
            error: Some(Arc::downgrade(text)),
            yielded_at: Instant::now(),
        });
    }

    /// Call it at the poll that follows an error.
    pub(super) fn note_drop(&mut self) {
        if let Some(last) = self.open.last_mut() {
            last.error.take_if(|error| error.strong_count() == 0);
        }
    }

    /// Settles the records whose errors were handled. Call it when the stream is polled.
    pub(super) fn settle_handled(&mut self, now: Instant) {
        let is_kept = |carried: &Carried| carried.error.is_some();
        self.keeps_errors |= self.open.iter().any(|open| is_kept(open) && now >= open.yielded_at + KEPT_ERROR_WAIT);
        for Carried { shard, ticket, settlement, .. } in
            self.open.extract_if(.., |open| self.keeps_errors || !is_kept(open))
        {
            shard.settle_spent(ticket, settlement);
        }
    }

    /// When the oldest error counts as kept.
    pub(super) fn due_at(&self) -> Option<Instant> {
        self.open.first().map(|open| open.yielded_at + KEPT_ERROR_WAIT)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }
}
