//! `kinesis-stream top`: a live terminal view of a consumer.
//!
//! `watcher` polls the consumer's leases and lag, `history` derives rates from the measurements, and `screen` draws
//! them. The event loop in this file redraws after each key press or update.

use std::{io::IsTerminal, pin::pin, time::Duration};

use anyhow::{Context, Result, bail};
use clap::Args;
use crossterm::event::{Event, EventStream, KeyCode, KeyEvent, KeyEventKind, KeyModifiers};
use futures::StreamExt;
use tokio::{select, sync::mpsc};

use self::{screen::Screen, watcher::Watcher};
use crate::{access::Access, output};

mod columns;
mod history;
mod screen;
mod traffic;
mod watcher;

#[derive(Debug, Args)]
pub(crate) struct TopOptions {
    /// How often to read the leases
    #[arg(long, value_name = "TIME", value_parser = output::parse_duration, default_value = "2s")]
    every: Duration,
    /// How often to measure the lag and the records that arrive a second; it costs two to four reads of each shard
    #[arg(long, value_name = "TIME", value_parser = output::parse_duration, default_value = "5s")]
    lag_every: Duration,
}

/// The action that a key press triggers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum KeyAction {
    Quit,
    /// Scroll by this many lines.
    Scroll(i32),
    /// Sort by the next column.
    CycleSort,
    /// Show or hide the shards that were read to their end.
    ToggleEnded,
}

impl KeyAction {
    /// Returns the action for a key press in the `top` screen, or `None` for a key release or an unbound key.
    fn from_key(key: KeyEvent) -> Option<Self> {
        if key.kind == KeyEventKind::Release {
            return None;
        }
        match key.code {
            KeyCode::Char('c') if key.modifiers.contains(KeyModifiers::CONTROL) => Some(Self::Quit),
            KeyCode::Char('q') | KeyCode::Esc => Some(Self::Quit),
            KeyCode::Down | KeyCode::Char('j') => Some(Self::Scroll(1)),
            KeyCode::Up | KeyCode::Char('k') => Some(Self::Scroll(-1)),
            KeyCode::PageDown | KeyCode::Char(' ') => Some(Self::Scroll(20)),
            KeyCode::PageUp => Some(Self::Scroll(-20)),
            KeyCode::Char('s') => Some(Self::CycleSort),
            KeyCode::Char('e') => Some(Self::ToggleEnded),
            _ => None,
        }
    }
}

/// Shows the screen until the user quits.
pub(crate) async fn run(options: &TopOptions, access: &Access) -> Result<()> {
    if !std::io::stdout().is_terminal() {
        bail!("`top` needs a terminal; use `leases` or `lag`, with --json for programs");
    }
    let watcher = Watcher::new(access, options.lag_every).await?;
    let mut screen = Screen::new(access.stream_name()?, access.consumer_label());
    let (update_sender, mut updates) = mpsc::channel(1);
    let mut watching = pin!(watcher.run(options.every, update_sender));
    // `try_init` installs a panic hook that restores the terminal.
    let mut terminal = ratatui::try_init().context("cannot use the terminal")?;
    let mut keys = EventStream::new();
    let ended = loop {
        if let Err(error) = terminal.draw(|frame| screen.draw(frame)) {
            break Err(error.into());
        }
        select! {
            Some(update) = updates.recv() => screen.update(update),
            // This only drives the watcher, which does not finish while `updates` is alive.
            () = &mut watching => {}
            key = keys.next() => match key {
                Some(Ok(Event::Key(key))) => match KeyAction::from_key(key) {
                    Some(KeyAction::Quit) => break Ok(()),
                    Some(action) => screen.apply(action),
                    None => {}
                },
                // Any other event, such as a resize, only causes a redraw.
                Some(Ok(_)) => {}
                Some(Err(error)) => break Err(error.into()),
                None => break Ok(()),
            },
        }
    };
    let restored = ratatui::try_restore();
    ended.and(restored.map_err(Into::into))
}
