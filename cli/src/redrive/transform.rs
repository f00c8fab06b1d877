//! Passes payloads through the command of `--transform`.

use std::{io, process::Stdio, time::Duration};

use kinesis_stream::{Bytes, Outgoing};
use serde::Serialize;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWriteExt},
    process::{Child, Command},
    time::timeout,
    try_join,
};

use crate::{json_record::BytesField, output, stream_client::MAX_RECORD_BYTES};

const TIMEOUT: Duration = Duration::from_mins(1);

/// How much of the command's standard error is quoted if it fails, in bytes.
const MAX_QUOTED_BYTES: u64 = 500;

/// How much of a payload a dry run shows without `--json`, in bytes.
const MAX_SHOWN_BYTES: usize = 1_000;

/// Returns `record` with the payload that `command` prints for it, or the reason why there is none.
///
/// # Cancel safety
///
/// Dropping the future kills the command.
pub(super) async fn apply(command: &str, record: &Outgoing) -> Result<Outgoing, String> {
    let payload = match timeout(TIMEOUT, run(command, record.payload())).await {
        Ok(printed) => printed.map_err(|error| format!("--transform failed: {error}"))?,
        Err(_) => return Err(format!("--transform has not ended within {}", output::format_duration(TIMEOUT))),
    };
    let mut changed = Outgoing::new(record.partition_key(), payload);
    if let Some(hash_key) = record.hash_key() {
        changed = changed.explicit_hash_key(hash_key);
    }
    Ok(record.headers().fold(changed, |changed, (name, value)| changed.header(name, value.clone())))
}

async fn run(command: &str, payload: &Bytes) -> io::Result<Vec<u8>> {
    let mut shell = shell(command);
    shell.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut running = RunningCommand(shell.spawn()?);
    let child = &mut running.0;
    let (Some(mut stdin), Some(stdout), Some(stderr)) = (child.stdin.take(), child.stdout.take(), child.stderr.take())
    else {
        return Err(io::Error::other("it has no pipes"));
    };
    let write = async move {
        match stdin.write_all(payload).await.and(stdin.flush().await) {
            // A command need not read all of its input.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
            written => written,
        }
    };
    let ((), printed, errors) = try_join!(write, read_payload(stdout), read_errors(stderr))?;
    let status = child.wait().await?;
    let problem = match (status.success(), printed.is_empty()) {
        (true, false) => return Ok(printed),
        // `jq` succeeds without output if its `select` does not match.
        (true, true) => "it printed nothing".to_owned(),
        (false, _) => status.to_string(),
    };
    Err(io::Error::other(if errors.is_empty() { problem } else { format!("{problem}: {errors}") }))
}

/// A shell that is killed on drop unless it has been awaited. On Unix, so are the processes that it has started.
struct RunningCommand(Child);

#[cfg(unix)]
impl Drop for RunningCommand {
    fn drop(&mut self) {
        use rustix::process::{Pid, Signal, kill_process_group};
        // An awaited child has no id, so this cannot hit a group that has reused it.
        if let Some(group) = self.0.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
            // It fails if the processes have ended already.
            _ = kill_process_group(group, Signal::KILL);
        }
    }
}

#[cfg(unix)]
fn shell(command: &str) -> Command {
    let mut shell = Command::new("sh");
    shell.args(["-c", command]).process_group(0);
    shell
}

#[cfg(windows)]
fn shell(command: &str) -> Command {
    let mut shell = Command::new("cmd");
    shell.args(["/S", "/C"]).raw_arg(format!("\"{command}\""));
    shell
}

async fn read_payload(stdout: impl AsyncRead + Unpin) -> io::Result<Vec<u8>> {
    let mut payload = Vec::new();
    if stdout.take(MAX_RECORD_BYTES as u64 + 1).read_to_end(&mut payload).await? > MAX_RECORD_BYTES {
        return Err(io::Error::other("it printed more than 10 MiB, which no record can hold"));
    }
    Ok(payload)
}

async fn read_errors(mut stderr: impl AsyncRead + Unpin) -> io::Result<String> {
    let mut start = Vec::new();
    (&mut stderr).take(MAX_QUOTED_BYTES).read_to_end(&mut start).await?;
    // The command would block on a full pipe.
    tokio::io::copy(&mut stderr, &mut tokio::io::sink()).await?;
    Ok(String::from_utf8_lossy(&start).trim().to_owned())
}

#[derive(Serialize)]
struct Preview<'a> {
    #[serde(flatten)]
    after: BytesField<'a>,
    #[serde(flatten)]
    before: BytesField<'a>,
    letter: &'a str,
}

pub(super) fn print_preview(location: &str, before: &[u8], after: &[u8], json: bool) -> io::Result<()> {
    if json {
        let preview =
            Preview { after: BytesField("after", after), before: BytesField("before", before), letter: location };
        return output::print_json(&preview);
    }
    let start = |payload: &[u8]| match payload.split_at_checked(MAX_SHOWN_BYTES) {
        Some((start, [_, ..])) => format!("{}... ({} bytes)", String::from_utf8_lossy(start), payload.len()),
        _ => String::from_utf8_lossy(payload).into_owned(),
    };
    output::print_line(location)?;
    output::print_line(&format!("  before: {}", start(before)))?;
    output::print_line(&format!("  after:  {}", start(after)))
}
