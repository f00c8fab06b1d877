//! The layering of the crate: every module imports only from lower layers, so there are no cycles.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

/// The layers of the crate, the lowest first, as in ARCHITECTURE.md.
const ORDER: &[&str] = &[
    "util",
    "types",
    "error",
    "payload",
    "position",
    "config",
    "monitoring::status",
    "monitoring::cloudwatch",
    "client::wire",
    "client::aws",
    "client::kinesis",
    "client::postgres",
    "lease",
    "engine::budget",
    "engine::state",
    "engine::connection",
    "engine::telemetry",
    "engine::sink_check",
    "engine::dead_letters",
    "engine::reading",
    "engine::coordination",
    "delivery",
    "publishing",
    "stats",
    "subscription",
    "adapters",
    "sinks::archive",
    "sinks::database",
    "sinks::postgres",
    "contract",
    "broker",
    "testing",
    "prelude",
    "fuzzing",
];

/// The files that only declare the layers below them.
const INDEXES: &[&str] = &["lib", "monitoring", "client", "engine", "sinks"];

fn sources(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let files = entries.flat_map(|path| if path.is_dir() { sources(&path) } else { vec![path] });
    files.filter(|file| file.extension().is_some_and(|ending| ending == "rs")).collect()
}

fn module_path(file: &Path, src: &Path) -> String {
    let path = file.strip_prefix(src).unwrap().with_extension("");
    path.iter().map(|part| part.to_str().unwrap()).collect::<Vec<_>>().join("::")
}

/// The place in [`ORDER`] of the layer that a path is in.
fn rank(path: &str) -> Option<usize> {
    ORDER.iter().position(|layer| format!("{path}::").starts_with(&format!("{layer}::")))
}

/// The paths that a file imports with `use crate::`, except in tests.
fn imports(text: &str) -> BTreeSet<String> {
    let code = text.split("#[cfg(test)]\nmod tests").next().unwrap();
    let mut found = BTreeSet::new();
    for import in code.split("\nuse crate::").skip(1).map(|rest| rest.split_inclusive(';').next().unwrap()) {
        let mut groups = Vec::new();
        for piece in import.split_inclusive(['{', '}', ',', ';']) {
            let (name, end) = piece.split_at(piece.len() - 1);
            match (name.trim(), end) {
                (group, "{") => groups.push(group),
                ("", _) => {}
                (name, _) => found.extend([groups.concat() + name]),
            }
            if end == "}" {
                groups.pop();
            }
        }
    }
    found
}

/// The modules of the engine. Holders of records reach them through `delivery::step`.
const ENGINE: &[&str] = &["engine", "kinesis", "lease"];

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
    holders.retain(|file| ["adapters", "sinks"].iter().any(|folder| module_path(file, &src).starts_with(folder)));
    assert!(holders.len() > 20, "{holders:?}");
    holders
}

#[test]
fn holders_of_records_know_nothing_of_the_engine() {
    assert_eq!(
        engine_paths("use crate::{\n    engine::budget::Bytes,\n};\nfn f(_: crate::lease::Take) {}"),
        ["engine", "lease"]
    );
    assert_eq!(engine_paths("// engine::state::Shard\nlet state = source.context();"), ["context()"]);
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
    assert_eq!(
        imports("\nuse crate::{\n    client::{aws, kinesis::{A, B}},\n    util::C,\n};\nuse crate::lease;"),
        ["client::aws", "client::kinesis::A", "client::kinesis::B", "lease", "util::C"].map(String::from).into()
    );
    let mut upwards = Vec::new();
    for file in sources(&src) {
        let own = module_path(&file, &src);
        if INDEXES.contains(&own.as_str()) {
            continue;
        }
        let own_rank = rank(&own).unwrap_or_else(|| panic!("{own} has no place in the order"));
        let above = imports(&fs::read_to_string(&file).unwrap()).into_iter().filter(|path| rank(path) > Some(own_rank));
        upwards.extend(above.map(|path| format!("{own} -> {path}")));
    }
    assert_eq!(upwards, Vec::<String>::new());
}

#[test]
fn the_files_of_delivery_import_each_other_in_no_circle() {
    let src = Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("src");
    let module = |path: &str| path.strip_prefix("delivery::")?.split("::").next().map(str::to_owned);
    let mut edges = BTreeSet::new();
    for file in sources(&src.join("delivery")) {
        let own = module(&module_path(&file, &src)).unwrap();
        let imported = imports(&fs::read_to_string(&file).unwrap());
        let others = imported.iter().filter_map(|path| module(path)).filter(|other| *other != own);
        edges.extend(others.map(|other| (own.clone(), other)));
    }
    assert!(edges.len() > 30, "{edges:?}");
    // No circle goes through a module that imports nothing.
    while let Some(leaf) = edges.iter().map(|(_, to)| to).find(|to| edges.iter().all(|(from, _)| from != *to)).cloned()
    {
        edges.retain(|(_, to)| *to != leaf);
    }
    assert_eq!(edges, BTreeSet::new());
}
