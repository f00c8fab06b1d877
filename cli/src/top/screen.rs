//! The state and the rendering of the `top` screen.

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use ratatui::{
    Frame,
    layout::{Constraint, Layout, Rect},
    style::{Color, Modifier, Style, Stylize},
    text::{Line, Span},
    widgets::{Block, Cell, Paragraph, Row as TableRow, Table},
};

use super::{
    KeyAction,
    columns::{self, Column, ContentWidths},
    history::Rates,
    watcher::ScreenUpdate,
};
use crate::{
    escape,
    output::{format_duration, format_throughput, or_placeholder, pluralize},
    report::{ShardRow, State},
    shard_name,
};

/// The lags from which a shard is shown as behind and as far behind. They match the thresholds of the library's
/// `health()` and alert rules.
const WARNING_LAG: Duration = Duration::from_mins(5);
const CRITICAL_LAG: Duration = Duration::from_mins(15);

const MAX_SHOWN_INSTANCES: usize = 8;

const HELP: &str = " q quit   s sort   e ended shards   ↑↓ scroll ";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SortOrder {
    Lag,
    Shard,
    Owner,
}

#[derive(Debug)]
pub(super) struct Screen {
    stream: String,
    consumer: String,
    rows: Vec<(ShardRow, Rates)>,
    /// Whether any refresh has succeeded. Until then, empty `rows` do not mean that the stream has no shards.
    has_data: bool,
    /// The error of the most recent refresh, if it failed.
    error: Option<String>,
    order: SortOrder,
    shows_ended: bool,
    offset: usize,
}

impl Screen {
    pub(super) fn new(stream: &str, consumer: &str) -> Self {
        Self {
            stream: escape::line(stream),
            consumer: escape::line(consumer),
            rows: Vec::new(),
            has_data: false,
            error: None,
            order: SortOrder::Lag,
            shows_ended: false,
            offset: 0,
        }
    }

    pub(super) fn update(&mut self, update: ScreenUpdate) {
        match update {
            Ok(rows) => (self.rows, self.has_data, self.error) = (rows, true, None),
            Err(error) => self.error = Some(escape::line(&error)),
        }
    }

    /// The event loop handles `Quit` itself.
    pub(super) fn apply(&mut self, action: KeyAction) {
        match action {
            KeyAction::Quit => {}
            KeyAction::Scroll(lines) => {
                let max_offset = self.visible_rows().len().saturating_sub(1);
                self.offset = self.offset.saturating_add_signed(lines as isize).min(max_offset);
            }
            KeyAction::CycleSort => {
                self.order = match self.order {
                    SortOrder::Lag => SortOrder::Shard,
                    SortOrder::Shard => SortOrder::Owner,
                    SortOrder::Owner => SortOrder::Lag,
                }
            }
            KeyAction::ToggleEnded => (self.shows_ended, self.offset) = (!self.shows_ended, 0),
        }
    }

    fn visible_rows(&self) -> Vec<&(ShardRow, Rates)> {
        let mut rows: Vec<_> =
            self.rows.iter().filter(|(row, _)| self.shows_ended || row.state != State::Ended).collect();
        match self.order {
            SortOrder::Lag => rows.sort_by_key(|(row, _)| Reverse(row.lag)),
            SortOrder::Shard => {}
            SortOrder::Owner => rows.sort_by(|(one, _), (other, _)| one.owner.cmp(&other.owner)),
        }
        rows
    }

    pub(super) fn draw(&self, frame: &mut Frame<'_>) {
        let instances = self.instances();
        let height = u16::try_from(instances.len().clamp(1, MAX_SHOWN_INSTANCES)).unwrap_or(1) + 2;
        let [title, top, shards, foot] = Layout::vertical([
            Constraint::Length(1),
            Constraint::Length(height),
            Constraint::Min(3),
            Constraint::Length(1),
        ])
        .areas(frame.area());
        frame.render_widget(self.title(title.width), title);
        if self.has_data {
            draw_instances(frame, top, instances);
        } else {
            let block = Block::bordered().title(" Instances ");
            frame.render_widget(Paragraph::new("reading the leases and the shards").dim().block(block), top);
        }
        self.draw_shards(frame, shards);
        let foot_line = match &self.error {
            Some(error) => Line::from(format!(" {error}")).red(),
            None => Line::from(HELP).dim(),
        };
        frame.render_widget(foot_line, foot);
    }

