//! The limit of a sink, above which it answers "too many requests".

/// What a sink limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Limit {
    /// A token bucket of items. The sink accepts as many items of a call as fit.
    Items { per_second: u64, burst: u64 },
    /// A token bucket of items. The sink accepts a call whole or not at all.
    WholeCalls { per_second: u64, burst: u64 },
    /// Like `WholeCalls`, but a refused call uses up the tokens that there are.
    RolledBack { per_second: u64, burst: u64 },
    /// A token bucket of calls of any size.
    Requests { per_second: u64, burst: u64 },
    /// Like `Requests`, but a refused call empties the bucket.
    CountedRequests { per_second: u64, burst: u64 },
    /// So many calls at a time, each of which takes so many milliseconds.
    Concurrent { calls: usize, millis: u64 },
}

/// Enforces a [`Limit`]. Times are in milliseconds.
#[derive(Debug)]
pub(crate) struct Limiter {
    limit: Limit,
    /// The thousandths of a token that the bucket lacked at the last call.
    used: u64,
    called_at: u64,
    /// When the running calls end.
    ends: Vec<u64>,
}

impl Limiter {
    pub(crate) fn new(limit: Limit) -> Self {
        Self { limit, used: 0, called_at: 0, ends: Vec::new() }
    }

    /// How many of the `items` of a call the sink accepts.
    pub(crate) fn admit(&mut self, items: usize, now: u64) -> usize {
        let is_admitted = match self.limit {
            Limit::Items { per_second, burst } => {
                return (0..items).take_while(|_| self.take(1, per_second, burst, now)).count();
            }
            Limit::WholeCalls { per_second, burst } => self.take(items as u64, per_second, burst, now),
            Limit::RolledBack { per_second, burst } => (0..items).all(|_| self.take(1, per_second, burst, now)),
            Limit::Requests { per_second, burst } => self.take(1, per_second, burst, now),
            Limit::CountedRequests { per_second, burst } => {
                let has_token = self.take(1, per_second, burst, now);
                if !has_token {
                    self.used = burst * 1_000;
                }
                has_token
            }
            Limit::Concurrent { calls, millis } => {
                self.ends.retain(|end| now < *end);
                let has_room = self.ends.len() < calls;
                self.ends.extend(has_room.then_some(now + millis));
                has_room
            }
        };
        if is_admitted { items } else { 0 }
    }

    fn take(&mut self, tokens: u64, per_second: u64, burst: u64, now: u64) -> bool {
        self.used = self.used.saturating_sub((now - self.called_at) * per_second);
        self.called_at = now;
        let fits = self.used + tokens * 1_000 <= burst * 1_000;
        if fits {
            self.used += tokens * 1_000;
        }
        fits
    }
}
