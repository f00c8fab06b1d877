//! Taking, holding and sharing leases.

#[cfg(feature = "dynamodb")]
mod distant_table;
mod foreign_rows;
mod holding;
mod lease_handle;
mod scale;
mod sharing;
mod slow_calls;
mod spoilt_rows;
mod store_failures;
mod suspended_host;
mod unconfirmed_takes;
