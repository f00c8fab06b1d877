//! Faults between instances and the services that they call. Each file has one kind; chance picks among them.

mod calls;
mod first_iterators;
mod outages;
mod slow_scans;
mod spoilt_rows;

use crate::{
    error::service::StoreError,
    simulation::model::{harness::seconds, script::Fault},
};

pub(crate) use self::{
    calls::inject_faults,
    first_iterators::delay_first_iterators,
    outages::{inject_outage, take_table_away},
    slow_scans::slow_down_scans,
    spoilt_rows::spoil_a_row,
};

/// A call on the lease table without an answer. A store bounds each round trip, so the call fails in the end.
fn no_answer() -> Fault<StoreError> {
    Fault::FailAfter(seconds(10), StoreError::new("no answer"))
}
