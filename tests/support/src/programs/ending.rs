//! How a program ends.

use std::{
    error::Error,
    io,
    process::{self, ExitCode},
};

use futures::FutureExt;
use kinesis_stream::CloseReport;
use tokio_util::sync::CancellationToken;
use tracing_subscriber::EnvFilter;

use crate::chain;

/// An error that ends the program.
pub type Failure = Box<dyn Error + Send + Sync>;

/// Runs a program, and prints its error. It logs to stderr, at the level of `RUST_LOG` or else at `level`.
pub fn exit_code(level: &str, program: impl Future<Output = Result<(), Failure>>) -> impl Future<Output = ExitCode> {
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new(level));
    tracing_subscriber::fmt().with_env_filter(filter).with_writer(io::stderr).init();
    Box::pin(program).map(|ended| {
        let Err(failure) = ended else { return ExitCode::SUCCESS };
        eprintln!("error: {}", chain(&*failure));
        ExitCode::FAILURE
    })
}

/// Fails if closing left something behind.
pub fn clean(report: &CloseReport) -> Result<(), Failure> {
    if report.is_clean() { Ok(()) } else { Err(format!("closing left something behind: {report:?}").into()) }
}

/// A token that Ctrl-C cancels, and SIGTERM on Unix. A second Ctrl-C ends the program at once.
///
/// It listens from this call on, so that no signal ends the program before it has released its leases.
pub fn stop_signal() -> io::Result<CancellationToken> {
    let stop = CancellationToken::new();
    #[cfg(unix)]
    let mut interrupts = {
        use tokio::signal::unix::{SignalKind, signal};
        let (mut terminations, stop) = (signal(SignalKind::terminate())?, stop.clone());
        tokio::spawn(async move { terminations.recv().await.map(|()| stop.cancel()) });
        signal(SignalKind::interrupt())?
    };
    #[cfg(windows)]
    let mut interrupts = tokio::signal::windows::ctrl_c()?;
    let interrupted = stop.clone();
    tokio::spawn(async move {
        if interrupts.recv().await.is_some() {
            interrupted.cancel();
        }
        if interrupts.recv().await.is_some() {
            process::exit(130);
        }
    });
    Ok(stop)
}
