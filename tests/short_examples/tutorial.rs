//! Follows `docs/tutorial.md` as a reader does. The page is the script:
//!
//! - "terminal N" in the prose selects a terminal, and "Ctrl-C in terminal N" interrupts its command.
//! - A `rust` block is the program that `cargo run` runs from then on, or with `ignore` an excerpt of it. A `diff`
//!   block changes the program. Empty lines separate its hunks.
//! - A `sh` block is a command for the selected terminal.
//! - A `text` block has lines that the selected terminal must print, in any order. `…` matches any text. Apart from
//!   the log, a command must print nothing else.

use std::{
    collections::BTreeMap,
    env,
    fs::File,
    path::{Path, PathBuf},
    process::{ExitStatus, Stdio},
};

use rustix::process::Signal;
use tokio::process::{Child, Command};

use crate::{
    process::{Folder, ended, eventually, stop},
    text::edited,
};

const TUTORIAL: &str = include_str!("../../docs/tutorial.md");

/// The programs in the example `tutorial`, in the order of the page.
pub(crate) const PROGRAMS: [(&str, &str); 6] = [
    ("read", include_str!("../../examples/tutorial/read.rs")),
    ("decode", include_str!("../../examples/tutorial/decode.rs")),
    ("retry", include_str!("../../examples/tutorial/retry.rs")),
    ("dead_letters", include_str!("../../examples/tutorial/dead_letters.rs")),
    ("checkpoints", include_str!("../../examples/tutorial/checkpoints.rs")),
    ("exactly_once", include_str!("../../examples/tutorial/exactly_once.rs")),
];