    fn title(&self, width: u16) -> Line<'_> {
        let stream = Span::from(format!(" {} ", self.stream)).bold().reversed();
        if !self.has_data {
            return Line::from(vec![stream, Span::from(format!(" consumer {}", self.consumer))]);
        }
        let open = self.rows.iter().filter(|(row, _)| row.state != State::Ended);
        let furthest = self.rows.iter().filter_map(|(row, _)| row.exact_lag()).max();
        let mut title = Line::from(vec![
            stream,
            Span::from(format!(
                " consumer {}   {}   furthest behind ",
                self.consumer,
                pluralize(open.count() as u64, "shard")
            )),
            Span::styled(furthest.map_or_else(|| "-".to_owned(), format_duration), lag_style(furthest)),
        ]);
        // Shorten the title, because a truncated lag figure would be misleading.
        if title.width() > usize::from(width) {
            title.spans[1] = Span::from(format!(" {}   behind ", self.consumer));
        }
        title
    }

    /// Returns the number of unfinished shards and the largest exact lag for each instance.
    fn instances(&self) -> BTreeMap<&str, (usize, Option<Duration>)> {
        let mut instances = BTreeMap::new();
        for (row, _) in self.rows.iter().filter(|(row, _)| row.state != State::Ended) {
            if let Some(owner) = &row.owner {
                let (shards, lag) = instances.entry(owner.as_str()).or_insert((0, None));
                (*shards, *lag) = (*shards + 1, (*lag).max(row.exact_lag()));
            }
        }
        instances
    }

    fn draw_shards(&self, frame: &mut Frame<'_>, area: Rect) {
        let shown = self.visible_rows();
        let max_width = |text: fn(&ShardRow) -> String| {
            let width = shown.iter().map(|(row, _)| Span::from(text(row)).width()).max().unwrap_or(0);
            u16::try_from(width).unwrap_or(u16::MAX)
        };
        let contents = ContentWidths {
            id: max_width(|row| escape::line(row.shard.as_str())),
            number: max_width(|row| escape::line(shard_name::number(&row.shard))),
            state: max_width(|row| row.state.as_str().to_owned()),
            owner: max_width(|row| escape::line(or_placeholder(row.owner.as_deref()))),
        };
        let columns = columns::fit(area.width.saturating_sub(2), contents);
        let line =
            |(row, rates): &&(ShardRow, Rates)| TableRow::new(columns.iter().map(|(it, _)| cell(*it, row, rates)));
        let rows = shown.iter().skip(self.offset).map(line);
        let widths = columns.iter().map(|(_, width)| Constraint::Length(*width));
        let heading = TableRow::new(columns.iter().map(|(column, _)| column.heading())).bold();
        let order = match self.order {
            SortOrder::Lag => " Shards, the furthest behind first ",
            SortOrder::Shard => " Shards ",
            SortOrder::Owner => " Shards by owner ",
        };
        frame.render_widget(Table::new(rows, widths).header(heading).block(Block::bordered().title(order)), area);
    }
}

/// `instances` maps each lease owner to its number of shards and its largest lag.
fn draw_instances(frame: &mut Frame<'_>, area: Rect, instances: BTreeMap<&str, (usize, Option<Duration>)>) {
    let block = Block::bordered().title(format!(" Instances: {} ", instances.len()));
    if instances.is_empty() {
        frame.render_widget(Paragraph::new("nobody holds a lease").yellow().block(block), area);
        return;
    }
    let row = |(owner, (shards, lag)): (&str, (usize, Option<Duration>))| {
        let behind = lag.map_or_else(|| "-".to_owned(), |lag| format!("{} behind", format_duration(lag)));
        let cells = [Cell::from(escape::line(owner)), Cell::from(pluralize(shards as u64, "shard"))];
        TableRow::new(cells.into_iter().chain([Cell::from(behind).style(lag_style(lag))]))
    };
    let widths = [Constraint::Fill(1), Constraint::Length(10), Constraint::Length(14)];
    frame.render_widget(Table::new(instances.into_iter().map(row), widths).block(block), area);
}

