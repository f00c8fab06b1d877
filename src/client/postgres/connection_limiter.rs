//! Limits the number of connections in a pool, and lowers that limit while the server refuses more connections.
//!
//! **A refused connection is not an outage while another connection works.** The caller suspends its permit for a
//! while, and waits for another permit. Only the caller that holds the last active permit gets the error.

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

use crate::util::{on_drop::OnDrop, pool_wait::track_pool_wait};

const SUSPEND_DURATION: Duration = Duration::from_secs(15);

pub(super) type ConnectionPermit = OwnedSemaphorePermit;

/// A semaphore for a pool's connections, whose permits can be suspended temporarily.
#[derive(Debug)]
pub(super) struct ConnectionLimiter {
    max_permits: usize,
    semaphore: Arc<Semaphore>,
    active_permits: Arc<AtomicUsize>,
    has_warned: AtomicBool,
}

impl ConnectionLimiter {
    pub(super) fn new(max_permits: usize) -> Self {
        Self {
            max_permits,
            semaphore: Arc::new(Semaphore::new(max_permits)),
            active_permits: Arc::new(max_permits.into()),
            has_warned: false.into(),
        }
    }

    /// Waits for a permit to use one of the pool's connections, without a timeout.
    pub(super) async fn acquire(&self) -> ConnectionPermit {
        let is_full = self.semaphore.available_permits() == 0;
        let permit = Arc::clone(&self.semaphore).acquire_owned();
        // If a tracked wait times out, the error advises raising `max_connections`. That advice is wrong while permits
        // are suspended, so the wait is not tracked then.
        let permit = if is_full && self.active_permits.load(Relaxed) == self.max_permits {
            track_pool_wait(permit).await
        } else {
            permit.await
        };
        permit.expect("the semaphore is never closed")
    }

    /// Suspends, for [`SUSPEND_DURATION`], a permit whose connection the server refused because it has too many
    /// connections. This shrinks the pool temporarily, and the caller waits for another permit.
    ///
    /// Returns `false` without suspending it if it is the last active permit. The caller then reports the refusal.
    pub(super) fn suspend(&self, permit: ConnectionPermit) -> bool {
        if self.active_permits.fetch_update(Relaxed, Relaxed, |active| (active > 1).then(|| active - 1)).is_err() {
            return false;
        }
        if !self.has_warned.swap(true, Relaxed) {
            tracing::warn!(
                "PostgreSQL refuses more connections, so calls share fewer: lower max_connections(), or raise the \
                 limit of the server or the role"
            );
        }
        // The permit becomes active again when it is dropped, even if that is because its runtime shuts down.
        // The guard comes first, so that the count rises before a waiter gets the permit.
        let active_permits = Arc::clone(&self.active_permits);
        let suspended = (OnDrop(move || _ = active_permits.fetch_add(1, Relaxed)), permit);
        tokio::spawn(async move {
            sleep(SUSPEND_DURATION).await;
            drop(suspended);
        });
        true
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn all_places_but_the_last_close_for_a_while() {
        let (places, start) = (ConnectionLimiter::new(3), Instant::now());
        for expected in [true, true, false, false] {
            assert_eq!(places.suspend(places.acquire().await), expected);
        }
        let _all = [places.acquire().await, places.acquire().await, places.acquire().await];
        assert_eq!(start.elapsed(), SUSPEND_DURATION);
    }
}