enum Step {
    Select(u32),
    Interrupt,
    Program { tag: &'static str, text: &'static str },
    Run(&'static str),
    Expect(&'static str),
}

fn steps() -> Vec<Step> {
    let mut steps = Vec::new();
    for (index, text) in TUTORIAL.split("```").enumerate() {
        if index % 2 == 0 {
            let words: Vec<&str> = text.split_whitespace().collect();
            for window in words.windows(4).filter(|window| window[2] == "terminal") {
                steps.extend(window[3].trim_end_matches(['.', ',', ':']).parse().map(Step::Select));
                steps.extend((window[..2] == ["Ctrl-C", "in"]).then_some(Step::Interrupt));
            }
            continue;
        }
        match text.split_once('\n').unwrap() {
            // The build of the workspace takes the place of the installation and of the reader's project.
            ("sh", commands) if commands.starts_with("cargo install") => {}
            ("toml", _) => {}
            ("sh", command) => steps.push(Step::Run(command)),
            ("text", lines) => steps.push(Step::Expect(lines)),
            (tag @ ("rust,no_run" | "rust,ignore" | "diff"), text) => steps.push(Step::Program { tag, text }),
            (tag, _) => panic!("the tutorial has a block with the unknown tag {tag:?}"),
        }
    }
    steps
}

/// The program after the changes of a `diff` block.
fn patched(program: &str, diff: &str) -> String {
    diff.split("\n\n").fold(program.to_owned(), |program, hunk| {
        let side = |sign| hunk.lines().filter_map(|line| line.strip_prefix([' ', sign])).collect::<Vec<_>>().join("\n");
        edited(&program, &[(&side('-'), &side('+'))])
    })
}

/// Whether a line is the pattern, in which `…` stands for any text. The emulator may listen on any port.
fn matches(pattern: &str, line: &str) -> bool {
    let pattern = pattern.replace("127.0.0.1:4567", "127.0.0.1:…");
    match pattern.split_once('…') {
        None => pattern == line,
        Some((start, rest)) => line
            .strip_prefix(start)
            .is_some_and(|line| (0..=line.len()).filter_map(|cut| line.get(cut..)).any(|end| matches(rest, end))),
    }
}

fn is_log(line: &str) -> bool {
    matches!(line.split_whitespace().nth(1), Some("INFO" | "WARN"))
}

/// The latest command of a terminal.
struct Job {
    command: &'static str,
    process: Child,
    output: Output,
}

struct Output {
    file: String,
    /// The lines that the page has shown of this output so far.
    shown: Vec<&'static str>,
}

impl Output {
    /// Returns the lines that only the page has, and the lines besides the log that only the command has printed.
    fn differences(&self, folder: &Folder) -> (Vec<&'static str>, Vec<String>) {
        let (mut missing, mut printed) = (Vec::new(), folder.lines(&self.file));
        for pattern in &self.shown {
            match printed.iter().position(|line| matches(pattern, line)) {
                Some(found) => drop(printed.remove(found)),
                None => missing.push(*pattern),
            }
        }
        printed.retain(|line| !is_log(line));
        (missing, printed)
    }

    fn check_end(&self, folder: &Folder, command: &str, status: ExitStatus) {
        assert_eq!(self.differences(folder), (vec![], vec![]), "the page and the output of {command} differ");
        assert_eq!(status.success(), !command.contains("crash"), "{command} ended with {status}");
    }
}

impl Job {
    async fn expect(&mut self, folder: &Folder, lines: &'static str) {
        self.output.shown.extend(lines.lines());
        let is_decided = async || {
            let (missing, unexpected) = self.output.differences(folder);
            missing.is_empty() || !unexpected.is_empty()
        };
        eventually(&format!("{} has printed\n{lines}", self.command), is_decided).await;
        let differences = self.output.differences(folder);
        assert_eq!(differences, (vec![], vec![]), "the page and the output of {} differ", self.command);
    }

    async fn finish(self, folder: &Folder) {
        self.output.check_end(folder, self.command, ended(self.process).await);
    }

    async fn interrupt(self, folder: &Folder) {
        self.output.check_end(folder, self.command, stop(self.process, Signal::INT).await);
    }
}

/// The folder in which Cargo puts the tool, such as `target/debug`.
fn binaries() -> PathBuf {
    env::current_exe().unwrap().parent().and_then(Path::parent).unwrap().to_owned()
}

/// The process for a command of the page. A command that gets a signal runs without a shell in between.
fn process(command: &str, program: &str) -> Command {
    let tool = binaries().join("kinesis-stream");
    assert!(tool.exists(), "{} is missing: run `cargo build --workspace --bins`", tool.display());
    let mut process;
    match command.split_whitespace().collect::<Vec<_>>().as_slice() {
        ["cargo", "run", arguments @ ..] => {
            process = Command::new(binaries().join("examples/tutorial"));
            process.arg(program).args(arguments.iter().skip_while(|argument| **argument == "--"));
        }
        ["kinesis-stream", "serve", arguments @ ..] => {
            process = Command::new(tool);
            process.arg("serve").args(arguments).args(["--port", "0"]);
        }
        _ => {
            process = Command::new("/bin/sh");
            process.args(["-ec", command]);
        }
    }
    process.env_clear().env("PATH", binaries()).env("NO_COLOR", "1").stdin(Stdio::null()).kill_on_drop(true);
    process
}

#[test]
fn the_tutorial_prints_the_programs_that_its_test_runs() {
    let mut programs = PROGRAMS.into_iter();
    let mut previous = "";
    for step in steps() {
        let Step::Program { tag, text } = step else { continue };
        let (name, code) = programs.next().expect("an example has the program");
        match tag {
            "diff" => assert_eq!(patched(previous, text), code),
            "rust,ignore" => assert!(code.contains(text), "{name} lacks its excerpt"),
            _ => assert_eq!(text, code),
        }
        assert!(text == code || TUTORIAL.contains(&format!("(../examples/tutorial/{name}.rs)")), "no link to {name}");
        previous = code;
    }
    assert_eq!(programs.next(), None);
}

#[test]
fn only_an_ellipsis_matches_other_text() {
    assert!(matches("order …: shipped 3 items to …", "order 7: shipped 3 items to alice"));
    assert!(!matches("order …: shipped 3 items to …", "order 7: shipped 4 items to alice"));
    assert!(!matches("order 7", "order 7: shipped"));
}

#[tokio::test]
#[ignore = "needs `cargo build --workspace --bins --examples`"]
async fn each_command_of_the_tutorial_prints_what_the_page_shows() {
    let (folder, mut jobs) = (Folder::new(), BTreeMap::<u32, Job>::new());
    let (mut terminal, mut program, mut exports) = (0, "", Vec::new());
    let mut programs = PROGRAMS.into_iter();
    for (number, step) in steps().into_iter().enumerate() {
        match step {
            Step::Select(selected) => terminal = selected,
            Step::Interrupt => jobs.remove(&terminal).expect("a command runs").interrupt(&folder).await,
            Step::Program { .. } => program = programs.next().expect("an example has it").0,
            Step::Run(command) => {
                if let Some(previous) = jobs.remove(&terminal) {
                    previous.finish(&folder).await;
                }
                assert!(terminal == 1 || !exports.is_empty(), "{command} would not use the emulator");
                let output = Output { file: format!("{number}-terminal-{terminal}"), shown: Vec::new() };
                let file = File::create(folder.0.join(&output.file)).unwrap();
                let mut process = process(command, program);
                process.envs(exports.clone()).env("HOME", &folder.0).current_dir(&folder.0);
                let process = process.stdout(file.try_clone().unwrap()).stderr(file).spawn().unwrap();
                jobs.insert(terminal, Job { command, process, output });
            }
            Step::Expect(lines) => {
                let job = jobs.get_mut(&terminal).expect("a command runs");
                job.expect(&folder, lines).await;
                let printed = folder.lines(&job.output.file);
                let variables = printed.iter().filter_map(|line| line.strip_prefix("export ")?.split_once('='));
                exports.extend(variables.map(|(name, value)| (name.to_owned(), value.to_owned())));
            }
        }
    }
    for job in jobs.into_values() {
        job.finish(&folder).await;
    }
    assert_eq!(program, "exactly_once", "the test has not reached the last step");
}
