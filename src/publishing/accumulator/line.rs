//! How many bytes the line to Kinesis may carry at once (P4). On a slow line, more of them would make all requests time
//! out. Pure.

use std::time::Duration;

use super::{
    DELIVERY_TIMEOUT,
    gateway_probe::GatewayProbe,
    upload::{SLOW, Upload},
};

/// What even 64 kbit/s carry within the default timeout of a call.
const SMALL: usize = 200 << 10;

/// See the module.
#[derive(Debug)]
pub(super) struct UploadWindow {
    window: usize,
    /// How long a full window may take: half the time of the last call that timed out.
    target: Duration,
    /// No response has widened the window since the last timeout.
    is_narrowed: bool,
    /// Set if the last timeout was that of a gateway.
    gateway: Option<GatewayProbe>,
}

impl UploadWindow {
    pub(super) fn new() -> Self {
        Self { window: usize::MAX, target: SLOW, is_narrowed: false, gateway: None }
    }

    /// The most bytes that may be under way.
    pub(super) fn window(&self) -> usize {
        self.window
    }

    /// Whether another request may join these bytes. Tiny requests in the rest of a nearly full window would each take
    /// as much of a slow line as the large one beside them.
    pub(super) fn has_room(&self, bytes: usize) -> bool {
        bytes < self.window - self.window / 8
    }

    /// Whether the window has grown since a gateway's timeout, and still limits a backlog.
    pub(super) fn is_probing(&self) -> bool {
        !self.is_narrowed && self.gateway.as_ref().is_some_and(GatewayProbe::has_backlog)
    }

    /// Notes a call without a response, with these bytes under way. One timeout may be stray, and halves the window.
    /// A record has the time for only a few within its `timeout`, so the next ones shrink a large window faster.
    pub(super) fn unanswered(&mut self, under_way: usize, took: Duration, timeout: Duration) {
        if took < SLOW {
            return;
        }
        let half = under_way.div_ceil(2);
        // Under a shortened timeout, records would expire while they wait for a narrow window.
        let has_few_calls = timeout >= DELIVERY_TIMEOUT && 3 * took >= timeout;
        self.window = if self.is_narrowed || has_few_calls { SMALL.clamp(under_way.div_ceil(16), half) } else { half };
        self.target = SLOW.max(took / 2);
        self.is_narrowed = true;
        self.gateway = None;
    }

    /// Notes that a gateway has timed a call out, while the bytes `beside` it got through. If few bytes are under way,
    /// or as many got through, the server behind the gateway is slow, and a narrow window would only add to the delay.
    pub(super) fn gateway_timed_out(&mut self, under_way: usize, beside: usize, took: Duration, timeout: Duration) {
        if took >= SLOW && under_way > SMALL.max(beside) {
            let was_probing = self.is_probing();
            let probe = match self.gateway.take() {
                Some(mut probe) => {
                    probe.on_timeout(took, self.is_narrowed);
                    probe
                }
                None => GatewayProbe::new(took),
            };
            self.unanswered(under_way, took, timeout);
            if was_probing {
                // Half of a large step would time out too.
                self.window = self.window.min(probe.last_load().max(SMALL));
            }
            self.gateway = Some(probe);
        }
    }

    /// Notes a response, while `demand` bytes are under way or wait for a request.
    ///
    /// A small request is quick on any line. So amid a backlog it proves only its own rate, or room for one more of its
    /// size. Without a backlog nothing can prove a rate, and each quick response doubles the window.
    pub(super) fn answered(&mut self, upload: Upload, demand: usize) {
        let Upload { bytes, beside, later, took, .. } = upload;
        let at_its_rate = (bytes + beside) as u128 * self.target.as_millis() / took.as_millis().max(1);
        let mut proven = usize::try_from(at_its_rate).unwrap_or(usize::MAX);
        let is_caught_up = self.has_room(demand);
        if took < SLOW {
            proven = proven.max(later + 2 * bytes);
            if is_caught_up {
                proven = proven.max(self.window.saturating_mul(2));
            }
        }
        // If the server is slow, no response is ever quick enough to prove a rate.
        if let Some(probe) = &mut self.gateway {
            proven = proven.max(probe.on_response(upload, self.window));
            if is_caught_up {
                probe.on_caught_up();
            }
        }
        if proven > self.window {
            self.window = proven;
            self.is_narrowed = false;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(30);

    // P4
    #[test]
    fn a_gateway_blames_the_line_only_for_many_bytes_that_others_have_not_overtaken() {
        for row @ (under_way, beside, expected) in [(200, 0, false), (201, 0, true), (900, 9, true), (900, 900, false)]
        {
            let mut line = UploadWindow::new();
            line.gateway_timed_out(under_way << 10, beside << 10, TIMEOUT, DELIVERY_TIMEOUT);
            assert_eq!(line.window() < usize::MAX, expected, "{row:?}");
        }
    }

    // P4
    #[test]
    fn only_timeouts_in_a_row_more_than_halve_the_window() {
        let mut line = UploadWindow::new();
        line.unanswered(1, Duration::from_secs(1), DELIVERY_TIMEOUT);
        assert_eq!(line.window(), usize::MAX);
        // KiB: under way, and the window afterwards.
        for (under_way, window) in [(32_000, 16_000), (16_000, 1_000), (1_000, 200), (200, 100)] {
            line.unanswered(under_way << 10, TIMEOUT, DELIVERY_TIMEOUT);
            assert_eq!(line.window(), window << 10);
        }
        line.answered(Upload { bytes: 1, beside: 0, later: 0, load: 1, took: Duration::ZERO }, 0);
        line.unanswered(32_000 << 10, TIMEOUT, DELIVERY_TIMEOUT);
        assert_eq!(line.window(), 16_000 << 10);
    }

    // P4
    #[test]
    fn the_first_timeout_of_a_long_call_does_more_unless_records_expire_while_they_wait() {
        for (timeout, window) in [(100, 16_000), (120, 2_000), (240, 16_000)] {
            let mut line = UploadWindow::new();
            line.unanswered(32_000 << 10, 2 * TIMEOUT, Duration::from_secs(timeout));
            assert_eq!(line.window(), window << 10, "{timeout} s");
        }
    }

    // P4
    #[test]
    fn a_response_widens_the_window_by_what_it_proves() {
        // The bytes of the request, beside it and after it, its seconds, the demand, and the next window.
        for (bytes, beside, later, seconds, demand, window) in [
            (10, 0, 0, 1, 5_000, 1_000),
            (10, 0, 990, 1, 5_000, 1_010),
            (10, 0, 0, 1, 0, 2_000),
            (10, 0, 0, 6, 0, 1_000),
            (250, 750, 0, 6, 5_000, 2_500),
            (1_000, 0, 0, 20, 5_000, 1_000),
        ] {
            let mut line = UploadWindow::new();
            line.unanswered(2_000, TIMEOUT, DELIVERY_TIMEOUT);
            let upload =
                Upload { bytes, beside, later, load: bytes + beside + later, took: Duration::from_secs(seconds) };
            line.answered(upload, demand);
            assert_eq!(line.window(), window, "{upload:?}");
        }
    }
}
