//! The atomic types for state that is accessed outside a lock. In tests, they are replaced with wrappers that let
//! shuttle switch threads at each access.

#[cfg(not(test))]
pub(crate) use std::sync::atomic::{AtomicBool, AtomicU8};

#[cfg(test)]
pub(crate) use self::switching::{AtomicBool, AtomicU8, with_switches};

#[cfg(test)]
mod switching {
    use std::{
        cell::Cell,
        sync::atomic::{self, Ordering},
    };

    use shuttle::sync::atomic::AtomicBool as SwitchingBool;

    thread_local! {
        /// Whether shuttle plays here. All its threads take turns on one thread of the system.
        static IS_PLAYING: Cell<bool> = const { Cell::new(false) };
    }

    /// Plays interleavings that switch threads before and after each access.
    pub(crate) fn with_switches(play: impl FnOnce()) {
        IS_PLAYING.set(true);
        play();
        IS_PLAYING.set(false);
    }

    fn access<T>(access: impl FnOnce() -> T) -> T {
        switch();
        let result = access();
        switch();
        result
    }

    fn switch() {
        if IS_PLAYING.get() {
            SwitchingBool::new(false).load(Ordering::SeqCst);
        }
    }

    #[derive(Debug, Default)]
    pub(crate) struct AtomicBool(atomic::AtomicBool);

    impl AtomicBool {
        pub(crate) fn load(&self, order: Ordering) -> bool {
            access(|| self.0.load(order))
        }

        pub(crate) fn store(&self, value: bool, order: Ordering) {
            access(|| self.0.store(value, order));
        }

        pub(crate) fn swap(&self, value: bool, order: Ordering) -> bool {
            access(|| self.0.swap(value, order))
        }
    }

    #[derive(Debug)]
    pub(crate) struct AtomicU8(atomic::AtomicU8);

    impl AtomicU8 {
        pub(crate) fn new(value: u8) -> Self {
            Self(atomic::AtomicU8::new(value))
        }

        pub(crate) fn load(&self, order: Ordering) -> u8 {
            access(|| self.0.load(order))
        }

        pub(crate) fn store(&self, value: u8, order: Ordering) {
            access(|| self.0.store(value, order));
        }
    }
}
