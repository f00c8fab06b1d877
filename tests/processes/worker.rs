//! The example `worker` as a program.

use std::{
    env,
    fs::File,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::OnceLock,
};

use serde_json::Value;

/// The command of a worker that prints its journal. An old one is of the last release.
pub(crate) fn command(is_old: bool, stdout: Stdio, log: &Path) -> Command {
    let mut command = Command::new(if is_old { old_program() } else { program().to_owned() });
    command.arg("--journal").env("RUST_LOG", "kinesis_stream=info").env_remove("AWS_ENDPOINT_URL");
    command.stdin(Stdio::null()).stdout(stdout).stderr(File::create(log).unwrap());
    command
}

fn old_program() -> PathBuf {
    env::var_os("KINESIS_STREAM_OLD_WORKER").expect("KINESIS_STREAM_OLD_WORKER names the worker of a release").into()
}

/// The up-to-date example: `--test processes` alone does not build it. The whole workspace has the features
/// of its tests, so no dependency is compiled again. `KINESIS_STREAM_WORKER` names one that is built already.
pub(crate) fn program() -> &'static Path {
    static PROGRAM: OnceLock<PathBuf> = OnceLock::new();
    PROGRAM.get_or_init(|| {
        if let Some(program) = env::var_os("KINESIS_STREAM_WORKER") {
            return program.into();
        }
        let deps = env::current_exe().unwrap();
        let profile = deps.parent().unwrap().parent().unwrap();
        let built = Command::new(env!("CARGO"))
            .args(["build", "--quiet", "--message-format=json", "--workspace", "--example", "worker"])
            .args((!profile.ends_with("debug")).then_some("--release"))
            .current_dir(env!("CARGO_MANIFEST_DIR"))
            .stderr(Stdio::inherit())
            .output()
            .unwrap();
        let messages = String::from_utf8(built.stdout).unwrap();
        let messages = messages.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        let mut programs = messages.filter(|message| message["target"]["name"] == "worker");
        let program = programs.find_map(|message| message["executable"].as_str().map(PathBuf::from));
        program.expect("the example `worker` is built")
    })
}
