//! One slow shard or call holds up no other (B10, B11).
//!
//! A [`scene`] has healthy shards that need little, troubled ones beside them, and a [`pipeline`]. A [`run`] plays it,
//! and measures what each shard gets. [`shares`] and [`full_steps`] are scripted, and [`random`] draws its scenes.

mod bucket;
mod full_steps;
mod pipeline;
mod random;
mod run;
mod scene;
mod shares;
mod world;
