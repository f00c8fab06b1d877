//! The work that `cores` does for each record. The canned records are all alike, so each function takes a constant.

use std::{
    hint::black_box,
    io::Write,
    sync::{Condvar, LazyLock, Mutex},
    thread,
    time::Duration,
};

use flate2::{Compression, write::GzEncoder};
use kinesis_stream::payload::{self, LogEvent};
use kinesis_stream_support::earthquakes::EVENTS;
use serde_json::{Value, json};

use crate::cost::Result;

/// How many cores the model has.
pub(crate) const MODEL_CORES: usize = 8;

/// A record of CloudWatch Logs with 500 events.
pub(crate) static LOGS: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let event = |(id, line)| json!({ "id": format!("{id:056}"), "timestamp": 1_517_363_399_650_u64, "message": line });
    let events: Vec<Value> = EVENTS.lines().take(500).enumerate().map(event).collect();
    let message = json!({
        "messageType": "DATA_MESSAGE",
        "owner": "000000000000",
        "logGroup": "quakes",
        "logStream": "all",
        "logEvents": events,
    });
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(message.to_string().as_bytes()).and_then(|()| encoder.finish()).expect("memory takes everything")
});

/// Parses so many earthquakes, and returns them.
pub(crate) fn values<const LINES: usize>() -> Result<Vec<Value>> {
    black_box(EVENTS).lines().take(LINES).map(|line| Ok(serde_json::from_str(line)?)).collect()
}

/// Parses so many earthquakes, and returns their magnitudes.
pub(crate) fn magnitudes<const LINES: usize>() -> Result<Vec<Option<f64>>> {
    let magnitude = |line| Ok(serde_json::from_str::<Value>(line)?["mag"].as_f64());
    black_box(EVENTS).lines().take(LINES).map(magnitude).collect()
}

pub(crate) fn log_events() -> Result<Vec<LogEvent>> {
    Ok(payload::cloudwatch_logs(black_box(&*LOGS))?)
}

/// Takes one core of the model for 2 ms. Further threads wait, as they would for a real core.
#[expect(clippy::disallowed_methods, reason = "the sleep stands for a computation")]
pub(crate) fn on_a_model_core() -> Result<Vec<()>> {
    static TAKEN: Mutex<usize> = Mutex::new(0);
    static FREED: Condvar = Condvar::new();
    let taken = TAKEN.lock().and_then(|taken| FREED.wait_while(taken, |taken| *taken == MODEL_CORES));
    *taken.map_err(|error| error.to_string())? += 1;
    thread::sleep(Duration::from_millis(2));
    *TAKEN.lock().map_err(|error| error.to_string())? -= 1;
    FREED.notify_one();
    Ok(Vec::new())
}
