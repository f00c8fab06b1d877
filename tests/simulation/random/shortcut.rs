//! Handlers that succeed without calling the sink, so that a success says nothing about an outage (B3).

use kinesis_stream_seeds::Rng;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shortcut {
    /// Some kinds of record are of no interest.
    Ignores,
    /// A recent call has answered for all records of its kind.
    Caches,
    /// Some process has handled the record before.
    SkipsRepeats,
}

/// How many kinds of record there are.
pub(crate) const KINDS: usize = 6;

/// How long a cache keeps an answer, in milliseconds.
const CACHED_FOR: u64 = 30_000;

/// The shortcut of a handler, if it has one, with its cache. Times are in milliseconds.
#[derive(Debug, Default)]
pub(crate) struct Shortcuts {
    shortcut: Option<Shortcut>,
    cached_until: [u64; KINDS],
}

impl Shortcut {
    pub(crate) fn draw(rng: &mut Rng) -> Option<Self> {
        rng.one_in(2).then(|| *rng.pick(&[Self::Ignores, Self::Caches, Self::SkipsRepeats]))
    }
}

impl Shortcuts {
    pub(crate) fn new(shortcut: Option<Shortcut>) -> Self {
        Self { shortcut, ..Self::default() }
    }

    /// Whether a record of this kind needs no call.
    pub(crate) fn skips(&self, kind: usize, is_repeat: bool, now: u64) -> bool {
        match self.shortcut {
            Some(Shortcut::Ignores) => kind < KINDS / 2,
            Some(Shortcut::Caches) => now < self.cached_until[kind],
            Some(Shortcut::SkipsRepeats) => is_repeat,
            None => false,
        }
    }

    /// Notes a call that has succeeded. Some kinds are never cached, so that calls go on under steady traffic.
    pub(crate) fn called(&mut self, kind: usize, now: u64) {
        if kind < KINDS / 2 {
            self.cached_until[kind] = now + CACHED_FOR;
        }
    }
}
