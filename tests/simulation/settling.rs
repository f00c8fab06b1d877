//! Commits, redeliveries and dead letters.

use tokio::time::sleep;

use crate::{
    Delivery, Subscription,
    simulation::model::harness::{next, seconds, take},
};

mod attempts_spent;
mod commit_interval;
mod commits;
mod dead_letters;
mod dropped_deliveries;
mod max_age;
mod postponing;
mod redelivery;
mod rejects;
mod remembered_acks;

/// Nacks the next `count` records, acknowledges the one behind them, and waits a second until their redeliveries are
/// due. That success shows that the sink works, so their next failure counts even if it is their last attempt (B3).
///
/// The nack uses an attempt, except under `max_attempts(1)`.
async fn make_suspects(subscription: &mut Subscription, count: usize) {
    take(subscription, count).await.into_iter().for_each(Delivery::nack);
    next(subscription).await.ack();
    sleep(seconds(1)).await;
}
