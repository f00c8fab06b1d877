//! How many bytes the line to Kinesis may carry at once (P4). On a slow line, more of them would make all requests time
//! out. Pure.

use std::time::Duration;

use super::{
    DEFAULT_DELIVERY_TIMEOUT,
    gateway_probe::GatewayProbe,
    upload_sample::{SLOW_CALL_THRESHOLD, UploadSample},
};

/// What even 64 kbit/s carry within the default timeout of a call.
const SAFE_WINDOW_BYTES: usize = 200 << 10;

/// See the module.
#[derive(Debug)]
pub(super) struct UploadWindow {
    window: usize,
    /// How long a full window may take: half the time of the last call that timed out.
    target_duration: Duration,
    /// No response has widened the window since the last timeout.
    is_narrowed: bool,
    /// Set if the last timeout was that of a gateway.
    gateway: Option<GatewayProbe>,
}

impl UploadWindow {
    pub(super) fn new() -> Self {
        Self { window: usize::MAX, target_duration: SLOW_CALL_THRESHOLD, is_narrowed: false, gateway: None }
    }

    /// The most bytes that may be under way.
    pub(super) fn window(&self) -> usize {
        self.window
    }

    /// Whether another request may join these bytes. Tiny requests in the rest of a nearly full window would each take
    /// as much of a slow line as the large one beside them.
    pub(super) fn has_capacity(&self, bytes: usize) -> bool {
        bytes < self.window - self.window / 8
    }

    /// Whether the window has grown since a gateway's timeout, and still limits a backlog.
    pub(super) fn is_probing(&self) -> bool {
        !self.is_narrowed && self.gateway.as_ref().is_some_and(GatewayProbe::has_backlog)
    }

    /// Notes a call without a response, with these bytes under way. One timeout may be stray, and halves the window.
    /// A record has the time for only a few within its `timeout`, so the next ones shrink a large window faster.
    pub(super) fn on_no_response(&mut self, in_flight_bytes: usize, elapsed: Duration, delivery_timeout: Duration) {
        if elapsed < SLOW_CALL_THRESHOLD {
            return;
        }
        let half = in_flight_bytes.div_ceil(2);
        // Under a shortened timeout, records would expire while they wait for a narrow window.
        let has_few_calls = delivery_timeout >= DEFAULT_DELIVERY_TIMEOUT && 3 * elapsed >= delivery_timeout;
        self.window = if self.is_narrowed || has_few_calls {
            SAFE_WINDOW_BYTES.clamp(in_flight_bytes.div_ceil(16), half)
        } else {
            half
        };
        self.target_duration = SLOW_CALL_THRESHOLD.max(elapsed / 2);
        self.is_narrowed = true;
        self.gateway = None;
    }

    /// Notes that a gateway has timed a call out, while the bytes `beside` it got through. If few bytes are under way,
    /// or as many got through, the server behind the gateway is slow, and a narrow window would only add to the delay.
    pub(super) fn on_gateway_timeout(
        &mut self,
        in_flight_bytes: usize,
        concurrent_bytes: usize,
        elapsed: Duration,
        delivery_timeout: Duration,
    ) {
        if elapsed >= SLOW_CALL_THRESHOLD && in_flight_bytes > SAFE_WINDOW_BYTES.max(concurrent_bytes) {
            let was_probing = self.is_probing();
            let probe = match self.gateway.take() {
                Some(mut probe) => {
                    probe.on_timeout(elapsed, self.is_narrowed);
                    probe
                }
                None => GatewayProbe::new(elapsed),
            };
            self.on_no_response(in_flight_bytes, elapsed, delivery_timeout);
            if was_probing {
                // Half of a large step would time out too.
                self.window = self.window.min(probe.last_load().max(SAFE_WINDOW_BYTES));
            }
            self.gateway = Some(probe);
        }
    }

