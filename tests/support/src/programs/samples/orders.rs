//! A stream of orders, some of which have become dead letters.

use kinesis_stream::prelude::*;

use crate::{Emulator, programs::Failure};

const ORDERS: u32 = 100;

const TIMED_OUT: &str = "the warehouse timed out";

/// An emulator with the streams `orders` and [`Orders::DEAD`].
#[derive(Debug)]
pub struct Orders(Emulator);

impl Orders {
    /// The stream of dead letters.
    pub const DEAD: &str = "orders-dead";

    /// Publishes and consumes the orders. Some of them have `timed out`, and others can never succeed.
    pub async fn consumed() -> Result<Self, Failure> {
        let this = Self(Emulator::start());
        this.0.create_stream("orders", 2).await;
        this.0.put_all("orders", (0..ORDERS).map(|n| (format!("customer-{}", n % 7), n.to_string()))).await;
        let broker = this.broker().consumer("shipping").connect().await?;
        let orders = KinesisStream::reliable("orders").stop_at_tip().max_attempts(u32::MAX);
        let mut orders = broker.subscribe(orders.dead_letter(Self::DEAD).dead_letter_if_missing(1)).await?;
        while let Some(order) = orders.try_next().await? {
            match failure(str::from_utf8(order.payload())?.parse()?) {
                Some(reason) => order.reject(reason),
                None => order.ack(),
            }
        }
        broker.shutdown().await?;
        Ok(this)
    }

    /// A broker for the emulator.
    pub fn broker(&self) -> KinesisBroker {
        KinesisBroker::new().endpoint(self.0.endpoint()).test_credentials()
    }

    /// The orders that have timed out.
    pub fn timed_out() -> impl Iterator<Item = u32> {
        (0..ORDERS).filter(|order| failure(*order) == Some(TIMED_OUT))
    }

    /// Adds a dead letter in an unknown format.
    pub async fn add_unreadable(&self) {
        self.0.put(Self::DEAD, "customer-0", r#"{"format":"kinesis-dead-letter/99"}"#).await;
    }

    /// Fails unless `orders` holds those that have timed out twice, and the others once.
    pub async fn check_published_again(&self) -> Result<(), Failure> {
        let mut stored: Vec<u32> = Vec::new();
        for shard in self.0.shards("orders").await {
            for record in self.0.records("orders", &shard.id).await {
                stored.push(str::from_utf8(&record.data)?.parse()?);
            }
        }
        let mut expected: Vec<u32> = (0..ORDERS).chain(Self::timed_out()).collect();
        stored.sort_unstable();
        expected.sort_unstable();
        if stored != expected {
            return Err(
                format!("the stream should hold each selected record twice, and others once: {stored:?}").into()
            );
        }
        Ok(())
    }
}

fn failure(order: u32) -> Option<&'static str> {
    match order % 10 {
        3 | 7 => Some(TIMED_OUT),
        5 => Some("no such customer"),
        _ => None,
    }
}
