//! The signals with which a terminal or a supervisor asks a process to end.

use std::io;

use futures::{Stream, stream};

/// Yields at each Ctrl-C and SIGTERM.
#[cfg(unix)]
pub(crate) fn requests_to_end() -> io::Result<impl Stream<Item = ()> + Send + Unpin> {
    use tokio::signal::unix::{SignalKind, signal};

    let listen = |kind| signal(kind).map(|mut signal| stream::poll_fn(move |cx| signal.poll_recv(cx)));
    Ok(stream::select(listen(SignalKind::interrupt())?, listen(SignalKind::terminate())?))
}

/// Yields at each Ctrl-C and Ctrl-Break, when the console closes, and when the system or the container shuts down.
#[cfg(windows)]
pub(crate) fn requests_to_end() -> io::Result<impl Stream<Item = ()> + Send + Unpin> {
    use tokio::signal::windows::{ctrl_break, ctrl_c, ctrl_close, ctrl_shutdown};

    let (mut c, mut pause, mut close, mut shutdown) = (ctrl_c()?, ctrl_break()?, ctrl_close()?, ctrl_shutdown()?);
    let keys =
        stream::select(stream::poll_fn(move |cx| c.poll_recv(cx)), stream::poll_fn(move |cx| pause.poll_recv(cx)));
    let (close, shutdown) =
        (stream::poll_fn(move |cx| close.poll_recv(cx)), stream::poll_fn(move |cx| shutdown.poll_recv(cx)));
    Ok(stream::select(keys, stream::select(close, shutdown)))
}

#[cfg(not(any(unix, windows)))]
pub(crate) fn requests_to_end() -> io::Result<stream::Empty<()>> {
    Err(io::ErrorKind::Unsupported.into())
}