fn cell(column: Column, row: &ShardRow, rates: &Rates) -> Cell<'static> {
    let text = |text: Option<String>| Cell::from(text.unwrap_or_else(|| "-".to_owned()));
    match column {
        Column::Id => Cell::from(escape::line(row.shard.as_str())),
        Column::Number => Cell::from(escape::line(shard_name::number(&row.shard))),
        Column::State => Cell::from(row.state.as_str()).fg(match row.state {
            State::Live => Color::Green,
            State::Dead | State::Unreadable => Color::Red,
            State::Silent | State::Free => Color::Yellow,
            State::Held | State::Unread | State::Ended => Color::Reset,
        }),
        Column::Owner => text(row.owner.as_deref().map(escape::line)),
        Column::Weight => text(row.weight.map(format_throughput)),
        Column::Lag => {
            let lag = row.error.as_ref().map_or_else(|| row.lag_text(), |_| Some("error".to_owned()));
            text(lag).style(lag_style(row.exact_lag()))
        }
        Column::Trend => Cell::from(sparkline(&rates.lags)).style(lag_style(row.exact_lag())),
        Column::Speed => text(rates.speed.map(|speed| format!("{speed:.1}x"))),
        Column::DoneIn => text(catch_up_time(row.exact_lag(), rates.speed).map(format_duration)),
        Column::Age => text(row.age_text()),
        Column::Records => text(rates.records.map(|records| records.to_string())),
    }
}

fn lag_style(lag: Option<Duration>) -> Style {
    match lag {
        None => Style::new(),
        Some(lag) if lag >= CRITICAL_LAG => Style::new().fg(Color::Red).add_modifier(Modifier::BOLD),
        Some(lag) if lag >= WARNING_LAG => Style::new().fg(Color::Yellow),
        Some(_) => Style::new().fg(Color::Green),
    }
}

/// Returns how long a shard needs to catch up at this speed, or `None` if it is near its tip or is not catching up.
fn catch_up_time(lag: Option<Duration>, speed: Option<f64>) -> Option<Duration> {
    let (lag, speed) = lag.zip(speed)?;
    // Ignore a small lag, which fluctuates with each checkpoint.
    let catches_up = speed > 1.05 && lag > Duration::from_secs(10);
    catches_up.then(|| Duration::try_from_secs_f64(lag.as_secs_f64() / (speed - 1.0)).ok()).flatten()
}

/// Renders lags in milliseconds as a sparkline, scaled to the largest value.
fn sparkline(values: &[u64]) -> String {
    const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
    // Scale to at least one second, because smaller lags are healthy and their differences do not matter.
    let max_value = values.iter().copied().max().unwrap_or(0).max(1_000);
    let bar = |value: &u64| {
        usize::try_from(u128::from(*value) * 7 / u128::from(max_value)).map_or('█', |height| BARS[height])
    };
    values.iter().map(bar).collect()
}

#[cfg(test)]
mod tests {
    use kinesis_stream::{Checkpoint, Lease, LeaseKey, Leases, Seen};
    use ratatui::{Terminal, backend::TestBackend};
    use tokio::time::Instant;

    use super::*;
    use crate::{lag_search::ShardLag, lineage::tests::listing, liveness::LivenessTracker, report::ConsumerSnapshot};

