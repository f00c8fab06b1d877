//! Defines and parses the command line.

use std::{ffi::OsString, iter};

use clap::{
    Arg, ArgMatches, CommandFactory, FromArgMatches, Parser, Subcommand,
    error::{ContextKind, ContextValue, ErrorKind},
    parser::ValueSource,
};

use crate::{
    access::Access, cli_error, create, globals, keys, lag, leases, put, redrive, release, reset, streams, tail, top,
};

const STREAM_OPERAND_ID: &str = "stream-operand";

/// Put and print the records of a Kinesis stream, and see and steer its consumers.
#[derive(Debug, Parser)]
#[command(name = "kinesis-stream", version, after_help = cli_error::EXIT_CODES)]
pub(crate) struct CliOptions {
    #[command(subcommand)]
    pub(crate) command: Command,
    #[command(flatten)]
    pub(crate) access: Access,
    /// Print one JSON object a line
    #[arg(long, global = true)]
    pub(crate) json: bool,
    /// What to say about options that have no effect.
    #[arg(skip)]
    pub(crate) notes: Vec<String>,
}

impl CliOptions {
    /// Builds the clap command tree. Each subcommand without other positional arguments accepts the stream as a
    /// positional argument.
    pub(crate) fn build_command() -> clap::Command {
        fn with_operand(command: clap::Command) -> clap::Command {
            if command.has_subcommands() || command.get_positionals().next().is_some() {
                return command.mut_subcommands(with_operand);
            }
            let operand =
                Arg::new(STREAM_OPERAND_ID).value_name("STREAM").help("The stream [default: that of --stream]");
            command.next_help_heading(None).arg(operand)
        }
        globals::hide_unused(with_operand(Self::command().mut_args(globals::without_empty_variable)))
    }

    /// Parses a command line. Also merges the positional stream into `--stream`, and collects the notes about ignored
    /// options.
    pub(crate) fn parse_args(args: impl IntoIterator<Item = impl Into<OsString> + Clone>) -> Result<Self, clap::Error> {
        let matches = Self::build_command().try_get_matches_from(args).map_err(with_safe_suggestion)?;
        let mut options = Self::from_arg_matches(&matches)?;
        options.notes = globals::ignored_option_warnings(&Self::command(), &matches)?;
        options.access.is_stream_typed = matches.value_source("stream") == Some(ValueSource::CommandLine);
        options.access.consumer_source = matches.value_source("consumer").filter(|it| *it != ValueSource::DefaultValue);
        let commands = iter::successors(Some(&matches), |matches| Some(matches.subcommand()?.1));
        let operand = |matches: &ArgMatches| matches.try_get_one::<String>(STREAM_OPERAND_ID).ok().flatten().cloned();
        if let Some(name) = commands.filter_map(operand).last() {
            let is_typed = options.access.is_stream_typed;
            if let Some(other) = options.access.stream.as_ref().filter(|other| is_typed && **other != name) {
                let problem = format!("{name} and --stream {other} are different streams: name one");
                return Err(clap::Error::raw(ErrorKind::ArgumentConflict, problem));
            }
            if matches.subcommand_name() == Some("demo") {
                options.notes.push(format!("note: `demo` ignores {name}, because it has a stream of its own"));
            }
            options.access.stream = Some(name);
        }
        Ok(options)
    }

    /// Returns the default minimum level of the log on stderr. It is off for some commands: log lines would corrupt the
    /// screen of `top`, and the demo's consumers have problems on purpose.
    pub(crate) fn log_level(&self) -> &'static str {
        match &self.command {
            Command::View(View::Reset(_) | View::Release(_) | View::Top(_)) => "off",
            #[cfg(feature = "demo")]
            Command::Serve(_) | Command::Demo { .. } => "off",
            _ => "warn",
        }
    }
}

/// Replaces clap's suggestion for an unknown subcommand, so that only read-only commands are suggested. By spelling
/// alone, clap would suggest `reset` for `delete`.
fn with_safe_suggestion(mut error: clap::Error) -> clap::Error {
    let Some(ContextValue::String(typed)) = error.get(ContextKind::InvalidSubcommand).cloned() else { return error };
    let similar = match error.remove(ContextKind::SuggestedSubcommand) {
        Some(ContextValue::Strings(names)) => names,
        Some(ContextValue::String(name)) => vec![name],
        _ => Vec::new(),
    };
    let is_read_only = |name: &&str| !["put", "create", "redrive", "reset", "release"].contains(name);
    let suggestion = match typed.as_str() {
        "ls" | "list" | "list-streams" => Some("streams"),
        "describe" | "describe-stream" | "list-shards" => Some("shards"),
        "cat" | "consume" | "get" | "read" => Some("tail"),
        _ => similar.iter().map(String::as_str).filter(is_read_only).find(|name| name.get(..2) == typed.get(..2)),
    };
    if let Some(suggestion) = suggestion {
        error.insert(ContextKind::SuggestedSubcommand, ContextValue::String(suggestion.to_owned()));
    }
    error
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    #[command(flatten)]
    View(View),
    /// Publish lines, JSON, CSV or whole files
    #[command(after_help = put::ABOUT)]
    Put(put::PutOptions),
    /// Create a stream, and wait until it takes records
    Create(create::CreateOptions),
    /// Count dead letters by reason; with --apply, publish their records again, repair them or dismiss them
    #[command(after_help = redrive::ABOUT)]
    Redrive(redrive::RedriveOptions),
    /// Run emulators of Kinesis and DynamoDB on this host, with their data in memory
    #[cfg(feature = "demo")]
    Serve(crate::serve::ServeOptions),
    /// Run a command on a stream with consumers in this process; needs no AWS
    #[cfg(feature = "demo")]
    Demo {
        #[command(subcommand)]
        view: View,
    },
    /// Print the script that completes commands in a shell
    Completions {
        /// The shell that will run the script
        shell: clap_complete::Shell,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum View {
    /// List the streams with their shards, mode and retention, and with --table their consumers
    Streams(streams::StreamsOptions),
    /// Show the busiest second of each shard, its heaviest partition keys, and whether a split would help
    #[command(after_help = keys::ABOUT)]
    Keys(keys::KeysOptions),
    /// Show who reads each shard, its checkpoint, and how far behind it is
    Leases(leases::LeasesOptions),
    /// Show how far each shard is behind, the furthest first
    Lag(lag::LagOptions),
    /// Show the shards as a tree of splits and merges
    Shards,
    /// Print records as they arrive
    Tail(tail::TailOptions),
    /// Move a consumer to another position; shows what would change unless --apply is given
    Reset(reset::ResetOptions),
    /// Free leases, so that any instance can take the shards; shows what would change unless --apply is given
    Release(release::ReleaseOptions),
    /// Watch a consumer live: shards, owners, lag, rates
    Top(top::TopOptions),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        CliOptions::build_command().debug_assert();
    }
}
