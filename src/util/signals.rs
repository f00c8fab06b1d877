//! Listens for the shutdown signals that a terminal or a supervisor sends to a process.

use std::{future::ready, io, sync::mpsc, thread};

use futures::{Stream, StreamExt, stream};
use tokio::runtime::{Builder, Runtime};

/// Calls `on_signal` for each shutdown signal that arrives after this function returns. The callback runs on a
/// dedicated thread that lives as long as the process.
///
/// Blocks until the signal handlers are installed, and returns an error if the thread or the handlers cannot be set up.
pub(crate) fn listen(on_signal: fn()) -> io::Result<()> {
    let (started, outcome) = mpsc::channel();
    // Build the runtime on the new thread, because dropping a runtime after an error would panic inside the caller's
    // task.
    thread::Builder::new().name("kinesis-signals".into()).spawn(move || match register() {
        Ok((runtime, signals)) => {
            _ = started.send(Ok(()));
            runtime.block_on(signals.for_each(|()| {
                on_signal();
                ready(())
            }));
        }
        Err(error) => _ = started.send(Err(error)),
    })?;
    outcome.recv().map_err(io::Error::other)?
}

/// Builds a single-threaded runtime and installs the shutdown signal handlers on it. Returns the runtime and the stream
/// of signals, which the runtime must drive.
fn register() -> io::Result<(Runtime, impl Stream<Item = ()>)> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let signals = {
        let _entered = runtime.enter();
        shutdown_signals()?
    };
    Ok((runtime, signals))
}

/// Returns a stream that yields on each Ctrl-C and SIGTERM.
#[cfg(unix)]
fn shutdown_signals() -> io::Result<impl Stream<Item = ()>> {
    use tokio::signal::unix::{SignalKind, signal};

    let listen = |kind| signal(kind).map(|mut signal| stream::poll_fn(move |cx| signal.poll_recv(cx)));
    Ok(stream::select(listen(SignalKind::interrupt())?, listen(SignalKind::terminate())?))
}

/// Returns a stream that yields on each Ctrl-C and Ctrl-Break, when the console closes, and when the system or the
/// container shuts down.
#[cfg(windows)]
fn shutdown_signals() -> io::Result<impl Stream<Item = ()>> {
    use tokio::signal::windows::{ctrl_break, ctrl_c, ctrl_close, ctrl_shutdown};

    let (mut c, mut pause, mut close, mut shutdown) = (ctrl_c()?, ctrl_break()?, ctrl_close()?, ctrl_shutdown()?);
    let keys =
        stream::select(stream::poll_fn(move |cx| c.poll_recv(cx)), stream::poll_fn(move |cx| pause.poll_recv(cx)));
    let (close, shutdown) =
        (stream::poll_fn(move |cx| close.poll_recv(cx)), stream::poll_fn(move |cx| shutdown.poll_recv(cx)));
    Ok(stream::select(keys, stream::select(close, shutdown)))
}

#[cfg(not(any(unix, windows)))]
fn shutdown_signals() -> io::Result<stream::Empty<()>> {
    Err(io::ErrorKind::Unsupported.into())
}
