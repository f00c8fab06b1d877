//! Reports the records that cannot be published. The list is capped, because one cause often affects every record.

use clap::Args;

use crate::output;

#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct Rejects {
    /// Name at most N records that cannot be published; the others are counted
    #[arg(long = "show-errors", value_name = "N", default_value_t = 20)]
    max_shown: u64,
    #[arg(skip)]
    pub(crate) count: u64,
}

impl Rejects {
    /// Counts a rejected record, and prints `problem` on stderr unless the `--show-errors` limit has been reached.
    pub(crate) fn add(&mut self, problem: &str) {
        self.count += 1;
        if self.count <= self.max_shown {
            output::print_stderr(problem);
        }
    }

    /// Prints how many rejected records were not listed, if any.
    pub(crate) fn finish(self) {
        if self.count > self.max_shown {
            output::print_stderr(&format!(
                "and {} more (--show-errors {} names all)",
                self.count - self.max_shown,
                self.count
            ));
        }
    }
}
