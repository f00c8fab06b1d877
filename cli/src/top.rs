//! `kinesis-stream top`: the consumer on a live screen.
//!
//! `watcher` looks at the consumer again and again, `history` makes rates of what it sees, and `screen` draws
//! it. Keys and new looks wake the loop here.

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

/// What a key does.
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
    // It restores the terminal also after a panic.
    let mut terminal = ratatui::try_init().context("cannot use the terminal")?;
    let mut keys = EventStream::new();
    let ended = loop {
        if let Err(error) = terminal.draw(|frame| screen.draw(frame)) {
            break Err(error.into());
        }
        select! {
            Some(update) = updates.recv() => screen.update(update),
            // It ends only after this loop.
            () = &mut watching => {}
            key = keys.next() => match key {
                Some(Ok(Event::Key(key))) => match KeyAction::from_key(key) {
                    Some(KeyAction::Quit) => break Ok(()),
                    Some(action) => screen.apply(action),
                    None => {}
                },
                // Another event, such as a new size.
                Some(Ok(_)) => {}
                Some(Err(error)) => break Err(error.into()),
                None => break Ok(()),
            },
        }
    };
    let restored = ratatui::try_restore();
    ended.and(restored.map_err(Into::into))
}
