//! The list of what cannot be published. It is capped: one cause often hits every record.

use clap::Args;

use crate::output;

#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct Rejects {
    /// Name at most N records that cannot be published; the others are counted
    #[arg(long = "show-errors", value_name = "N", default_value_t = 20)]
    most: u64,
    #[arg(skip)]
    pub(crate) count: u64,
}

impl Rejects {
    /// Counts one, and names it on stderr while the list has room.
    pub(crate) fn add(&mut self, problem: &str) {
        self.count += 1;
        if self.count <= self.most {
            output::print_stderr(problem);
        }
    }

    /// Says how many were not named.
    pub(crate) fn finish(self) {
        if self.count > self.most {
            output::print_stderr(&format!(
                "and {} more (--show-errors {} names all)",
                self.count - self.most,
                self.count
            ));
        }
    }
}
