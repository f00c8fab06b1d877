//! Requests to stop, as signals to processes: each is heard, also during the start (L9).

use std::{fs, process::Stdio};

use kinesis_stream_testing::{AwsError, Emulator, Op};
use rustix::process::{Pid, Signal, kill_process};
use tokio::{
    net::TcpListener,
    process::{Child, Command},
    time::{Duration, sleep},
};

use crate::{
    pager::Pager,
    process::{Folder, ended, eventually, send, stop},
};

/// Longer than the time within which signals count as one.
pub(crate) const APART: Duration = Duration::from_millis(1_100);

const START_WAITS: &str = "a call of the start failed";

/// A program of `stoppable.rs`, with a stream of this many records.
struct Stoppable {
    kinesis: Emulator,
    folder: Folder,
}

impl Stoppable {
    async fn new(records: usize) -> Self {
        let kinesis = Emulator::start();
        kinesis.create_stream("quakes", 1).await;
        kinesis.put_all("quakes", (0..records).map(|id| (id.to_string(), "quake"))).await;
        Self { kinesis, folder: Folder::new() }
    }

    fn command(&self, program: &str) -> Command {
        let mut command = self.folder.command("stoppable", &self.kinesis);
        command.arg(program);
        command
    }

    fn printed(&self, text: &str) -> usize {
        self.folder.lines("stoppable.out").iter().filter(|line| *line == text).count()
    }

    async fn logged(&self, text: &str) -> String {
        self.folder.line("stoppable.err", text).await
    }
}

/// Leaves no source of credentials.
fn without_credentials(command: &mut Command) -> &mut Command {
    command.env_remove("AWS_ACCESS_KEY_ID").env_remove("AWS_SECRET_ACCESS_KEY").env("AWS_EC2_METADATA_DISABLED", "true")
}

#[tokio::test]
#[ignore = "needs `cargo build --workspace --examples`"]
async fn a_stop_that_arrives_twice_lets_the_calls_finish() {
    let program = Stoppable::new(8).await;
    let example = program.command("slow").spawn().unwrap();
    eventually("all calls run", async || program.printed("a call begins") == 8).await;
    send(&example, Signal::TERM);
    // Another kind, so that neither the kernel nor tokio merges the two.
    assert!(stop(example, Signal::INT).await.success());
    assert_eq!(program.printed("a call ends"), 8);
}

#[tokio::test]
#[ignore = "needs `cargo build --workspace --examples`"]
async fn a_stop_is_heard_while_a_call_blocks_the_runtime_and_no_other_call_begins() {
    for signals in [1, 2] {
        let program = Stoppable::new(100).await;
        let example = program.command("blocking").spawn().unwrap();
        program.folder.line("stoppable.out", "a call begins").await;
        send(&example, Signal::TERM);
        program.logged("closing at a signal").await;
        sleep(APART).await;
        if signals == 2 {
            send(&example, Signal::TERM);
            program.logged("a second signal ends the drain").await;
        }
        fs::write(program.folder.0.join("unblocked"), "").unwrap();
        assert!(ended(example).await.success());
        assert_eq!(program.printed("a call begins"), 1);
    }
}

#[tokio::test]
#[ignore = "needs `cargo build --workspace --examples`"]
async fn a_stop_during_the_second_subscribe_closes_both_subscriptions() {
    let program = Stoppable::new(0).await;
    let refusal = program.kinesis.faults().on(Op::CreateStream).fail(AwsError::UNAVAILABLE);
    let example = program.command("two-streams").spawn().unwrap();
    program.folder.line("stoppable.out", "the first has subscribed").await;
    send(&example, Signal::TERM);
    program.logged("stream quakes, consumer default: closed").await;
    refusal.lift();
    assert!(ended(example).await.success());
    program.logged("stream floods, consumer default: closed").await;
}

#[tokio::test]
#[ignore = "needs `cargo build --workspace --examples`"]
async fn a_stop_ends_the_wait_for_credentials_of_a_service_with_its_own_handler() {
    let program = Stoppable::new(0).await;
    let example = without_credentials(&mut program.command("own-handler")).spawn().unwrap();
    program.logged(START_WAITS).await;
    assert!(stop(example, Signal::TERM).await.success());
}

#[tokio::test]
#[ignore = "needs `cargo build --workspace --examples`"]
async fn a_signal_with_nothing_left_to_close_is_logged_and_ends_no_process() {
    let program = Stoppable::new(0).await;
    let mut example = program.command("lingers").spawn().unwrap();
    program.folder.line("stoppable.out", "the consumer has ended").await;
    send(&example, Signal::TERM);
    assert!(program.logged("no subscription is open").await.contains("WARN"));
    assert!(example.try_wait().unwrap().is_none());
}

