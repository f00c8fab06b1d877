//! Error reporting: an exit code for scripts, and a message that tells the user what to do.

use std::{io, process::ExitCode};

use thiserror::Error;

use crate::{hints, output};

pub(crate) const EXIT_CODES: &str = "\
Exit codes:
  0  done
  1  a call failed
  2  the options are wrong
  3  refused, and nothing was changed: somebody holds a lease, a row changed meanwhile, no such record, the stream to
     create exists, another redrive runs, a first redrive is not confirmed, or the stream ignores keys
  4  lag --max: the lag is above it, or a checkpoint has expired; redrive --check: dead letters are pending
  5  put, redrive: some of the input is malformed, too large or failed in --transform, and was not published";

/// An error with a dedicated exit code. Any other error, such as a failed call, exits with code 1.
#[derive(Debug, Error)]
pub(crate) enum CliError {
    #[error("{0}")]
    Usage(String),
    /// The command was refused, and changed nothing.
    #[error("{0}")]
    Refused(String),
    /// `lag --max` or `redrive --check` has found what it looks for.
    #[error("{0}")]
    CheckFailed(String),
    /// Some of the input cannot be published.
    #[error("{0}")]
    BadInput(String),
}

impl CliError {
    /// Returns the process exit code for this error, as `EXIT_CODES` lists it in the help.
    fn exit_code(&self) -> u8 {
        match self {
            Self::Usage(_) => 2,
            Self::Refused(_) => 3,
            Self::CheckFailed(_) => 4,
            Self::BadInput(_) => 5,
        }
    }
}

/// Formats the error and its causes on one line, omitting the causes that the SDK repeats. Advice about library
/// settings is rewritten to name the CLI's options.
pub(crate) fn format_chain(failure: &anyhow::Error) -> String {
    let mut text = String::new();
    for cause in failure.chain().map(ToString::to_string) {
        if !text.contains(&cause) && cause != "service error" {
            let separator = if text.is_empty() { "" } else { ": " };
            text.extend([separator, &cause]);
        }
    }
    hints::rewrite_for_cli(&text)
}

pub(crate) fn report(failure: &anyhow::Error) -> ExitCode {
    let broken_pipe = |error: &io::Error| error.kind() == io::ErrorKind::BrokenPipe;
    if failure.downcast_ref().is_some_and(broken_pipe) {
        // The process that reads stdout has closed the pipe, as in `tail | head`. This is not a failure.
        return ExitCode::SUCCESS;
    }
    let text = format_chain(failure);
    output::print_stderr(&format!("error: {text}"));
    if text.contains("ResourceNotFoundException") && text.contains(": Stream ") {
        output::print_stderr("note: `kinesis-stream streams` lists the streams of the region, and `create` makes one");
    }
    ExitCode::from(failure.downcast_ref().map_or(1, CliError::exit_code))
}

pub(crate) fn report_usage(error: &clap::Error) -> ExitCode {
    if !error.use_stderr() {
        return error.print().map_or_else(|error| report(&error.into()), |()| ExitCode::SUCCESS);
    }
    // The message quotes the user's input, so print it escaped.
    error.render().to_string().lines().for_each(output::print_stderr);
    ExitCode::from(2)
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;

    use super::*;

    #[test]
    fn an_error_says_nothing_twice() {
        let denied = anyhow!("denied").context("AccessDenied: denied").context("service error");
        assert_eq!(
            format_chain(&denied.context("cannot list the shards")),
            "cannot list the shards: AccessDenied: denied"
        );
    }
}
