//! A function of the user's on deliveries, boxed so that the public types of the adapters need no further parameter.

use std::{
    fmt,
    hash::{BuildHasher, Hash, RandomState},
};

use crate::delivery::{
    Delivery,
    step::{CaughtPanic, StepId, call_guarded},
};

type DynDeliveryFn<T, R> = dyn Fn(&Delivery<T>) -> R + Send + Sync;

/// A function that gives each delivery a key or a weight.
pub(super) struct DeliveryFn<T, R>(Box<DynDeliveryFn<T, R>>, StepId);

/// Stands for a key of the user's: 128 bits of a randomly keyed hash, so two keys never share one in practice.
pub(super) type KeyHash = [u64; 2];

impl<T, R> DeliveryFn<T, R> {
    pub(super) fn new(function: impl Fn(&Delivery<T>) -> R + Send + Sync + 'static) -> Self {
        Self(Box::new(function), StepId::unique())
    }

    pub(super) fn call(&self, delivery: &Delivery<T>) -> Result<R, CaughtPanic> {
        call_guarded(self.1, delivery, || (self.0)(delivery))
    }
}

impl<T> DeliveryFn<T, KeyHash> {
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
        f.write_str("Measure")
    }
}
