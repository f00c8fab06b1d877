//! The PostgreSQL code that the lease store and the sink share.
//!
//! Read in this order: [`table`] (a table that the library manages, and single statements on it), [`pool`],
//! [`connector`] (how a connection is opened) with [`address`], [`ssl_options`] and `tls`, then [`session`],
//! [`failure`] and [`name`].
//!
//! [`options`] and [`address`] parse the connection string, and [`ssl_options`] decides whether to encrypt.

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
