//! One slow shard or call holds up no other (B10, B11).
//!
//! A [`scene`] has healthy shards that need little, troubled ones beside them, and a [`pipeline`]. A [`run`] plays it,
//! and measures what each shard gets. [`shares`] and [`full_steps`] are scripted, and [`random`] draws its scenes.
//! [`fan_out`] and [`neighbours`] stand alone.

mod bucket;
mod fan_out;
mod full_steps;
mod neighbours;
mod pipeline;
mod random;
mod run;
mod scene;
mod shares;
mod world;
