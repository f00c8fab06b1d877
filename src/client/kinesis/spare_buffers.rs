//! Keeps the buffers of dropped pages for reuse by later responses.
//!
//! **Why.** glibc's allocator returns large blocks to the operating system, so every 4 KiB of the next response would
//! cause a page fault. A lagging reader receives one full page of records after another, so the previous buffer fits
//! the next response.

use std::{
    collections::VecDeque,
    fmt, mem,
    sync::{Arc, Mutex, Weak},
};

use bytes::Bytes;

use crate::util::mutex::lock;

/// The minimum capacity of a pooled buffer. The allocator already reuses smaller blocks.
const MIN_POOLED_CAPACITY: usize = 128 << 10;

/// The maximum total capacity of the pooled buffers.
const MAX_POOLED_BYTES: usize = 8 << 20;

/// The pooled buffers, oldest first.
type SpareBufferQueue = Mutex<VecDeque<Vec<u8>>>;

/// A pool of response buffers for one connection. Clones share the pool.
#[derive(Clone, Default)]
pub(super) struct SpareBuffers(Arc<SpareBufferQueue>);

impl SpareBuffers {
    /// Returns an empty buffer with capacity for `bytes`, plus at most an eighth. If no pooled buffer fits, allocates a
    /// new buffer and frees the oldest pooled buffer, so that the pool empties once a reader has caught up.
    pub(super) fn take(&self, bytes: usize) -> Vec<u8> {
        let capacity =
            if bytes < MIN_POOLED_CAPACITY { bytes } else { bytes.next_multiple_of(bytes.next_power_of_two() / 16) };
        let fits = |buffer: &Vec<u8>| buffer.capacity() == capacity;
        let spare = {
            let mut spares = lock(&self.0);
            let newest = spares.iter().rposition(fits);
            spares.remove(newest.unwrap_or(0))
        };
        spare.filter(fits).unwrap_or_else(|| Vec::with_capacity(capacity))
    }

    /// Converts `buffer` to `Bytes`. A large buffer returns to the pool when the last slice of it is dropped.
    pub(super) fn lend(&self, buffer: Vec<u8>) -> Bytes {
        if buffer.capacity() < MIN_POOLED_CAPACITY {
            return buffer.into();
        }
        Bytes::from_owner(PooledBuffer { buffer, spares: Arc::downgrade(&self.0) })
    }
}

impl fmt::Debug for SpareBuffers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SpareBuffers").finish_non_exhaustive()
    }
}

/// Owns a lent buffer, and returns it to the pool on drop unless that would exceed [`MAX_POOLED_BYTES`].
struct PooledBuffer {
    buffer: Vec<u8>,
    spares: Weak<SpareBufferQueue>,
}

impl AsRef<[u8]> for PooledBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.buffer
    }
}

impl Drop for PooledBuffer {
    fn drop(&mut self) {
        let Some(spares) = self.spares.upgrade() else { return };
        let mut spares = lock(&spares);
        if spares.iter().map(Vec::capacity).sum::<usize>() + self.buffer.capacity() <= MAX_POOLED_BYTES {
            self.buffer.clear();
            spares.push_back(mem::take(&mut self.buffer));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    fn kept(buffers: &SpareBuffers) -> usize {
        lock(&buffers.0).len()
    }

    #[test]
    fn a_buffer_comes_back_empty_with_its_last_slice() {
        let buffers = SpareBuffers::default();
        let mut buffer = buffers.take(MIB - 100);
        buffer.extend_from_slice(b"abc");
        let address = buffer.as_ptr();
        let slice = buffers.lend(buffer).slice(1..);
        assert_eq!((&slice[..], kept(&buffers)), (&b"bc"[..], 0));
        drop(slice);
        assert_eq!(kept(&buffers), 1);
        let again = buffers.take(MIB - 200);
        assert_eq!((again.as_ptr(), again.len(), kept(&buffers)), (address, 0, 0));
    }

    // A5
    #[test]
    fn few_bytes_are_kept_and_small_responses_free_them() {
        let buffers = SpareBuffers::default();
        drop([MIB; 20].map(|bytes| buffers.lend(buffers.take(bytes))));
        assert_eq!(kept(&buffers), MAX_POOLED_BYTES / MIB);
        for _ in 0..MAX_POOLED_BYTES / MIB {
            drop(buffers.lend(buffers.take(100)));
        }
        assert_eq!(kept(&buffers), 0);
    }

    // A5
    #[test]
    fn a_buffer_is_at_most_an_eighth_too_large() {
        for bytes in [0, 100, MIN_POOLED_CAPACITY, MIN_POOLED_CAPACITY + 1, MIB - 1, MIB + 1, 10 * MIB] {
            let capacity = SpareBuffers::default().take(bytes).capacity();
            assert!((bytes..=bytes + bytes / 8).contains(&capacity), "{bytes}: {capacity}");
        }
    }
}
