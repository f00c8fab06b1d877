//! Commits, redeliveries and dead letters.

mod attempts_spent;
mod commit_interval;
mod commits;
mod dead_letters;
mod dropped_deliveries;
mod max_age;
mod redelivery;
mod rejects;
mod remembered_acks;
