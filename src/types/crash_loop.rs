//! [`CrashLoop`], the state of a shard whose readers keep ending before its checkpoint moves.

use std::fmt;

/// How often a program has ended in a shard without progress, and how far the search for the cause has come.
///
/// After three such leases, the library delivers the shard's records in ever smaller groups, until it knows the record
/// that ends the program. With dead letters, it then sets that record aside.
///
/// ```
/// use kinesis_stream::Lease;
///
/// fn report(row: &Lease) {
///     if let Some(state) = row.crash_loop() {
///         println!("{}: {state}", row.key.shard);
///     }
/// }
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CrashLoop {
    /// The number of leases that have delivered records without getting past the cause, including a current one.
    /// Leases that were handed over or closed on request do not count.
    pub leases: u32,
    /// The number of records after the checkpoint that are under suspicion. 0 until the search begins.
    pub suspects: u32,
    /// The attempts that a single suspect has used, including a current one.
    pub attempts: u32,
}

impl fmt::Display for CrashLoop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { leases, suspects, attempts } = self;
        write!(f, "the program keeps ending (leases without progress: {leases})")?;
        match suspects {
            0 => Ok(()),
            1 => write!(f, "; the suspect is the record after the checkpoint (attempts used: {attempts})"),
            _ => write!(f, "; the suspects are the {suspects} records after the checkpoint"),
        }
    }
}
