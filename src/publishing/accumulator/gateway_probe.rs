//! Decides how fast the upload window grows after a gateway timeout (P4). The logic is pure.
//!
//! A 504 does not show whether the uplink is slow or the server was down. One slow response afterwards does not show it
//! either, but two responses do: on a slow uplink more bytes take more time, whereas on a slow server they take the
//! same time. So the probe keeps the response with the fewest bytes as its baseline, and extrapolates from the baseline
//! to each larger upload.

use std::time::Duration;

use super::upload_sample::{SLOW_CALL_THRESHOLD, UploadSample};

/// The reference measurement: the duration of a request, and all bytes that may have shared the uplink with it.
#[derive(Clone, Copy, Debug)]
struct Baseline {
    bytes: usize,
    elapsed: Duration,
}

/// Estimates from successful calls how many bytes can pass through the gateway before it times out.
#[derive(Debug)]
pub(super) struct GatewayProbe {
    /// The duration of the last call that ended in a gateway timeout.
    timeout: Duration,
    baseline: Option<Baseline>,
    /// The peak bytes in flight during the last successful request.
    last_load: usize,
    /// How many times timeouts have narrowed the window since it last had capacity for all records. Consecutive
    /// timeouts count once.
    narrowings: u32,
}

impl GatewayProbe {
    pub(super) fn new(timeout: Duration) -> Self {
        Self { timeout, baseline: None, last_load: 0, narrowings: 1 }
    }

    /// Whether records have been waiting for the window ever since the last timeout.
    pub(super) fn has_backlog(&self) -> bool {
        self.narrowings > 0
    }

    pub(super) fn last_load(&self) -> usize {
        self.last_load
    }

    /// Records another gateway timeout (HTTP 504), which can make later growth of the upload window more cautious.
    /// `is_repeated` means that the window has not grown since the previous timeout.
    pub(super) fn on_timeout(&mut self, elapsed: Duration, is_repeated: bool) {
        self.timeout = elapsed;
        // Isolated timeouts during a backlog are normal on a slow uplink. Any other timeout may be an outage, after
        // which the server's latency can differ, so the baseline is discarded.
        if is_repeated || self.narrowings == 0 {
            self.baseline = None;
        }
        if !is_repeated {
            self.narrowings = self.narrowings.saturating_add(1);
        }
    }

    /// Records that the window has capacity for all waiting records.
    pub(super) fn on_caught_up(&mut self) {
        self.narrowings = 0;
    }

    /// Records a successful call after a gateway timeout, and returns the upload window (the limit on bytes in flight)
    /// that it justifies, which may be below the current `window`. The estimate extrapolates from the baseline, the
    /// call with the fewest bytes, to how many more bytes would still pass before the gateway times out.
    pub(super) fn on_response(&mut self, upload: UploadSample, window: usize) -> usize {
        let transferred = upload.bytes + upload.concurrent_bytes;
        let load = upload.peak_load;
        self.last_load = load;
        let baseline = match self.baseline {
            Some(baseline) if baseline.bytes <= load => baseline,
            _ => *self.baseline.insert(Baseline { bytes: load, elapsed: upload.elapsed }),
        };
        if transferred < baseline.bytes + baseline.bytes / 3 {
            // The upload is too close to the baseline in size for a comparison.
            return window.saturating_add(self.exploratory_growth(upload));
        }
        let extra_bytes = (transferred - baseline.bytes) as u128;
        let extra_millis = upload.elapsed.saturating_sub(baseline.elapsed).as_millis().max(1);
        let growth = extra_bytes * self.headroom(upload.elapsed).as_millis() / extra_millis;
        let growth = usize::try_from(growth).unwrap_or(usize::MAX).min(self.max_growth(transferred));
        // Large records leave part of the window unused, so the load can stay below it. Also grow from the window
        // itself, so that small steps add up until another record fits.
        let stepped = window.saturating_add(growth.min(upload.bytes / 4));
        load.saturating_add(growth).max(stepped)
    }