#[tokio::test]
#[ignore = "needs `cargo build --workspace --examples`"]
async fn a_stop_while_the_pager_subscribes_is_no_failure() {
    let pager = Pager::new("pager").await;
    let _outage = pager.kinesis.faults().on(Op::DescribeStreamSummary).fail(AwsError::UNAVAILABLE);
    let example = pager.command().spawn().unwrap();
    pager.folder.line(&pager.log(), START_WAITS).await;
    assert_eq!(stop(example, Signal::TERM).await.code(), Some(0));
}

#[tokio::test]
#[ignore = "needs `cargo build --workspace --examples`"]
async fn a_stop_while_an_example_connects_is_no_failure() {
    for name in ["pager", "quickstart", "logs_to_files"] {
        let pager = Pager::new(name).await;
        // Without a region, `connect` asks the metadata service. This one never answers.
        let metadata = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = format!("http://{}", metadata.local_addr().unwrap());
        let mut command = pager.command();
        let example = command.env_remove("AWS_REGION").env("AWS_EC2_METADATA_SERVICE_ENDPOINT", endpoint).spawn();
        let _request = metadata.accept().await.unwrap();
        assert_eq!(stop(example.unwrap(), Signal::TERM).await.code(), Some(0), "{name}");
    }
}

#[tokio::test]
#[ignore = "needs `cargo build --workspace --examples`"]
async fn a_stop_is_heard_although_the_reader_of_the_log_has_ended() {
    let program = Stoppable::new(1).await;
    let mut example = program.command("slow").stderr(Stdio::piped()).spawn().unwrap();
    program.folder.line("stoppable.out", "a call begins").await;
    drop(example.stderr.take());
    stop(example, Signal::INT).await;
    assert_eq!(program.printed("a call ends"), 1);
}

/// The options of `unshare` that run a program as the first process of a namespace.
const AS_PID_1: [&str; 5] = ["--user", "--map-root-user", "--pid", "--fork", "--kill-child"];

fn only_child(parent: &Child) -> Pid {
    let id = parent.id().unwrap();
    let children = fs::read_to_string(format!("/proc/{id}/task/{id}/children")).unwrap();
    Pid::from_raw(children.trim().parse().unwrap()).unwrap()
}

#[tokio::test]
#[ignore = "needs `cargo build --workspace --examples`"]
async fn a_stop_while_the_pager_subscribes_as_pid_1_ends_it() {
    let trial = Command::new("unshare").args(AS_PID_1).arg("true").stderr(Stdio::null()).status().await;
    if !trial.is_ok_and(|status| status.success()) {
        return eprintln!("skipped: this system lets no user make a PID namespace");
    }
    let pager = Pager::new("pager").await;
    let outage = pager.kinesis.faults().on(Op::DescribeStreamSummary).fail(AwsError::UNAVAILABLE);
    let plain = pager.command();
    let plain = plain.as_std();
    let mut command = Command::new("unshare");
    command.args(AS_PID_1).arg(plain.get_program()).env_clear().kill_on_drop(true);
    command.envs(plain.get_envs().filter_map(|(name, value)| Some((name, value?))));
    let example = command.stderr(fs::File::create(pager.folder.0.join(pager.log())).unwrap()).spawn().unwrap();
    pager.folder.line(&pager.log(), START_WAITS).await;
    kill_process(only_child(&example), Signal::TERM).unwrap();
    outage.lift();
    assert_eq!(ended(example).await.code(), Some(0));
}

#[tokio::test]
#[ignore = "needs `cargo build --workspace --examples`"]
async fn the_pager_says_in_few_lines_that_it_has_no_credentials() {
    let pager = Pager::new("pager").await;
    let mut example = without_credentials(&mut pager.command()).spawn().unwrap();
    let status = tokio::time::timeout(Duration::from_mins(3), example.wait()).await.unwrap().unwrap();
    assert_eq!(status.code(), Some(1));
    let lines = pager.folder.lines(&pager.log());
    let error = lines.iter().find(|line| line.starts_with("Error: ")).unwrap();
    assert!(error.starts_with("Error: no credentials were found"), "{lines:#?}");
    assert!(lines.len() <= 25 && lines.iter().any(|line| line.contains(" more)")), "{lines:#?}");
}
