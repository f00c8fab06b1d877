//! Producers, and what they have published.

use std::{collections::HashMap, fmt::Display, iter, time::Duration};

use kinesis_stream::{Bytes, prelude::*};
use tokio::time::sleep;

use super::{Breach, Failure, Ledger};
use crate::earthquakes;

/// Identifies a record, and includes its partition key.
pub fn record_id(shard: impl Display, sequence_number: impl Display, key: &str) -> String {
    format!("{shard} {sequence_number} {key}")
}

/// The [`record_id`] of a delivery.
#[must_use]
pub fn id_of(delivery: &Delivery) -> String {
    record_id(delivery.shard(), delivery.sequence_number(), delivery.partition_key().unwrap_or_default())
}

/// Records that this program has put into a stream. Its checks ignore the records of other programs.
#[derive(Debug, Default)]
pub struct Published {
    /// The key and the [`record_id`] of each, in order.
    records: Vec<(String, String)>,
    payloads: HashMap<String, Bytes>,
}

impl Published {
    /// Publishes keys with their payloads, one after the other, so each key has an order.
    pub async fn new(
        broker: &ConnectedKinesisBroker,
        stream: &str,
        records: impl IntoIterator<Item = (impl Into<String>, &'static str)>,
    ) -> Result<Self, KinesisError> {
        let (publisher, mut this) = (broker.publisher(), Self::default());
        for (key, payload) in records {
            let key: String = key.into();
            let stored = publisher.publish(stream, Outgoing::new(key.clone(), payload)).await?;
            let id = record_id(stored.shard(), stored.sequence_number(), &key);
            this.payloads.insert(id.clone(), payload.into());
            this.records.push((key, id));
        }
        Ok(this)
    }

    /// The [`record_id`] of each, in order.
    #[must_use]
    pub fn ids(&self) -> impl ExactSizeIterator<Item = &String> {
        self.records.iter().map(|(_, id)| id)
    }

    /// Fails unless all of them arrived once, in the order of their keys.
    pub fn check(&self, arrivals: impl IntoIterator<Item: AsRef<str>>, tolerated: &[Breach]) -> Result<(), Failure> {
        self.check_only(|_| true, arrivals, tolerated)
    }

    /// The same for those with certain payloads. The others must not arrive.
    pub fn check_only(
        &self,
        is_expected: impl Fn(&[u8]) -> bool,
        arrivals: impl IntoIterator<Item: AsRef<str>>,
        tolerated: &[Breach],
    ) -> Result<(), Failure> {
        let expected: Ledger = self.records.iter().filter(|(_, id)| is_expected(&self.payloads[id])).cloned().collect();
        expected.audit(arrivals.into_iter().filter(|id| self.payloads.contains_key(id.as_ref()))).check(tolerated)
    }
}

/// Publishes earthquakes in an endless loop, with this pause after each.
pub async fn trickle(publisher: Publisher, stream: &str, pause: Duration) -> Result<(), Failure> {
    for (network, event) in iter::repeat_with(earthquakes::by_network).flatten() {
        publisher.publish(stream, Outgoing::new(network, event)).await?;
        sleep(pause).await;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_of_another_program_may_arrive_but_not_one_that_was_left_out() {
        let records = ["kept", "left-out"].map(|id| ("key".to_owned(), id.to_owned()));
        let payloads = records.iter().map(|(_, id)| (id.clone(), id.clone().into())).collect();
        let published = Published { records: records.into(), payloads };
        let check = |arrivals: &str| published.check_only(|payload| payload == b"kept", arrivals.split(' '), &[]);
        assert!(check("foreign kept").is_ok());
        assert!(check("foreign").is_err() && check("kept left-out").is_err());
    }
}
