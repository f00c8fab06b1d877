//! How the tasks reach each other: [`events`] go to the stream, the [`dead_letter_queue`] to its writer, and
//! [`wakeups`] to the renewer and the coordinator. The first two keep their records in a [`shard_queue`].

pub(crate) mod dead_letter_queue;
pub(crate) mod events;
pub(crate) mod shard_queue;
pub(crate) mod wakeups;
