//! Several worker processes, and what has been done to each.

use std::{io, process::Command, time::Duration};

use serde_json::json;
use tokio::time::{Instant, sleep_until};

use super::{Failure, Journal, Signal, Subprocess};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Running,
    /// Without a time, it stays so until it gets [`Signal::Continue`].
    Stopped {
        until: Option<Instant>,
    },
    Closed,
    Killed,
}

#[derive(Debug)]
struct Member {
    name: String,
    process: Subprocess,
    state: State,
}

/// Worker processes with names. Dropping this kills them.
#[derive(Debug, Default)]
pub struct Crew {
    members: Vec<Member>,
    journal: Journal,
}

impl Crew {
    /// Notes each action before it has its effect: `start`, `kill`, `stop`, `continue` or `close`, with an `owner`.
    #[must_use]
    pub fn noted_in(journal: Journal) -> Self {
        Self { members: Vec::new(), journal }
    }

    /// A name for the next worker: `w1`, `w2` and so on.
    #[must_use]
    pub fn next_name(&self) -> String {
        format!("w{}", self.members.len() + 1)
    }

    /// Starts a worker.
    pub fn start(&mut self, name: &str, command: &mut Command) -> io::Result<()> {
        self.journal.note("start", json!({ "owner": name }));
        let process = Subprocess::start(command)?;
        self.members.push(Member { name: name.to_owned(), process, state: State::Running });
        Ok(())
    }

    /// The process of a worker.
    pub fn process(&mut self, name: &str) -> io::Result<&mut Subprocess> {
        Ok(&mut self.member(name)?.process)
    }

    fn member(&mut self, name: &str) -> io::Result<&mut Member> {
        let member = self.members.iter_mut().find(|member| member.name == name);
        member.ok_or_else(|| io::Error::other(format!("there is no worker {name}")))
    }

    /// Sends a signal to a worker.
    pub fn signal(&mut self, name: &str, signal: Signal) -> io::Result<()> {
        let (action, state) = match signal {
            Signal::Kill => ("kill", State::Killed),
            Signal::Stop => ("stop", State::Stopped { until: None }),
            Signal::Continue => ("continue", State::Running),
            Signal::Close => ("close", State::Closed),
        };
        self.journal.note(action, json!({ "owner": name }));
        let member = self.member(name)?;
        member.state = state;
        member.process.signal(signal)
    }

    /// Stops a worker for this long.
    pub(super) fn pause(&mut self, name: &str, time: Duration) -> io::Result<()> {
        self.signal(name, Signal::Stop)?;
        self.member(name)?.state = State::Stopped { until: Some(Instant::now() + time) };
        Ok(())
    }

    /// The workers that run.
    #[must_use]
    pub fn running(&self) -> Vec<String> {
        self.names(|state| state == State::Running)
    }

    /// The workers that were told to shut down.
    #[must_use]
    pub fn closed(&self) -> Vec<String> {
        self.names(|state| state == State::Closed)
    }

    /// The workers that run, or are stopped.
    pub(super) fn alive(&self) -> Vec<String> {
        self.names(|state| !matches!(state, State::Closed | State::Killed))
    }

    fn names(&self, is_meant: impl Fn(State) -> bool) -> Vec<String> {
        self.members.iter().filter(|member| is_meant(member.state)).map(|member| member.name.clone()).collect()
    }

    /// Waits, and continues each paused worker when its time is over. Fails if a worker ends by itself.
    pub(super) async fn wait(&mut self, time: Duration) -> Result<(), Failure> {
        let end = Instant::now() + time;
        while Instant::now() < end {
            sleep_until(end.min(Instant::now() + Duration::from_millis(20))).await;
            let now = Instant::now();
            self.resume(|until| until.is_some_and(|until| until <= now))?;
            for name in self.alive() {
                if let Some(status) = self.process(&name)?.ended()? {
                    return Err(format!("{name} ended by itself with {status}").into());
                }
            }
        }
        Ok(())
    }

    /// Continues the stopped workers that are due.
    pub(super) fn resume(&mut self, is_due: impl Fn(Option<Instant>) -> bool) -> io::Result<()> {
        let due = self.names(|state| matches!(state, State::Stopped { until } if is_due(until)));
        due.iter().try_for_each(|name| self.signal(name, Signal::Continue))
    }
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_worker_may_end_only_if_it_was_told_to() {
        let mut crew = Crew::default();
        crew.start("killed", Command::new("sleep").arg("600")).unwrap();
        crew.signal("killed", Signal::Kill).unwrap();
        crew.process("killed").unwrap().end().await.unwrap();
        crew.start("quitter", &mut Command::new("true")).unwrap();
        let failure = crew.wait(Duration::from_mins(1)).await.unwrap_err();
        assert!(failure.to_string().starts_with("quitter ended by itself"), "{failure}");
    }
}
