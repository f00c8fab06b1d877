//! Randomized tests that can be replayed: [`seeds()`] selects the runs, and [`Rng`] draws the numbers of one.
//! [`scaled`] and [`sampled`] keep the slow scripted tests short by default.

mod rng;
mod seeds;

pub use self::{
    rng::Rng,
    seeds::{ReplayHint, cases, sampled, scaled, seeds},
};
