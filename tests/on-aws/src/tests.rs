//! The tests of this repository that can run on any server: builds them, lists them, and runs each in a process.

use std::{
    env,
    path::{Path, PathBuf},
    process::Stdio,
};

use anyhow::{Context, ensure};
use kinesis_stream_testing::{DYNAMODB_VARIABLE, ENDPOINT_VARIABLE, PREFIX_VARIABLE};
use serde_json::Value;
use tokio::process::Command;

use crate::action::PREFIX;

/// The name of the registered consumer, if a suite reads by enhanced fan-out.
const FAN_OUT: (&str, &str) = ("KINESIS_STREAM_FAN_OUT", "on-aws");

/// Has the tests read no faster than AWS allows.
const LIMITS: (&str, &str) = ("KINESIS_STREAM_LIMITS", "aws");

/// A module of the integration tests, and how it reads.
struct Suite {
    name: &'static str,
    module: &'static str,
    fan_out: bool,
    /// Tests that do not fit.
    skip: &'static [&'static str],
}

const SUITES: [Suite; 4] = [
    Suite { name: "end to end", module: "end_to_end::", fan_out: false, skip: &[] },
    Suite { name: "resharding", module: "resharding::", fan_out: false, skip: &[] },
    Suite { name: "lease table", module: "dynamodb::", fan_out: false, skip: &[] },
    Suite {
        name: "enhanced fan-out",
        module: "end_to_end::",
        fan_out: true,
        // The first counts polls, and here nobody polls. The second subscribes again within 5 s, which AWS refuses.
        // Then a shard opens later, and up to a second earlier in the stream (R8).
        skip: &["a_closed_shard_next_to_two_open_ones", "a_record_put_after_subscribing_at_the_tip"],
    },
];

/// One test.
#[derive(Clone, Debug)]
pub(crate) struct Test {
    pub(crate) suite: &'static str,
    pub(crate) name: String,
    module: &'static str,
    program: PathBuf,
    fan_out: bool,
}

/// Builds the tests and lists them.
pub(crate) async fn find() -> anyhow::Result<Vec<Test>> {
    let program = build().await?;
    let names = list(&program).await?;
    let mut tests = Vec::new();
    for suite in &SUITES {
        for name in names.iter().filter_map(|name| name.strip_prefix(suite.module)) {
            if !suite.skip.iter().any(|skipped| name.contains(skipped)) {
                let program = program.clone();
                tests.push(Test {
                    suite: suite.name,
                    name: name.to_owned(),
                    module: suite.module,
                    program,
                    fan_out: suite.fan_out,
                });
            }
        }
    }
    Ok(tests)
}

fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).expect("this crate is in tests/ of the repository")
}

/// The commit of this repository, and the version of Rust.
pub(crate) async fn versions() -> String {
    let mut versions = Vec::new();
    for (program, arguments) in [("git", ["describe", "--always", "--dirty"].as_slice()), ("rustc", &["--version"])] {
        let said = Command::new(program).args(arguments).current_dir(repository()).output().await;
        let said = said.map(|said| String::from_utf8_lossy(&said.stdout).trim().to_owned()).unwrap_or_default();
        versions.push(if program == "git" { format!("kinesis-stream at {said}") } else { said });
    }
    versions.join(", ")
}

/// The program of the integration tests.
async fn build() -> anyhow::Result<PathBuf> {
    let cargo = env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut command = Command::new(cargo);
    command.args(["test", "--locked", "--workspace", "--no-run", "--message-format", "json-render-diagnostics"]);
    command.args(["--test", "integration"]);
    command.current_dir(repository()).stderr(Stdio::inherit()).kill_on_drop(true);
    let built = command.output().await.context("cannot start cargo")?;
    ensure!(built.status.success(), "the tests do not compile");
    let messages = String::from_utf8_lossy(&built.stdout);
    messages.lines().find_map(|line| program(&serde_json::from_str(line).ok()?)).context("cargo built no tests")
}

/// The program of the integration tests, if this message of cargo announces it.
fn program(message: &Value) -> Option<PathBuf> {
    message["executable"].as_str().filter(|_| message["target"]["name"] == "integration").map(PathBuf::from)
}

async fn list(program: &Path) -> anyhow::Result<Vec<String>> {
    let listed = Command::new(program).args(["--list", "--format", "terse"]).output().await?;
    let listed = String::from_utf8_lossy(&listed.stdout).into_owned();
    Ok(listed.lines().filter_map(|line| line.strip_suffix(": test")).map(ToOwned::to_owned).collect())
}

impl Test {
    /// Runs the test on this server. Returns the output of a failed one.
    pub(crate) async fn run(&self, endpoint: &str) -> Result<(), String> {
        let mut command = Command::new(&self.program);
        command
            .args(["--exact", &format!("{}{}", self.module, self.name)])
            .current_dir(repository())
            .kill_on_drop(true);
        // So that Ctrl-C reaches only this program, which then ends the tests.
        #[cfg(unix)]
        command.process_group(0);
        // The tests need neither the account nor the region of the user.
        for (variable, _) in env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("AWS_")) {
            command.env_remove(variable);
        }
        command.envs([(ENDPOINT_VARIABLE, endpoint), (DYNAMODB_VARIABLE, endpoint), (PREFIX_VARIABLE, PREFIX)]);
        command.env(LIMITS.0, LIMITS.1).env_remove(FAN_OUT.0);
        if self.fan_out {
            command.env(FAN_OUT.0, FAN_OUT.1);
        }
        match command.output().await {
            Ok(ended) if ended.status.success() => Ok(()),
            Ok(ended) => {
                Err([ended.stdout, ended.stderr].map(|out| String::from_utf8_lossy(&out).into_owned()).concat())
            }
            Err(error) => Err(format!("cannot start {}: {error}", self.program.display())),
        }
    }
}
