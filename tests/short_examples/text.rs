//! What a user copies: the code, and the dependency lines in its head comment.

use std::collections::BTreeSet;

const BATCHES: &str = include_str!("../../examples/batches.rs");
const QUICKSTART: &str = include_str!("../../examples/quickstart.rs");
const PAGER: &str = include_str!("../../examples/pager.rs");
const NIGHTLY: &str = include_str!("../../examples/nightly.rs");
const EXAMPLES: [(&str, &str); 14] = [
    ("batches", BATCHES),
    ("quickstart", QUICKSTART),
    ("pager", PAGER),
    ("glue", include_str!("../../examples/glue.rs")),
    ("logs_to_files", include_str!("../../examples/logs_to_files.rs")),
    ("mysql", include_str!("../../examples/mysql.rs")),
    ("nightly", NIGHTLY),
    ("postgres", include_str!("../../examples/postgres.rs")),
    ("sqlite", include_str!("../../examples/sqlite.rs")),
    ("sqlx", include_str!("../../examples/sqlx.rs")),
    ("state", include_str!("../../examples/state.rs")),
    ("http_publisher", include_str!("../../examples/http_publisher.rs")),
    ("traced_consumer", include_str!("../../examples/traced_consumer.rs")),
    ("webhook", include_str!("../../examples/webhook.rs")),
];

/// The lines of the first code block with this tag.
fn block<'a>(text: &'a str, tag: &str) -> Vec<&'a str> {
    let lines = text.lines().map(|line| line.strip_prefix("//! ").unwrap_or(line));
    lines.skip_while(|line| line.strip_prefix("```") != Some(tag)).skip(1).take_while(|line| *line != "```").collect()
}

/// The names of the crates in lines of a manifest, as code spells them.
fn crates<'a>(lines: impl IntoIterator<Item = &'a str>) -> BTreeSet<String> {
    let keys = lines.into_iter().filter_map(|line| Some(line.split_once(" = ")?.0));
    keys.map(|key| key.trim_end_matches(".workspace").replace('-', "_")).collect()
}

/// The crates that an example names, out of the dependencies of the library and of the examples.
fn imports(example: &str) -> BTreeSet<String> {
    let manifests = [
        include_str!("../../Cargo.toml"),
        include_str!("../../examples/Cargo.toml"),
        include_str!("../../examples/stores/Cargo.toml"),
    ];
    let tables = manifests.into_iter().flat_map(|manifest| manifest.split("\n["));
    let tables = tables.filter(|table| table.starts_with("dependencies]") || table.starts_with("dev-dependencies]"));
    // These manifests lack the clients of the examples that are built only as copies.
    let clients = ["apache-avro = ", "aws-sdk-glue = ", "mysql_async = ", "reqwest = ", "sqlx = "];
    let available = crates(tables.flat_map(str::lines).chain(clients));
    let code: Vec<&str> = example.lines().filter(|line| !line.trim_start().starts_with("//")).collect();
    let mut named = BTreeSet::new();
    for statement in code.join(" ").split(';') {
        let words = statement.split(|letter: char| !letter.is_alphanumeric() && !"_:".contains(letter));
        let mut words = words.filter(|word| !word.is_empty()).peekable();
        if words.next_if_eq(&"use").is_some() {
            // The paths in its braces are modules and re-exports.
            named.extend(words.next().and_then(|path| path.split("::").next()).map(str::to_owned));
        } else {
            named.extend(words.filter_map(|path| Some(path.split_once("::")?.0.to_owned())));
        }
    }
    &named & &available
}

/// An example without its head comment.
fn code(example: &str) -> &str {
    example.split_once("\n\n").unwrap().1
}

/// The program with each old text, which it must have once, replaced by the new one.
pub(crate) fn edited(program: &str, edits: &[(&str, &str)]) -> String {
    edits.iter().fold(program.to_owned(), |program, (old, new)| {
        assert_eq!(program.matches(old).count(), 1, "{old}");
        program.replace(old, new)
    })
}

/// The program without the lines by which a test causes trouble.
fn untroubled(program: &str) -> String {
    program.split_inclusive('\n').filter(|line| !line.contains("trouble::")).collect()
}

#[test]
fn the_readme_shows_three_examples_and_their_dependencies() {
    let readme = include_str!("../../README.md");
    let shown: Vec<_> = readme.match_indices("```rust").map(|(at, _)| block(&readme[at..], "rust,no_run")).collect();
    assert_eq!(shown[..3], [BATCHES, QUICKSTART, PAGER].map(|example| code(example).lines().collect::<Vec<_>>()));
    let imported: BTreeSet<String> = shown.iter().flat_map(|program| imports(&program.join("\n"))).collect();
    assert_eq!(imported, crates(block(readme, "toml")));
    assert_eq!(block(readme, "toml"), [vec!["[dependencies]"], block(PAGER, "toml")].concat());
    for needed in block(QUICKSTART, "toml") {
        // The README may add features to a dependency.
        let needed = needed.trim_end_matches([']', ' ', '}']);
        assert!(block(readme, "toml").iter().any(|line| line.starts_with(needed)), "the README lacks {needed}");
    }
}

