//! Taking, holding and sharing leases.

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
