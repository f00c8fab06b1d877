//! Records, and stand-ins for the services that a consumer calls.

mod gazetteer;
pub mod logs;
mod lookup;
mod orders;

pub use self::{
    gazetteer::{Gazetteer, by_square},
    lookup::looked_up,
    orders::Orders,
};
