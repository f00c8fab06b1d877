use std::{
    collections::BTreeMap,
    pin::pin,
    time::{SystemTime, UNIX_EPOCH},
};

use kinesis_stream::{AckSet, StatsHandle, prelude::*};
use tokio::time::{Duration, interval};

trait Counts {
    async fn add(&self, minute: u64, clicks: usize);
}

async fn count_by_minute<T>(
    clicks: impl Stream<Item = Result<Delivery<T>, KinesisError>>,
    stats: StatsHandle,
    counts: &impl Counts,
) -> Result<(), KinesisError> {
    let minute = |time: SystemTime| time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs() / 60;
    let (mut clicks, mut ticks) = (pin!(clicks.resequence()), interval(Duration::from_secs(1)));
    let mut windows = BTreeMap::<u64, AckSet>::new();
    loop {
        let has_ended = tokio::select! {
            click = clicks.try_next() => match click? {
                Some(click) => {
                    windows.entry(click.arrived_at().map_or(0, minute)).or_default().insert(click);
                    continue;
                }
                None => true,
            },
            _ = ticks.tick() => false,
        };
        let open = stats.snapshot().acked_until.map_or(0, minute);
        let is_due = |at: &u64, acks: &mut AckSet| {
            // The next owner of a shard counts its records. While a lease is in doubt, there may be one.
            acks.remove_superseded();
            (has_ended || *at < open || acks.is_leaving()) && acks.leases().all(|lease| lease.is_held())
        };
        for (at, acks) in windows.extract_if(.., is_due).filter(|(_, acks)| !acks.is_empty()) {
            counts.add(at, acks.len()).await;
            acks.ack();
        }
        if has_ended {
            return Ok(());
        }
    }
}
