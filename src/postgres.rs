//! What the lease store and the sink on PostgreSQL share.
//!
//! Read in this order: [`table`] (a table of the library, and single statements on it), [`pool`], [`connector`] (how a
//! connection opens), [`failure`] and [`name`].

pub(crate) mod connector;
pub(crate) mod failure;
pub(crate) mod name;
pub(crate) mod pool;
pub(crate) mod table;
