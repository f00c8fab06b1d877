//! A Kinesis that answers from templates, as fast as bytes can be copied, for benchmarks. It can also format each
//! record, as a service does.
//!
//! It serves one stream under any name. It has the operations of a reader, polling or with enhanced fan-out, and
//! `PutRecords`, which stores nothing and reports the first shard for every record. Sequence numbers grow along each
//! shard and never repeat. It runs in another process, so that a benchmark measures the client alone.
//! That process ends with the one that spawned it.
//!
//! A benchmark serves from the same program. Its `main` must first check whether it was spawned to serve:
//!
//! ```no_run
//! use kinesis_stream_support::canned::{self, Canned};
//!
//! # fn main() -> std::io::Result<()> {
//! canned::serve_if_spawned();
//! let kinesis = Canned { shards: 4, pages: Some(100), ..Canned::default() }.spawn()?;
//! println!("reading from {}", kinesis.endpoint());
//! # Ok(())
//! # }
//! ```
//!
//! To avoid even sockets, [`Canned::in_process`] gives the same as an HTTP client for the SDK. A
//! [`TimedStream`] is such a client with producers, quotas and latency.

use std::{fmt, num::ParseIntError, str::FromStr, time::Duration};

mod aggregate;
mod in_process;
mod page;
mod process;
mod service;
mod tally;
mod timed;

pub use self::{
    aggregate::aggregate,
    in_process::InProcess,
    process::{Process, serve, serve_if_spawned},
    tally::Tally,
    timed::{ShardLoad, StrayThrottles, TimedStream},
};

/// The configuration of the canned stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Canned {
    /// How many shards it has.
    pub shards: usize,
    /// How many records a page of `GetRecords` holds, unless the call has a lower limit.
    pub records_per_page: usize,
    /// How many bytes a record holds, or each user record of an aggregated record.
    pub record_bytes: usize,
    /// How many user records each record aggregates, as the Kinesis Producer Library does. With 1, records are plain.
    pub user_records: usize,
    /// After how many full pages a shard ends. With `None` it is open and endless.
    pub pages: Option<usize>,
    /// Extra time for each response, like network latency, in whole milliseconds. Any number of responses can wait at
    /// the same time.
    pub latency: Duration,
    /// Whether it formats each record of each page, with a key and a time of its own. A response then takes several
    /// times longer than one from a template, so that a fast reader waits for it.
    pub formats_each_record: bool,
    /// Whether it is a [backlog](Self::backlog).
    pub is_backlog: bool,
}

impl Default for Canned {
    /// One endless shard with pages of 1,000 records of 1 KiB, answered at once.
    fn default() -> Self {
        Self {
            shards: 1,
            records_per_page: 1000,
            record_bytes: 1024,
            user_records: 1,
            pages: None,
            latency: Duration::ZERO,
            formats_each_record: false,
            is_backlog: false,
        }
    }
}

impl Canned {
    /// Shards that lag for ever. A read brings as many records as it asks for, up to 10 MiB, after 20 ms and at 50 MB a
    /// second. No read is throttled. A record is an order in JSON, filled up with spaces.
    #[must_use]
    pub fn backlog(shards: usize, record_bytes: usize) -> Self {
        let latency = Duration::from_millis(20);
        Self { shards, record_bytes, latency, records_per_page: 1, is_backlog: true, ..Self::default() }
    }

    /// The data of every record.
    fn data(&self) -> Vec<u8> {
        if self.is_backlog {
            let mut order = br#"{"id": 1, "customer": 3}"#.to_vec();
            order.resize(order.len().max(self.record_bytes), b' ');
            return order;
        }
        let data = vec![b'x'; self.record_bytes];
        if self.user_records > 1 { aggregate::of(self.user_records, &data) } else { data }
    }
}

/// Eight numbers: shards, records per page, bytes per record, pages (0 for an endless shard), milliseconds of latency,
/// user records per record, 1 to format each record, and 1 for a backlog.
impl fmt::Display for Canned {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            shards,
            records_per_page,
            record_bytes,
            user_records,
            pages,
            latency,
            formats_each_record,
            is_backlog,
        } = self;
        let (pages, latency, formats) = (pages.unwrap_or(0), latency.as_millis(), u8::from(*formats_each_record));
        write!(
            f,
            "{shards} {records_per_page} {record_bytes} {pages} {latency} {user_records} {formats} {}",
            u8::from(*is_backlog)
        )
    }
}

/// Parses the numbers that `Display` writes. Missing numbers take their defaults.
impl FromStr for Canned {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Self, ParseIntError> {
        let mut numbers = text.split_whitespace().map(str::parse);
        let mut number = || numbers.next().transpose();
        let default = Self::default();
        Ok(Self {
            shards: number()?.unwrap_or(default.shards),
            records_per_page: number()?.unwrap_or(default.records_per_page),
            record_bytes: number()?.unwrap_or(default.record_bytes),
            pages: number()?.filter(|pages| *pages > 0),
            latency: number()?.map_or(default.latency, |millis| Duration::from_millis(millis as u64)),
            user_records: number()?.unwrap_or(default.user_records),
            formats_each_record: number()? == Some(1),
            is_backlog: number()? == Some(1),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_configuration_round_trips_through_text() {
        let endless = Canned::default();
        let ending = Canned { pages: Some(7), ..endless };
        let slow = Canned { latency: Duration::from_millis(20), ..endless };
        let aggregated = Canned { user_records: 50, ..endless };
        let formatting = Canned { formats_each_record: true, ..endless };
        for canned in [endless, ending, slow, aggregated, formatting, Canned::backlog(3, 100)] {
            assert_eq!(canned.to_string().parse(), Ok(canned));
        }
    }
}
