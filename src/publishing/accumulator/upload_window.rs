//! Limits the total bytes in flight to Kinesis (P4). On a slow uplink, too many concurrent bytes would make every
//! request time out. The logic is pure.

use std::time::Duration;

use super::{
    DEFAULT_DELIVERY_TIMEOUT,
    gateway_probe::GatewayProbe,
    upload_sample::{SLOW_CALL_THRESHOLD, UploadSample},
};

/// A window that even a 64 kbit/s uplink can send within the default call timeout.
const SAFE_WINDOW_BYTES: usize = 200 << 10;

/// The limit on the bytes in flight across all requests of a sink. It is unlimited at first, shrinks after timeouts,
/// and grows with successful calls.
#[derive(Debug)]
pub(super) struct UploadWindow {
    window: usize,
    /// How long uploading a full window may take: half the duration of the last call that timed out, but at least
    /// `SLOW_CALL_THRESHOLD`.
    target_duration: Duration,
    /// Whether a timeout has narrowed the window, and no response has widened it since.
    is_narrowed: bool,
    /// Set if the last timeout came from a gateway.
    gateway: Option<GatewayProbe>,
}

impl UploadWindow {
    pub(super) fn new() -> Self {
        Self { window: usize::MAX, target_duration: SLOW_CALL_THRESHOLD, is_narrowed: false, gateway: None }
    }

    /// Returns the maximum bytes that may be in flight.
    pub(super) fn window(&self) -> usize {
        self.window
    }

    /// Returns whether another request may start while `bytes` are in flight.
    ///
    /// The last eighth of the window does not count. Tiny requests in that remainder would each take the same share of
    /// a slow uplink as the large request that runs concurrently.
    pub(super) fn has_capacity(&self, bytes: usize) -> bool {
        bytes < self.window - self.window / 8
    }

    /// Returns whether the window has grown since a gateway timeout, and still limits a backlog.
    pub(super) fn is_probing(&self) -> bool {
        !self.is_narrowed && self.gateway.as_ref().is_some_and(GatewayProbe::has_backlog)
    }

    /// Narrows the upload window, the limit on bytes in flight, after a call got no response, because a slow uplink may
    /// be overloaded. A call that failed within `SLOW_CALL_THRESHOLD` is ignored.
    ///
    /// A single timeout may be a fluke, so it only sets the window to half of `in_flight_bytes`. But a record's
    /// `delivery_timeout` covers only a few timed-out calls, so further timeouts shrink a large window faster.
    pub(super) fn on_no_response(&mut self, in_flight_bytes: usize, elapsed: Duration, delivery_timeout: Duration) {
        if elapsed < SLOW_CALL_THRESHOLD {
            return;
        }
        let half = in_flight_bytes.div_ceil(2);
        // Shrink fast at the first timeout if the delivery timeout covers at most three such calls. A shortened
        // delivery timeout is excluded, because records would expire while they wait for a narrow window.
        let allows_few_attempts = delivery_timeout >= DEFAULT_DELIVERY_TIMEOUT && 3 * elapsed >= delivery_timeout;
        self.window = if self.is_narrowed || allows_few_attempts {
            SAFE_WINDOW_BYTES.clamp(in_flight_bytes.div_ceil(16), half)
        } else {
            half
        };
        self.target_duration = SLOW_CALL_THRESHOLD.max(elapsed / 2);
        self.is_narrowed = true;
        self.gateway = None;
    }

    /// Narrows the upload window, the limit on bytes in flight, after a gateway timed out a call, during which
    /// `concurrent_bytes` of other requests succeeded.
    ///
    /// The window is unchanged if the call failed quickly, if few bytes are in flight, or if at least as many bytes got
    /// through concurrently. In the last two cases the server behind the gateway may be slow, and a narrow window
    /// would only add delay. If the request was too large instead, [`retry_request_bytes`] splits it.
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
                // Fall back to the last load that succeeded, because half of a large step could time out too.
                self.window = self.window.min(probe.last_load().max(SAFE_WINDOW_BYTES));
            }
            self.gateway = Some(probe);
        }
    }

    /// Widens the upload window, the limit on bytes in flight, as far as a successful call justifies. `demand` is the
    /// bytes in flight or ready to be sent.
    ///
    /// A small request is fast on any uplink. During a backlog, it therefore proves only its own rate, or capacity for
    /// one more request of its size. Without a backlog no request can prove a rate, so each fast response doubles the
    /// window.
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
        // With a slow server, no response is ever fast enough to prove a rate, so also use the probe's estimate.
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

/// Returns the maximum size of the requests that retry a request of `bytes` after a gateway timeout, or `None` if its
/// size is not the likely cause. Other requests with a total of `concurrent_bytes` succeeded in the meantime, and the
/// largest of them had `largest_concurrent` bytes.
///
/// Concurrent requests share a slow uplink equally, so a steady flow of small requests can starve a large request at
/// every attempt, while their success keeps the window wide. Spreading the retry over up to `max_requests` requests
/// gives it the larger share.
pub(super) fn retry_request_bytes(
    bytes: usize,
    concurrent_bytes: usize,
    largest_concurrent: usize,
    max_requests: usize,
) -> Option<usize> {
    let limit = largest_concurrent.max(bytes.div_ceil(max_requests));
    (concurrent_bytes >= bytes && limit < bytes).then_some(limit)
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
    fn a_retry_is_split_only_if_smaller_requests_have_carried_as_many_bytes() {
        for (case, concurrent_bytes, largest_concurrent, expected) in [
            ("an outage", 0, 0, None),
            ("a few tiny requests succeed", 790, 10, None),
            ("many tiny requests succeed", 800, 10, Some(100)),
            ("smaller requests succeed", 900, 300, Some(300)),
            ("an equal request succeeds", 900, 800, None),
        ] {
            assert_eq!(retry_request_bytes(800, concurrent_bytes, largest_concurrent, 8), expected, "{case}");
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
