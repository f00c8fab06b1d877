//! Commits, redeliveries and dead letters.

use tokio::time::sleep;

use crate::{
    Subscription,
    simulation::model::harness::{next, seconds, take},
};

mod attempts_spent;
mod commit_interval;
mod commits;
mod dead_letters;
mod drop_scopes;
mod dropped_deliveries;
mod max_age;
mod postponing;
mod redelivery;
mod rejects;
mod remembered_acks;

/// Gives the next `count` records back, acknowledges the one behind them, and waits a second until their redeliveries
/// are due. That uses an attempt, unless the records have only one.
async fn give_back_first(subscription: &mut Subscription, count: usize) {
    let has_one_attempt = subscription.context().settings.retries.max_attempts == Some(1);
    for record in take(subscription, count).await {
        if has_one_attempt { record.nack_after(seconds(1)) } else { record.nack() }
    }
    next(subscription).await.ack();
    sleep(seconds(1)).await;
}
