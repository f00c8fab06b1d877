//! The harness of the examples and of `tests/processes`.
//!
//! | to | use |
//! |---|---|
//! | be a program | [`exit_code`], [`stop_signal`], the options [`Kinesis`], [`Scratch`] |
//! | publish | [`Published`], [`trickle`], [`samples`] |
//! | check that each record arrived once and in order | [`Ledger`] |
//! | check that no stored record is redelivered | [`Journal`], [`Redeliveries`] |
//! | run a process, and kill it again and again | [`Subprocess`], [`kill_until_done`] |
//! | kill and pause several workers at random | [`Crew`], [`Storm`], [`Trial`] |
//! | read what a sink holds | [`ArchiveReader`], [`Tables`] |
//! | watch a subscription, measure memory | [`Monitor`], [`soak`] |

#![expect(clippy::missing_errors_doc, reason = "every error ends the program, which prints it")]

mod archive_reader;
mod crew;
mod ending;
mod journal;
mod kinesis;
mod ledger;
#[cfg(feature = "servers")]
mod monitor;
mod published;
mod redeliveries;
pub mod samples;
mod scratch;
pub mod soak;
mod storm;
mod subprocess;
#[cfg(feature = "servers")]
mod tables;
mod trial;

pub use self::{
    archive_reader::ArchiveReader,
    crew::Crew,
    ending::{Failure, clean, exit_code, stop_signal},
    journal::{Journal, Steps},
    kinesis::Kinesis,
    ledger::{Audit, Breach, Ledger},
    published::{Published, id_of, record_id, trickle},
    redeliveries::Redeliveries,
    scratch::Scratch,
    storm::{Action, Scene, Storm},
    subprocess::{Signal, Subprocess, kill_until_done},
    trial::{Trial, short_times},
};
#[cfg(feature = "servers")]
pub use self::{
    monitor::Monitor,
    tables::{SERVER_VARIABLE, Tables, connect_postgres, control_postgres},
};
