//! The archive with the client for S3, and with Parquet: `cargo test --workspace --all-features --test archive`.

#![expect(clippy::unwrap_used, reason = "a failed helper fails the test")]

use std::env;

use tokio::process::Command;

mod engines;
#[cfg(target_os = "linux")]
mod memory;
mod parquet;
mod s3;
mod s3_server;

const CHILD: &str = "KINESIS_STREAM_TEST_CHILD";

/// Whether [`in_own_process`] has started this process.
fn is_child() -> bool {
    env::var_os(CHILD).is_some()
}

/// Runs one test again, in a process that has no other environment than this.
async fn in_own_process(test: &str, environment: &[(&str, &str)]) {
    let mut child = Command::new(env::current_exe().unwrap());
    child.args(["--exact", test, "--nocapture"]).env_clear().env(CHILD, "1").envs(environment.iter().copied());
    let ended = child.kill_on_drop(true).output().await.unwrap();
    let output = String::from_utf8_lossy(&[ended.stdout, ended.stderr].concat()).into_owned();
    assert!(ended.status.success() && output.contains("1 passed"), "{output}");
    println!("{output}");
}