    /// Returns the bytes to add to the upload window so that the next request is large enough to compare with the
    /// baseline, the call with the fewest bytes. The step is smaller if gateway timeouts have narrowed the window more
    /// than once.
    fn exploratory_growth(&self, upload: UploadSample) -> usize {
        if upload.elapsed < SLOW_CALL_THRESHOLD {
            // `UploadWindow::on_response` already widens the window after a fast response.
            0
        } else if self.narrowings <= 1 {
            upload.bytes / 2
        } else {
            upload.bytes / 4
        }
    }

    /// Returns the maximum bytes by which one response may grow the upload window. Varying latency can hide a slow
    /// uplink, and each step that is too large wastes a whole timeout, so the limit shrinks each time that a gateway
    /// timeout narrows the window again.
    fn max_growth(&self, transferred: usize) -> usize {
        match self.narrowings {
            0 | 1 => transferred.saturating_mul(15),
            2 => transferred.saturating_mul(3),
            _ => transferred / 2,
        }
    }

    /// Returns how much longer than `elapsed` the next calls may take: a quarter of `elapsed`, but at most half of the
    /// time that remains until the gateway's timeout. The upload window grows by the bytes that are expected to fit
    /// into this extra time.
    fn headroom(&self, elapsed: Duration) -> Duration {
        if elapsed < self.timeout {
            (elapsed / 4).min(self.timeout.saturating_sub(elapsed) / 2)
        } else {
            // This call succeeded although it outlasted `self.timeout`, so that is not the gateway's real limit.
            elapsed / 4
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // P4
    #[test]
    fn the_window_grows_as_far_as_the_time_of_a_call_allows() {
        // After 1,000 bytes in 6 s, behind a timeout of 10 s.
        for (case, bytes, later_bytes, millis, expected) in [
            ("too similar", 1_200, 0, 6_000, 1_800),
            ("too similar and quick", 1_200, 0, 4_000, 1_200),
            ("a slow server", 1_500, 0, 6_000, 24_000),
            ("a slow server, and more calls", 1_500, 3_000, 6_000, 27_000),
            ("a call beyond the timeout", 2_000, 0, 12_000, 2_500),
            ("a slow line", 1_400, 0, 8_400, 1_533),
            ("a slow line at the timeout", 1_600, 0, 9_600, 1_633),
            ("a slow line and a slow server", 2_000, 0, 7_000, 3_500),
        ] {
            let mut probe = GatewayProbe::new(Duration::from_secs(10));
            let first = UploadSample {
                bytes: 1_000,
                concurrent_bytes: 0,
                later_bytes: 0,
                peak_load: 1_000,
                elapsed: Duration::from_secs(6),
            };
            assert_eq!(probe.on_response(first, 1_000), 1_500);
            let second = UploadSample {
                bytes,
                concurrent_bytes: 0,
                later_bytes,
                peak_load: bytes + later_bytes,
                elapsed: Duration::from_millis(millis),
            };
            assert_eq!(probe.on_response(second, bytes + later_bytes), expected, "{case}");
        }
    }

    // P4
    #[test]
    fn each_narrowing_limits_the_steps_until_the_backlog_is_gone() {
        const TIMEOUT: Duration = Duration::from_secs(10);
        let step = |probe: &mut GatewayProbe| {
            let upload = |bytes| UploadSample {
                bytes,
                concurrent_bytes: 0,
                later_bytes: 0,
                peak_load: bytes,
                elapsed: Duration::from_secs(6),
            };
            probe.on_response(upload(500), 500);
            probe.on_response(upload(1_000), 1_000)
        };
        let mut probe = GatewayProbe::new(TIMEOUT);
        for expected in [16_000, 4_000, 1_500, 1_500] {
            probe.on_timeout(TIMEOUT, true);
            assert_eq!(step(&mut probe), expected);
            probe.on_timeout(TIMEOUT, false);
        }
        probe.on_caught_up();
        probe.on_timeout(TIMEOUT, false);
        assert_eq!(step(&mut probe), 16_000);
    }
}
