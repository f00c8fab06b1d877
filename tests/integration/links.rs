//! The links of the manual: each relative link leads to a file and a heading, and each page that the code names exists.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd};
use walkdir::WalkDir;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// The files of the repository with one of these extensions, and their text.
fn files(extensions: &[&str]) -> Vec<(PathBuf, String)> {
    let is_source = |name: &str| ![".git", "target", "node_modules"].contains(&name);
    let entries = WalkDir::new(ROOT).min_depth(1).into_iter();
    entries
        .filter_entry(|entry| entry.file_name().to_str().is_some_and(is_source))
        .map(|entry| entry.unwrap().into_path())
        .filter(|path| extensions.iter().any(|extension| path.extension() == Some(extension.as_ref())))
        .map(|path| (path.clone(), fs::read_to_string(path).unwrap()))
        .collect()
}

fn events(page: &str) -> Parser<'_> {
    Parser::new_ext(page, Options::ENABLE_TABLES)
}

/// The anchors that GitHub gives to the headings of a page. It numbers those that repeat.
fn anchors(page: &str) -> BTreeSet<String> {
    let (mut anchors, mut repeats, mut text) = (BTreeSet::new(), BTreeMap::new(), String::new());
    for event in events(page) {
        match event {
            Event::Start(Tag::Heading { .. }) => text.clear(),
            Event::Text(part) | Event::Code(part) => text.push_str(&part),
            Event::End(TagEnd::Heading(_)) => {
                let mut anchor = text.to_lowercase().replace(' ', "-");
                anchor.retain(|letter| letter.is_alphanumeric() || "-_".contains(letter));
                let repeat = *repeats.entry(anchor.clone()).and_modify(|count| *count += 1).or_insert(0);
                anchors.insert(if repeat == 0 { anchor } else { format!("{anchor}-{repeat}") });
            }
            _ => {}
        }
    }
    anchors
}

/// The targets of the links and images of a page that have no scheme.
fn relative_links(page: &str) -> Vec<String> {
    let targets = events(page).filter_map(|event| match event {
        Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. }) => Some(dest_url.into_string()),
        _ => None,
    });
    targets.filter(|target| !target.contains(':')).collect()
}

/// Whether a link on this page leads to a file, and to a heading of it if it names one.
fn resolves(page: &Path, link: &str) -> bool {
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = if file.is_empty() { page.to_owned() } else { page.with_file_name(file) };
    if anchor.is_empty() {
        return target.exists();
    }
    fs::read_to_string(target).is_ok_and(|text| anchors(&text).contains(anchor))
}

/// Each `docs/NAME.md` in a text, if the name is in lower case.
fn named_pages(text: &str) -> impl Iterator<Item = &str> {
    let is_path = |letter: char| letter.is_ascii_lowercase() || letter.is_ascii_digit() || "/-_".contains(letter);
    text.match_indices("docs/").filter_map(move |(start, _)| {
        let after = text[start..].trim_start_matches(is_path).strip_prefix(".md")?;
        Some(&text[start..text.len() - after.len()])
    })
}

#[test]
fn every_relative_link_leads_to_a_file_and_a_heading() {
    let pages = files(&["md"]);
    let links = pages.iter().flat_map(|(path, text)| relative_links(text).into_iter().map(move |link| (path, link)));
    let (sound, broken): (Vec<_>, Vec<_>) = links.partition(|(path, link)| resolves(path, link));
    assert!(broken.is_empty(), "broken links: {broken:#?}");
    assert!(sound.iter().any(|(_, link)| link.contains('#')), "no link to a heading was found");
}

#[test]
fn every_page_that_a_source_file_names_exists() {
    let sources = files(&["rs", "toml", "yml"]);
    let names = sources.iter().flat_map(|(path, text)| named_pages(text).map(move |page| (path, page)));
    let (found, missing): (Vec<_>, Vec<_>) = names.partition(|(_, page)| Path::new(ROOT).join(page).is_file());
    assert!(missing.is_empty(), "missing pages: {missing:#?}");
    assert!(!found.is_empty(), "no name of a page was found");
}

#[test]
fn every_page_with_a_program_is_a_doc_test_and_hides_no_line() {
    let crate_root = include_str!("../../src/lib.rs");
    let docs = Path::new(ROOT).join("docs");
    for (path, text) in files(&["md"]) {
        let programs: Vec<&str> = text.split("```rust").skip(1).filter_map(|rest| rest.split("```").next()).collect();
        let hidden = programs.iter().flat_map(|code| code.lines()).find(|line| line.trim_start().starts_with("# "));
        assert_eq!(hidden, None, "{} shows a line that only rustdoc hides", path.display());
        if let (Ok(name), false) = (path.strip_prefix(&docs), programs.is_empty()) {
            let include = format!("include_str!(\"../docs/{}\")", name.display());
            assert!(crate_root.contains(&include), "src/lib.rs lacks {include}");
        }
    }
}
