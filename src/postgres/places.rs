//! The places of a pool, which are fewer while the server refuses more connections.
//!
//! **A refused connection is no outage while another one works.** Its caller gives its place up for a while, and waits
//! for another one. Only the caller with the last place gets the error.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::sleep,
};

use crate::util::pool_wait::track_pool_wait;

/// How long a place stays closed.
const CLOSED_FOR: Duration = Duration::from_secs(15);

/// The right to one connection.
pub(super) type Place = OwnedSemaphorePermit;

#[derive(Debug)]
pub(super) struct Places {
    count: usize,
    free: Arc<Semaphore>,
    /// The places that are not closed.
    open: Arc<AtomicUsize>,
    has_warned: AtomicBool,
}

impl Places {
    pub(super) fn new(count: usize) -> Self {
        Self { count, free: Arc::new(Semaphore::new(count)), open: Arc::new(count.into()), has_warned: false.into() }
    }

    /// Waits for a place, without a limit.
    pub(super) async fn take(&self) -> Place {
        let is_full = self.free.available_permits() == 0;
        let place = Arc::clone(&self.free).acquire_owned();
        // A wait in the queue gets the advice to raise `max_connections`, which is wrong while places are closed.
        let place =
            if is_full && self.open.load(Relaxed) == self.count { track_pool_wait(place).await } else { place.await };
        place.expect("the semaphore is never closed")
    }

    /// Closes a place whose connection was refused. False if it is the last one, which stays open.
    pub(super) fn close(&self, place: Place) -> bool {
        if self.open.fetch_update(Relaxed, Relaxed, |open| (open > 1).then(|| open - 1)).is_err() {
            return false;
        }
        if !self.has_warned.swap(true, Relaxed) {
            tracing::warn!(
                "PostgreSQL refuses more connections, so calls share fewer: lower max_connections(), or raise the \
                 limit of the server or the role"
            );
        }
        let closed = Closed { open: Arc::clone(&self.open), _place: place };
        tokio::spawn(async move {
            sleep(CLOSED_FOR).await;
            drop(closed);
        });
        true
    }
}

/// A place that opens when it is dropped, also if its runtime ends.
struct Closed {
    open: Arc<AtomicUsize>,
    _place: Place,
}

impl Drop for Closed {
    fn drop(&mut self) {
        self.open.fetch_add(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn all_places_but_the_last_close_for_a_while() {
        let (places, start) = (Places::new(3), Instant::now());
        for expected in [true, true, false, false] {
            assert_eq!(places.close(places.take().await), expected);
        }
        let _all = [places.take().await, places.take().await, places.take().await];
        assert_eq!(start.elapsed(), CLOSED_FOR);
    }
}
