//! Boxes a user's function on deliveries, so that the public adapter types need no extra type parameter for it.

use std::{
    fmt,
    hash::{BuildHasher, Hash, RandomState},
};

use crate::delivery::{
    Delivery,
    step::{CaughtPanic, StepId, call_guarded},
};

type DynDeliveryFn<T, R> = dyn Fn(&Delivery<T>) -> R + Send + Sync;

/// A user's function that computes a key or a weight for each delivery.
pub(super) struct DeliveryFn<T, R>(Box<DynDeliveryFn<T, R>>, StepId);

/// Represents a user's key as a randomly keyed 128-bit hash, so that two keys never collide in practice.
pub(super) type KeyHash = [u64; 2];

impl<T, R> DeliveryFn<T, R> {
    pub(super) fn new(function: impl Fn(&Delivery<T>) -> R + Send + Sync + 'static) -> Self {
        Self(Box::new(function), StepId::unique())
    }

    /// Calls the function. Returns an error if it panics and the panic counts as a failed attempt (A15).
    pub(super) fn call(&self, delivery: &Delivery<T>) -> Result<R, CaughtPanic> {
        call_guarded(self.1, delivery, || (self.0)(delivery))
    }
}

impl<T> DeliveryFn<T, KeyHash> {
    /// Wraps a key function so that it returns the key's hash, which erases the key's type.
    pub(super) fn hashing<K: Hash>(key: impl Fn(&Delivery<T>) -> K + Send + Sync + 'static) -> Self {
        let hasher = RandomState::new();
        Self::new(move |delivery| {
            let key = key(delivery);
            [0_u8, 1].map(|half| hasher.hash_one((half, &key)))
        })
    }
}

impl<T, R> fmt::Debug for DeliveryFn<T, R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DeliveryFn(..)")
    }
}
