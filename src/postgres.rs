//! What the lease store and the sink on PostgreSQL share.
//!
//! Read in this order: [`table`] (a table of the library, and single statements on it), [`pool`], [`connector`] (how a
//! connection opens) with [`address`], [`ssl_options`] and `tls`, [`session`], [`failure`] and [`name`].
//!
//! [`options`] and [`address`] decide what a connection string says, and [`ssl_options`] whether to encrypt.

pub(crate) mod address;
#[cfg(test)]
#[cfg(target_os = "linux")]
mod as_libpq;
mod connection_limiter;
pub(crate) mod connector;
pub(crate) mod failure;
pub(crate) mod name;
mod options;
pub(crate) mod pool;
#[cfg(feature = "postgres-tls")]
mod revocation_lists;
mod session;
mod ssl_options;
pub(crate) mod table;
#[cfg(feature = "postgres-tls")]
mod tls;
