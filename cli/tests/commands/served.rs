//! `kinesis-stream serve`, and a shell with its variables and an empty home.

use std::{collections::BTreeMap, fs, path::PathBuf};

use kinesis_stream_testing::{Harness, unique};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::Child,
};

use super::*;

pub(crate) struct Served {
    pub(crate) kinesis: Harness,
    /// Commands run here.
    pub(crate) home: PathBuf,
    variables: BTreeMap<String, String>,
    _server: Child,
}

impl Served {
    /// With the operands and options of `serve`.
    pub(crate) async fn start(options: &str) -> Self {
        let mut serve = tool();
        serve.args(words(&format!("serve --port 0 --json {options}"))).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut server = serve.spawn().unwrap();
        let mut lines = BufReader::new(server.stdout.take().unwrap()).lines();
        let line = timeout(PATIENCE, lines.next_line()).await.unwrap().unwrap().unwrap();
        let mut variables: BTreeMap<String, String> = serde_json::from_str(&line).unwrap();
        let home = std::env::temp_dir().join(unique("home"));
        fs::create_dir_all(&home).unwrap();
        variables.insert("HOME".to_owned(), home.to_str().unwrap().to_owned());
        variables.insert("AWS_EC2_METADATA_DISABLED".to_owned(), "true".to_owned());
        Self { kinesis: Harness::at(&variables["KINESIS_STREAM_ENDPOINT"]), home, variables, _server: server }
    }

    /// Sets an environment variable for all later commands.
    #[cfg(target_os = "linux")]
    pub(crate) fn set_variable(&mut self, name: &str, value: &str) {
        self.variables.insert(name.to_owned(), value.to_owned());
    }

    pub(crate) fn in_shell(&self, mut command: Command) -> Command {
        command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path))).envs(&self.variables);
        command.current_dir(&self.home).kill_on_drop(true);
        command
    }

    pub(crate) fn command(&self, command: &str) -> Command {
        let mut tool = self.in_shell(tool());
        tool.args(words(command));
        tool
    }

    pub(crate) async fn run(&self, command: &str) -> Ended {
        self.feed(command, b"").await
    }

    pub(crate) async fn feed(&self, command: &str, input: &[u8]) -> Ended {
        finish(&mut self.command(command), input).await
    }

    pub(crate) fn write(&self, file: &str, content: impl AsRef<[u8]>) {
        fs::write(self.home.join(file), content).unwrap();
    }

    /// The records of a stream, as `tail --json` prints them.
    pub(crate) async fn records(&self, stream: &str) -> Vec<Value> {
        self.run(&format!("tail --stream {stream} --from horizon --no-follow --json")).await.json()
    }

    /// Gives the first shard of a stream to an instance of a consumer.
    pub(crate) async fn lease(&self, consumer: &str, stream: &str, owner: &str) {
        let leases = DynamoDbLeaseStore::new(TABLE).unwrap().endpoint(self.kinesis.endpoint()).test_credentials();
        leases.take(&Take::new(LeaseKey::new(consumer, stream, "shardId-000000000000"), owner)).await.unwrap();
    }

    /// Runs a command on a terminal of this width, until the screen is as wanted. Returns that screen.
    #[cfg(target_os = "linux")]
    pub(crate) async fn on_terminal(
        &self,
        columns: u16,
        command: &str,
        is_wanted: impl Fn(&str) -> bool + Sync,
    ) -> String {
        // Under `nohup` the command ignores the hangup of its terminal, and would outlive the test.
        let tool = concat!("setpriv --pdeathsig KILL '", env!("CARGO_BIN_EXE_kinesis-stream"), "'");
        let line = format!("stty cols {columns} rows 40; exec {tool} {command}");
        let mut script = self.in_shell(Command::new("script"));
        script.args(["--quiet", "--command", &line, "/dev/null"]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut script = script.spawn().expect("util-linux has `script`");
        let mut terminal = vt100::Parser::new(40.try_into().unwrap(), columns.try_into().unwrap(), 0);
        let (mut drawn, mut bytes) = (script.stdout.take().unwrap(), vec![0; 1 << 16]);
        let watched = timeout(PATIENCE, async {
            while !is_wanted(&terminal.screen().contents())
                && let length @ 1.. = drawn.read(&mut bytes).await.unwrap()
            {
                terminal.process(&bytes[..length]);
            }
        });
        let (watched, screen) = (watched.await, terminal.screen().contents());
        assert!(watched.is_ok() && is_wanted(&screen), "{command} shows:\n{screen}");
        screen
    }
}

impl Drop for Served {
    fn drop(&mut self) {
        drop(fs::remove_dir_all(&self.home));
    }
}
