//! A child process.

use std::{
    env,
    ffi::OsStr,
    io,
    process::{Child, Command, ExitStatus, Stdio},
    time::Duration,
};

use tokio::{
    io::{AsyncBufReadExt, BufReader, Lines},
    process::ChildStdout,
    time::sleep,
};

use super::Failure;

/// What can be done to a process. Only `Kill` works on systems other than Unix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Signal {
    /// `SIGKILL`: it cannot clean up.
    Kill,
    /// `SIGSTOP`
    Stop,
    /// `SIGCONT`
    Continue,
    /// `SIGTERM`: it shuts down gracefully.
    Close,
}

/// A child process. Dropping this kills it.
#[derive(Debug)]
pub struct Subprocess {
    child: Child,
    output: Option<Lines<BufReader<ChildStdout>>>,
    is_killed: bool,
}

impl Subprocess {
    /// Starts a command.
    pub fn start(command: &mut Command) -> io::Result<Self> {
        let mut this = Self { child: command.spawn()?, output: None, is_killed: false };
        if let Some(output) = this.child.stdout.take() {
            this.output = Some(BufReader::new(ChildStdout::from_std(output)?).lines());
        }
        Ok(this)
    }

    /// The command that runs this program again. The standard input of that process ends when this one does.
    pub fn this_program(arguments: impl IntoIterator<Item: AsRef<OsStr>>) -> io::Result<Command> {
        let mut command = Command::new(env::current_exe()?);
        command.args(arguments).stdin(Stdio::piped());
        Ok(command)
    }

    /// The next line of its standard output. `None` at the end, and if that is not piped.
    pub async fn line(&mut self) -> io::Result<Option<String>> {
        match &mut self.output {
            Some(lines) => lines.next_line().await,
            None => Ok(None),
        }
    }

    /// Sends a signal, unless the process has ended: then its id may be that of another one.
    pub fn signal(&mut self, signal: Signal) -> io::Result<()> {
        if self.ended()?.is_some() {
            return Ok(());
        }
        self.is_killed |= signal == Signal::Kill;
        send(&mut self.child, signal)
    }

    /// The exit status, if it ended.
    pub fn ended(&mut self) -> io::Result<Option<ExitStatus>> {
        self.child.try_wait()
    }

    /// Waits for its end.
    pub async fn end(&mut self) -> io::Result<ExitStatus> {
        loop {
            if let Some(status) = self.ended()? {
                return Ok(status);
            }
            sleep(Duration::from_millis(5)).await;
        }
    }
}

impl Drop for Subprocess {
    fn drop(&mut self) {
        // It may have ended already.
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

fn send(child: &mut Child, signal: Signal) -> io::Result<()> {
    #[cfg(unix)]
    use rustix::process::{Pid, Signal as Unix, kill_process};

    match signal {
        Signal::Kill => child.kill(),
        #[cfg(unix)]
        Signal::Stop => Ok(kill_process(Pid::from_child(child), Unix::STOP)?),
        #[cfg(unix)]
        Signal::Continue => Ok(kill_process(Pid::from_child(child), Unix::CONT)?),
        #[cfg(unix)]
        Signal::Close => Ok(kill_process(Pid::from_child(child), Unix::TERM)?),
        #[cfg(not(unix))]
        _ => Err(io::Error::new(io::ErrorKind::Unsupported, "this needs Unix signals")),
    }
}

/// Runs this program with these arguments again and again, until one process ends by itself. `watch` gets each process
/// with its output piped, and the number of kills so far, and may kill it. Returns the number of kills.
pub async fn kill_until_done(
    arguments: &[impl AsRef<OsStr> + Sync],
    mut watch: impl AsyncFnMut(&mut Subprocess, u32) -> Result<(), Failure>,
) -> Result<u32, Failure> {
    let mut kills = 0;
    loop {
        let mut consumer = Subprocess::start(Subprocess::this_program(arguments)?.stdout(Stdio::piped()))?;
        watch(&mut consumer, kills).await?;
        match consumer.end().await? {
            status if status.success() => return Ok(kills),
            _ if consumer.is_killed => kills += 1,
            // The consumer has printed the reason.
            status => return Err(format!("the consumer ended with {status}").into()),
        }
    }
}