#[test]
fn the_guide_on_jobs_shows_the_nightly_example() {
    assert_eq!(block(include_str!("../../docs/jobs.md"), "rust,no_run"), code(NIGHTLY).lines().collect::<Vec<_>>());
}

#[test]
fn the_front_page_of_the_crate_shows_the_first_two_programs_of_the_readme_without_a_lease_table() {
    // The page has to compile without the feature `dynamodb`.
    let in_memory = [
        ("{DynamoDbLeaseStore, prelude::*}", "prelude::*"),
        ("    let leases = DynamoDbLeaseStore::new(\"leases\")?;\n", ""),
        (".lease_store(leases)", ""),
        (".remember_acks()", ""),
    ];
    let pipeline = edited(QUICKSTART, &in_memory);
    let lines = include_str!("../../src/lib.rs").lines().map_while(|line| line.strip_prefix("//!"));
    let page = lines.map(|line| line.strip_prefix(' ').unwrap_or(line)).collect::<Vec<_>>().join("\n");
    let shown: Vec<_> = page.match_indices("```no_run").map(|(at, _)| block(&page[at..], "no_run")).collect();
    assert_eq!(shown[..2], [BATCHES, &pipeline].map(|example| code(example).lines().collect::<Vec<_>>()));
}

#[test]
fn the_pipeline_on_the_paused_clock_is_the_readmes_with_a_client() {
    let pipeline = &QUICKSTART[QUICKSTART.find("let consumed").unwrap()..QUICKSTART.find("broker.shutdown").unwrap()];
    let with_client = edited(pipeline, &[("look_up(", "client.look_up("), ("write(&", "client.write(&")]);
    let words = |text: &str| text.split_whitespace().collect::<String>();
    assert!(words(include_str!("pipeline.rs")).contains(&words(&with_client)));
}

#[test]
fn the_troubled_pager_is_the_readmes_program_with_a_panic() {
    let panic = "    assert!(quake.payload().place != \"Atlantis\", \"no such place\");\n";
    assert_eq!(edited(&untroubled(code(include_str!("troubled_pager.rs"))), &[(panic, "")]), code(PAGER));
}

#[test]
fn the_troubled_quickstart_is_the_readmes_pipeline() {
    assert_eq!(untroubled(code(include_str!("troubled_quickstart.rs"))), code(QUICKSTART));
}

#[test]
fn the_main_function_of_the_pager_has_at_most_12_lines() {
    assert!(PAGER.lines().skip_while(|line| !line.starts_with("async fn main")).count() <= 12);
}

#[test]
fn the_tutorial_lists_the_crates_that_its_programs_import() {
    let imported: BTreeSet<String> = crate::tutorial::PROGRAMS.iter().flat_map(|(_, code)| imports(code)).collect();
    assert_eq!(imported, crates(block(include_str!("../../docs/tutorial.md"), "toml")));
}

#[test]
fn each_lists_the_crates_that_it_imports() {
    for (name, example) in EXAMPLES {
        let listed = crates(block(example, "toml"));
        assert_eq!(imports(example), listed, "{name}");
        assert!(!listed.contains("kinesis_stream_support"), "{name} needs a crate that is not published");
    }
}

#[test]
fn imports_are_found_in_paths_and_attributes_but_not_in_comments_or_re_exports() {
    let example = "use kinesis_stream::{prelude::*, tokio_postgres::Row};\nuse bytes as b;\n// axum::serve\n\
                   #[derive(serde::Deserialize)] struct A(std::fs::File, futures::never::Never);";
    assert_eq!(Vec::from_iter(imports(example)), ["bytes", "futures", "kinesis_stream", "serde"]);
}

#[test]
fn each_program_has_at_most_80_lines_apart_from_its_database_its_errors_and_its_schema_parser() {
    for (name, example) in EXAMPLES {
        let example = example.split("#[tokio::test").next().unwrap();
        let lines_of =
            |item| example.lines().skip_while(move |line| !line.starts_with(item)).take_while(|line| *line != "}");
        let [database, errors, parser] =
            ["impl SinkDatabase", "fn fault_of", "mod java_schema"].map(|item| lines_of(item).count());
        assert!(database <= 50 && errors <= 20 && parser <= 65, "{name}");
        assert!(example.lines().count() - database - errors - parser <= 80, "{name}");
    }
}
