//! The layering of the crate: every module imports only from lower layers, so there are no cycles.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

/// The folders of the crate, the lowest first, as in ARCHITECTURE.md.
const ORDER: &[&str] = &[
    "util",
    "types",
    "error",
    "budget",
    "wire",
    "payload",
    "position",
    "config",
    "status",
    "cloudwatch",
    "aws",
    "kinesis",
    "postgres",
    "lease",
    "state",
    "connection",
    "dead_letters",
    "reading",
    "delivery",
    "coordination",
    "publishing",
    "telemetry",
    "subscription",
    "adapters",
    "glue_schemas",
    "archive",
    "database",
    "postgres_sink",
    "contract",
    "broker",
    "testing",
    "prelude",
    "fuzzing",
];

fn sources(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let files = entries.flat_map(|path| if path.is_dir() { sources(&path) } else { vec![path] });
    files.filter(|file| file.extension().is_some_and(|ending| ending == "rs")).collect()
}

/// The top-level module of a file.
fn module(file: &Path, src: &Path) -> String {
    let first = file.strip_prefix(src).unwrap().components().next().unwrap();
    Path::new(&first).with_extension("").to_string_lossy().into_owned()
}

/// The top-level modules that a file imports with `use crate::`, except in tests.
fn imports(text: &str) -> BTreeSet<String> {
    let code = text.split("#[cfg(test)]\nmod tests").next().unwrap();
    let mut found = BTreeSet::new();
    for import in code.split("\nuse crate::").skip(1).map(|rest| rest.split(';').next().unwrap()) {
        let Some(group) = import.strip_prefix('{') else {
            found.insert(import.split("::").next().unwrap().trim().to_owned());
            continue;
        };
        let mut depth = 0;
        let mut name = String::new();
        for letter in group.chars() {
            match letter {
                '{' => depth += 1,
                '}' => depth -= 1,
                ',' if depth == 0 => {
                    found.insert(name.split("::").next().unwrap().trim().to_owned());
                    name.clear();
                }
                _ if depth == 0 => name.push(letter),
                _ => {}
            }
        }
        found.insert(name.split("::").next().unwrap().trim().to_owned());
    }
    found.into_iter().filter(|name| ORDER.contains(&name.as_str())).collect()
}

/// The modules of the engine. Holders of records reach them through `delivery::step`.
const ENGINE: &[&str] = &["budget", "state", "reading", "coordination", "dead_letters", "kinesis", "lease"];

/// The modules of the engine that a file names in any path, and its calls that return the state of a subscription.
fn engine_paths(text: &str) -> Vec<&'static str> {
    let code = text.lines().filter(|line| !line.trim_start().starts_with("//")).collect::<Vec<_>>().join("\n");
    let words: Vec<&str> = code.split(|letter: char| !letter.is_alphanumeric() && !"_:".contains(letter)).collect();
    let is_module = |path: &str, module: &str| path.contains("::") && path.split("::").any(|part| part == module);
    let named = ENGINE.iter().copied().filter(|module| words.iter().any(|path| is_module(path, module)));
    named.chain(code.contains(".context()").then_some("context()")).collect()
}

/// The files of the adapters and the sinks.
fn holders() -> Vec<PathBuf> {
    let src = Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("src");
    let mut holders = sources(&src);
    holders.retain(|file| ["adapters", "archive", "database", "postgres_sink"].contains(&module(file, &src).as_str()));
    assert!(holders.len() > 20, "{holders:?}");
    holders
}

#[test]
fn holders_of_records_know_nothing_of_the_engine() {
    assert_eq!(
        engine_paths("use crate::{\n    budget::Bytes,\n};\nfn f(_: crate::state::Shard) {}"),
        ["budget", "state"]
    );
    assert_eq!(engine_paths("// state::Shard\nlet state = source.context();"), ["context()"]);
    for file in holders() {
        assert_eq!(engine_paths(&fs::read_to_string(&file).unwrap()), [""; 0], "{}", file.display());
    }
}

/// What a step would need in order to find its subscriptions or to hold them back by itself.
const BEHIND_THE_INPUT: &[&str] = &["SourceSubscription", "HoldBack", "StepRegistration", "thread_local"];

#[test]
fn steps_reach_their_subscriptions_only_through_their_input() {
    for file in holders() {
        let mut text = fs::read_to_string(&file).unwrap();
        if file.ends_with("calls/handler_error.rs") {
            // This one thread-local carries only the meaning of an error.
            text = text.replacen("thread_local", "", 1);
        }
        let named: Vec<_> = BEHIND_THE_INPUT.iter().filter(|name| text.contains(**name)).collect();
        assert!(named.is_empty(), "{} names {named:?}: use `StepInput`", file.display());
    }
}

#[test]
fn every_module_imports_only_from_lower_layers() {
    let src = Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("src");
    let rank = |name: &str| ORDER.iter().position(|module| *module == name);
    let mut upwards = Vec::new();
    for file in sources(&src).into_iter().filter(|file| !file.ends_with("lib.rs")) {
        let own = module(&file, &src);
        let own_rank = rank(&own).unwrap_or_else(|| panic!("{own} has no place in the order"));
        let above = imports(&fs::read_to_string(&file).unwrap());
        upwards.extend(
            above.into_iter().filter(|name| rank(name) > Some(own_rank)).map(|name| format!("{own} -> {name}")),
        );
    }
    assert_eq!(upwards, Vec::<String>::new());
}
