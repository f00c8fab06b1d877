//! Randomized tests that can be replayed: [`seeds()`] selects the runs, and [`Rng`] draws the numbers of one.

mod rng;
mod seeds;

pub use self::{
    rng::Rng,
    seeds::{ReplayHint, cases, seeds},
};
