//! Defines which global options each command uses.
//!
//! Any command accepts any global option, so that a script or a shell alias can pass the same options to all commands.
//! A command hides the options that it does not use in its help, and prints a note on stderr for each that is on the
//! command line. An option that another option overrides is also accepted with a note, unless ignoring it would modify
//! the wrong leases.

use std::{env, iter};

use clap::{Arg, ArgMatches, Command, error::ErrorKind, parser::ValueSource};

/// Returns whether `command`, such as `lag` or `demo lag`, uses the global option with the clap id `option`. An unused
/// option is hidden in that command's help, and causes a note if it is on the command line.
fn command_uses_option(command: &str, option: &str) -> bool {
    let has_leases = matches!(command, "leases" | "lag" | "top" | "reset" | "release");
    match (command, option) {
        ("completions", _) | ("top" | "demo top", "json") | ("streams", "stream") => false,
        (_, "json") | ("serve", "stream" | "table") | ("redrive", "consumer") => true,
        _ if command == "serve" || command.starts_with("demo") => false,
        (_, "stream" | "region" | "profile" | "endpoint") => true,
        (_, "table" | "postgres" | "dynamodb_endpoint") => has_leases || command == "streams",
        _ => has_leases,
    }
}

pub(crate) fn hide_unused(root: Command) -> Command {
    /// `parent_path` is the name of the enclosing command, such as `demo`, or empty.
    fn hide(command: Command, parent_path: &str, globals: &[Arg]) -> Command {
        let name = format!("{parent_path} {}", command.get_name()).trim_start().to_owned();
        let unused = globals.iter().filter(|option| !command_uses_option(&name, option.get_id().as_str()));
        let command = command.args(unused.map(|option| option.clone().hide(true)));
        command.mut_subcommands(|inner| hide(inner, &name, globals))
    }
    let globals: Vec<_> = root.get_arguments().filter(|option| option.is_global_set()).cloned().collect();
    root.mut_subcommands(|command| hide(command, "", &globals))
}

/// Ignores an option's environment variable if it is empty, so that `NAME= command` unsets the option.
///
/// An empty endpoint variable is kept, and is rejected when it is used. Ignoring it would send a command that was meant
/// for an emulator to AWS.
pub(crate) fn without_empty_variable(option: Arg) -> Arg {
    let is_empty = option.get_env().and_then(env::var_os).is_some_and(|value| value.is_empty());
    if is_empty && !option.get_id().as_str().ends_with("endpoint") { option.env(None::<&str>) } else { option }
}

/// The reason why an option that the command normally uses has no effect in combination with the other options.
struct IneffectiveOption {
    reason: &'static str,
    /// Whether the ignored option refers to different leases than the command will operate on.
    selects_other_leases: bool,
}

/// Returns why the other options make the option with the clap id `option` ineffective, or `None` if it takes effect.
fn check_ineffective(command: &str, option: &str, matches: &ArgMatches) -> Option<IneffectiveOption> {
    let source = |id: &str| matches.value_source(id).filter(|source| *source != ValueSource::DefaultValue);
    let has = |id: &str| source(id).is_some();
    let has_operands = || matches.subcommand().is_some_and(|(_, inner)| inner.contains_id("streams"));
    let (reason, selects_other_leases) = match (command, option) {
        ("serve", "stream") if has_operands() => ("its operands name the streams", false),
        ("streams", "postgres" | "dynamodb_endpoint") if !has("table") => ("no --table is given", false),
        (_, "consumer") if command != "redrive" && (has("kcl") || has("kcl_stream")) => {
            ("a table of the KCL has one consumer, which --table selects", true)
        }
        (_, "dynamodb_endpoint") => match source("postgres")? {
            ValueSource::CommandLine => ("--postgres selects a table in PostgreSQL", false),
            _ => ("KINESIS_STREAM_POSTGRES selects a table in PostgreSQL", true),
        },
        _ => return None,
    };
    Some(IneffectiveOption { reason, selects_other_leases })
}

/// Returns a warning for each global option on the command line that has no effect. Fails if ignoring an option would
/// make `reset` or `release` modify different leases than the user meant.
pub(crate) fn ignored_option_warnings(root: &Command, matches: &ArgMatches) -> Result<Vec<String>, clap::Error> {
    let commands = iter::successors(matches.subcommand(), |(_, matches)| matches.subcommand());
    let command = commands.map(|(name, _)| name).collect::<Vec<_>>().join(" ");
    let is_typed = |option: &&Arg| matches.value_source(option.get_id().as_str()) == Some(ValueSource::CommandLine);
    let mut warnings = Vec::new();
    for option in root.get_arguments().filter(|option| option.is_global_set()).filter(is_typed) {
        let (id, name) = (option.get_id().as_str(), option.get_long().unwrap_or_default());
        if !command_uses_option(&command, id) {
            warnings.push(format!("note: `{command}` ignores --{name}"));
        } else if let Some(IneffectiveOption { reason, selects_other_leases }) =
            check_ineffective(&command, id, matches)
        {
            if selects_other_leases && matches!(command.as_str(), "reset" | "release") {
                let problem = format!(
                    "--{name} has no effect, because {reason}. Nothing was changed. If you mean that table, leave out \
                     --{name}"
                );
                return Err(clap::Error::raw(ErrorKind::ArgumentConflict, problem));
            }
            warnings.push(format!("note: `{command}` ignores --{name}, because {reason}"));
        }
    }
    Ok(warnings)
}
