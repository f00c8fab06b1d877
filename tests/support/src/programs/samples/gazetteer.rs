//! Stands for a remote service that knows places.

use std::{
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use serde_json::Value;
use tokio::time::sleep;

use crate::{earthquakes, programs::Failure};

/// The earthquakes, with a square of the map as the key. Every hundredth one is truncated, and so is no JSON.
pub fn by_square() -> impl Iterator<Item = (String, &'static str)> {
    earthquakes::EVENTS.lines().enumerate().map(|(n, event)| {
        let json: Value = serde_json::from_str(event).unwrap_or_default();
        let degrees = |field: &str| json[field].as_f64().unwrap_or_default();
        (format!("{:.0} {:.0}", degrees("lat"), degrees("lon")), if n % 100 == 0 { &event[..40] } else { event })
    })
}

/// The service, and how many calls it has.
#[derive(Debug, Default)]
pub struct Gazetteer {
    running: AtomicUsize,
    most: AtomicUsize,
}

impl Gazetteer {
    /// Takes 1 to 10 ms. Fails the first attempt for a few of the events, and every attempt for what is no JSON.
    pub async fn nearest_town(&self, event: &[u8], attempt: u32) -> Result<String, Failure> {
        let event: Value = serde_json::from_slice(event)?;
        let time = event["time"].as_u64().unwrap_or_default();
        self.most.fetch_max(self.running.fetch_add(1, Ordering::Relaxed) + 1, Ordering::Relaxed);
        sleep(Duration::from_millis(1 + time / 10 % 10)).await;
        self.running.fetch_sub(1, Ordering::Relaxed);
        if time.is_multiple_of(53) && attempt == 1 {
            return Err("the service is busy".into());
        }
        let place = event["place"].as_str().unwrap_or_default();
        Ok(place.rsplit(" of ").next().unwrap_or_default().to_owned())
    }

    /// The largest number of concurrent calls.
    pub fn most(&self) -> usize {
        self.most.load(Ordering::Relaxed)
    }
}
