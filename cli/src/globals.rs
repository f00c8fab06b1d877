//! Which command uses which global option: pure.
//!
//! Released command lines pass any of them to any command. So one that a command does not use is still accepted, but is
//! hidden in its help, and is named on stderr if it was typed.

use std::iter;

use clap::{Arg, ArgMatches, Command, parser::ValueSource};

/// Whether a command, such as `lag` or `demo lag`, uses the option with this id.
fn uses(command: &str, option: &str) -> bool {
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

/// Hides in each command the global options that it does not use.
pub(crate) fn hide_unused(root: Command) -> Command {
    fn hide(command: Command, above: &str, globals: &[Arg]) -> Command {
        let name = format!("{above} {}", command.get_name()).trim_start().to_owned();
        let unused = globals.iter().filter(|option| !uses(&name, option.get_id().as_str()));
        let command = command.args(unused.map(|option| option.clone().hide(true)));
        command.mut_subcommands(|inner| hide(inner, &name, globals))
    }
    let globals: Vec<_> = root.get_arguments().filter(|option| option.is_global_set()).cloned().collect();
    root.mut_subcommands(|command| hide(command, "", &globals))
}

/// A line for each option that was typed and has no effect.
pub(crate) fn notes(root: &Command, matches: &ArgMatches) -> Vec<String> {
    let commands = iter::successors(matches.subcommand(), |(_, matches)| matches.subcommand());
    let command = commands.map(|(name, _)| name).collect::<Vec<_>>().join(" ");
    let is_ignored = |option: &&Arg| {
        let id = option.get_id().as_str();
        option.is_global_set() && matches.value_source(id) == Some(ValueSource::CommandLine) && !uses(&command, id)
    };
    let ignored = root.get_arguments().filter(is_ignored).filter_map(Arg::get_long);
    ignored.map(|option| format!("note: `{command}` ignores --{option}")).collect()
}