    /// Notes a response, while `demand` bytes are under way or wait for a request.
    ///
    /// A small request is quick on any line. So amid a backlog it proves only its own rate, or room for one more of its
    /// size. Without a backlog nothing can prove a rate, and each quick response doubles the window.
    pub(super) fn on_response(&mut self, upload: UploadSample, demand: usize) {
        let UploadSample { bytes, concurrent_bytes, later_bytes, elapsed, .. } = upload;
        let rate_based_window =
            (bytes + concurrent_bytes) as u128 * self.target_duration.as_millis() / elapsed.as_millis().max(1);
        let mut proven_window = usize::try_from(rate_based_window).unwrap_or(usize::MAX);
        let is_caught_up = self.has_capacity(demand);
        if elapsed < SLOW_CALL_THRESHOLD {
            proven_window = proven_window.max(later_bytes + 2 * bytes);
            if is_caught_up {
                proven_window = proven_window.max(self.window.saturating_mul(2));
            }
        }
        // If the server is slow, no response is ever quick enough to prove a rate.
        if let Some(probe) = &mut self.gateway {
            proven_window = proven_window.max(probe.on_response(upload, self.window));
            if is_caught_up {
                probe.on_caught_up();
            }
        }
        if proven_window > self.window {
            self.window = proven_window;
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
            line.on_gateway_timeout(under_way << 10, beside << 10, TIMEOUT, DEFAULT_DELIVERY_TIMEOUT);
            assert_eq!(line.window() < usize::MAX, expected, "{row:?}");
        }
    }

    // P4
    #[test]
    fn only_timeouts_in_a_row_more_than_halve_the_window() {
        let mut line = UploadWindow::new();
        line.on_no_response(1, Duration::from_secs(1), DEFAULT_DELIVERY_TIMEOUT);
        assert_eq!(line.window(), usize::MAX);
        // KiB: under way, and the window afterwards.
        for (under_way, window) in [(32_000, 16_000), (16_000, 1_000), (1_000, 200), (200, 100)] {
            line.on_no_response(under_way << 10, TIMEOUT, DEFAULT_DELIVERY_TIMEOUT);
            assert_eq!(line.window(), window << 10);
        }
        line.on_response(
            UploadSample { bytes: 1, concurrent_bytes: 0, later_bytes: 0, peak_load: 1, elapsed: Duration::ZERO },
            0,
        );
        line.on_no_response(32_000 << 10, TIMEOUT, DEFAULT_DELIVERY_TIMEOUT);
        assert_eq!(line.window(), 16_000 << 10);
    }

    // P4
    #[test]
    fn the_first_timeout_of_a_long_call_does_more_unless_records_expire_while_they_wait() {
        for (timeout, window) in [(100, 16_000), (120, 2_000), (240, 16_000)] {
            let mut line = UploadWindow::new();
            line.on_no_response(32_000 << 10, 2 * TIMEOUT, Duration::from_secs(timeout));
            assert_eq!(line.window(), window << 10, "{timeout} s");
        }
    }

    // P4
    #[test]
    fn a_response_widens_the_window_by_what_it_proves() {
        // The bytes of the request, beside it and after it, its seconds, the demand, and the next window.
        for (bytes, concurrent_bytes, later_bytes, seconds, demand, window) in [
            (10, 0, 0, 1, 5_000, 1_000),
            (10, 0, 990, 1, 5_000, 1_010),
            (10, 0, 0, 1, 0, 2_000),
            (10, 0, 0, 6, 0, 1_000),
            (250, 750, 0, 6, 5_000, 2_500),
            (1_000, 0, 0, 20, 5_000, 1_000),
        ] {
            let mut line = UploadWindow::new();
            line.on_no_response(2_000, TIMEOUT, DEFAULT_DELIVERY_TIMEOUT);
            let upload = UploadSample {
                bytes,
                concurrent_bytes,
                later_bytes,
                peak_load: bytes + concurrent_bytes + later_bytes,
                elapsed: Duration::from_secs(seconds),
            };
            line.on_response(upload, demand);
            assert_eq!(line.window(), window, "{upload:?}");
        }
    }
}
