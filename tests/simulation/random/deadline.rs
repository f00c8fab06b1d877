//! The oracle of L9: a close takes at most its drain and 5 s.

use tokio::time::{Duration, sleep};

const MARGIN: Duration = Duration::from_secs(5);
const TICK: Duration = Duration::from_millis(250);

/// Whether a close that begins now is over in time. The time for which the process is stopped does not count.
pub(super) async fn is_kept(drain: Duration, is_over: impl Fn() -> bool) -> bool {
    let mut spent = Duration::ZERO;
    while !is_over() && spent < drain + MARGIN {
        sleep(TICK).await;
        spent += TICK;
    }
    is_over()
}