    /// Three shards: one ended, one behind, one at its tip.
    fn look() -> Vec<(ShardRow, Rates)> {
        let lease = |shard: &str, owner: Option<&str>, checkpoint| {
            let lease = Lease::new(LeaseKey::new("archive", "quakes", shard), Seen::new(3, 9));
            lease.with_owner(owner.map(Into::into)).with_checkpoint(Some(checkpoint))
        };
        let leases = Leases::new(vec![
            lease("shardId-0", None, Checkpoint::ShardEnd),
            lease("shardId-1", Some("worker-a"), Checkpoint::Since(1)),
            lease("shardId-2", Some("worker-b"), Checkpoint::Since(1)).with_weight(Some(340_000)),
        ]);
        let progress =
            |seconds| ShardLag { lag: Duration::from_secs(seconds), arrived_at: Some(0), ..ShardLag::default() };
        let progress = [("shardId-1".into(), Ok(progress(0))), ("shardId-2".into(), Ok(progress(600)))].into();
        let shards = listing("shardId-0! shardId-1<shardId-0 shardId-2<shardId-0");
        let (now, holders) = (Instant::now(), LivenessTracker::default());
        let moment = ConsumerSnapshot {
            retention: crate::expiry::Retention::default(),
            shards: &shards,
            leases: &leases,
            tracker: &holders,
            lags: &progress,
            now,
            service_now: 9_000,
        };
        let rates = |row: &ShardRow| match row.lag {
            Some(Duration::ZERO) => Rates { speed: Some(1.0), lags: vec![0, 0], records: None },
            _ => Rates { speed: Some(3.0), lags: vec![700_000, 350_000, 600_000], records: Some(250) },
        };
        moment.rows().into_iter().map(|row| (row.clone(), rates(&row))).collect()
    }

    fn drawn(screen: &Screen) -> Vec<String> {
        let mut terminal = Terminal::new(TestBackend::new(110, 12)).unwrap();
        terminal.draw(|frame| screen.draw(frame)).unwrap();
        let buffer = terminal.backend().buffer().clone();
        let line = |line: &[ratatui::buffer::Cell]| line.iter().map(ratatui::buffer::Cell::symbol).collect::<String>();
        buffer.content.chunks(110).map(|cells| line(cells).trim_end().to_owned()).collect()
    }

    #[test]
    fn the_screen_shows_who_is_behind_and_for_how_long() {
        let mut screen = Screen::new("quakes", "archive");
        screen.update(Ok(look()));
        let lines = drawn(&screen);
        assert_eq!(lines[0], " quakes  consumer archive   2 shards   furthest behind 10m");
        let cells = |line: &str| line.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
        assert_eq!(cells(&lines[2]), ["│worker-a", "1", "shard", "0s", "behind", "│"]);
        assert_eq!(
            cells(&lines[7]),
            ["│shardId-2", "silent", "worker-b", "340kB/s", "10m", "█▄▇", "3.0x", "5m", "9s", "250", "│"]
        );
        assert_eq!(
            cells(&lines[8]),
            ["│shardId-1", "silent", "worker-a", "-", "0s", "▁▁", "1.0x", "-", "9s", "-", "│"]
        );
        assert!(lines[9].starts_with("│ "), "{lines:#?}");
    }

    #[test]
    fn the_screen_counts_nothing_until_a_look_succeeds() {
        let mut screen = Screen::new("quakes", "archive");
        for look in [Err("the table is missing".to_owned()), Ok(Vec::new())] {
            let lines = drawn(&screen);
            assert_eq!(lines[0], " quakes  consumer archive");
            assert!(lines[2].contains("reading the leases") && !lines.concat().contains('0'), "{lines:#?}");
            screen.update(look);
        }
        assert!(drawn(&screen)[2].contains("nobody holds a lease"));
    }

    #[test]
    fn keys_sort_scroll_and_show_more_and_an_error_keeps_the_shards() {
        let mut screen = Screen::new("quakes", "archive");
        screen.update(Ok(look()));
        let shards =
            |screen: &Screen| screen.visible_rows().iter().map(|(row, _)| row.shard.to_string()).collect::<Vec<_>>();
        screen.apply(KeyAction::CycleSort);
        assert_eq!(shards(&screen), ["shardId-1", "shardId-2"]);
        screen.apply(KeyAction::ToggleEnded);
        assert_eq!(shards(&screen), ["shardId-0", "shardId-1", "shardId-2"]);
        screen.apply(KeyAction::Scroll(20));
        assert_eq!(screen.offset, 2);
        screen.apply(KeyAction::Scroll(-1));
        screen.update(Err("the table is missing".to_owned()));
        let lines = drawn(&screen);
        assert!(lines[7].starts_with("│shardId-1"), "{lines:#?}");
        assert_eq!(lines[11], " the table is missing");
    }
}
