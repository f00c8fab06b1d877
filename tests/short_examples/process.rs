//! An example as a process.

use std::{
    env,
    fs::{self, File},
    path::{Path, PathBuf},
    process::ExitStatus,
};

use kinesis_stream_testing::{Emulator, unique};
use rustix::process::{Pid, Signal, kill_process};
use tokio::{
    process::{Child, Command},
    time::{Duration, sleep, timeout},
};

/// The limit of every wait.
const PATIENCE: Duration = Duration::from_mins(1);

/// The working directory of examples, with their output. It stays if the test fails.
pub(crate) struct Folder(pub(crate) PathBuf);

impl Folder {
    pub(crate) fn new() -> Self {
        let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(unique("example"));
        fs::create_dir_all(&path).unwrap();
        Self(path)
    }

    /// A command whose environment leads to this emulator alone.
    pub(crate) fn command(&self, example: &str, kinesis: &Emulator) -> Command {
        let examples = env::current_exe().unwrap().parent().unwrap().with_file_name("examples");
        let mut command = Command::new(examples.join(example));
        command.env_clear().env("AWS_ENDPOINT_URL", kinesis.endpoint()).env("NO_COLOR", "1");
        command.envs([("AWS_REGION", "us-east-1"), ("AWS_ACCESS_KEY_ID", "test"), ("AWS_SECRET_ACCESS_KEY", "test")]);
        let file = |extension| File::create(self.0.join(example).with_extension(extension)).unwrap();
        command.current_dir(&self.0).stdout(file("out")).stderr(file("err")).kill_on_drop(true);
        command
    }

    /// The whole lines of a file such as `quickstart.out` or `quickstart.err`.
    pub(crate) fn lines(&self, file: &str) -> Vec<String> {
        let text = fs::read(self.0.join(file)).unwrap();
        let text = String::from_utf8_lossy(&text);
        text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n')).map(str::to_owned).collect()
    }

    /// Waits for a line that contains `text`.
    pub(crate) async fn line(&self, file: &str, text: &str) -> String {
        let find = || self.lines(file).into_iter().find(|line| line.contains(text));
        eventually(&format!("{file} has {text:?}"), async || find().is_some()).await;
        find().unwrap()
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("the output is in {}", self.0.display());
        } else {
            fs::remove_dir_all(&self.0).unwrap();
        }
    }
}

#[expect(clippy::future_not_send, reason = "a test stays on its thread")]
pub(crate) async fn eventually(what: &str, condition: impl AsyncFn() -> bool) {
    let met = async {
        while !condition().await {
            sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(PATIENCE, met).await.unwrap_or_else(|_| panic!("waited in vain until {what}"));
}

pub(crate) async fn ended(mut example: Child) -> ExitStatus {
    timeout(PATIENCE, example.wait()).await.expect("the example ends").unwrap()
}

pub(crate) fn send(example: &Child, signal: Signal) {
    kill_process(Pid::from_raw(example.id().unwrap().try_into().unwrap()).unwrap(), signal).unwrap();
}

pub(crate) async fn stop(example: Child, signal: Signal) -> ExitStatus {
    send(&example, signal);
    ended(example).await
}
