//! The full-screen view of `felix top`. Scope: per command.
//! Owns: the terminal, the selected table and its scroll position.
//! Invariants: the terminal is restored on return; old metrics are marked as stale; all text is escaped.

use std::io;
use std::mem::ManuallyDrop;
use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant};

use crossterm::event::{self, Event, KeyCode, KeyEvent, KeyModifiers};
use felix_sdk_tools::failure::Outcome;
use felix_sdk_tools::interrupt::Interrupt;
use felix_wire::text::escape;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Style, Stylize};
use ratatui::text::{Line, Span};
use ratatui::{DefaultTerminal, Frame, widgets};

use super::Snapshot;
use super::tables::{self, Level, Table};

/// The longest that a new snapshot or a signal waits to be noticed.
const TICK: Duration = Duration::from_millis(100);
const STALE_AFTER: Duration = Duration::from_secs(3);
const COLUMN_GAP: u16 = 2;
/// Columns are dropped before names are cut below this width, or below half of the line.
const NAME_WIDTH_MIN: u16 = 24;

struct Screen {
    summary: (String, Level),
    tables: Vec<Table>,
    requested: Instant,
    /// Why the last request failed.
    error: Option<String>,
    /// 0 is the overview, and N is the Nth table alone.
    view: usize,
    scroll: usize,
    /// The rows that fit when one table is shown.
    page: usize,
}

/// Runs until the user quits or a signal arrives.
pub fn show(first: &Snapshot, updates: &Receiver<Outcome<Snapshot>>, stop: &Interrupt) -> io::Result<()> {
    let outcome = ratatui::try_init().and_then(|terminal| {
        // Its destructor only shows the cursor, and panics if the terminal has closed.
        let mut terminal = ManuallyDrop::new(terminal);
        Screen::new(first).run(&mut terminal, updates, stop).and(terminal.show_cursor())
    });
    outcome.and(ratatui::try_restore())
}

impl Screen {
    fn new(snapshot: &Snapshot) -> Screen {
        let (summary, tables) = (tables::summary(snapshot), tables::all(snapshot));
        Screen { summary, tables, requested: snapshot.requested, error: None, view: 0, scroll: 0, page: 1 }
    }

    fn run(
        mut self,
        terminal: &mut DefaultTerminal,
        updates: &Receiver<Outcome<Snapshot>>,
        stop: &Interrupt,
    ) -> io::Result<()> {
        while !stop.happened() {
            match updates.try_recv() {
                Ok(Ok(new)) => self = Screen { view: self.view, scroll: self.scroll, ..Screen::new(&new) },
                Ok(Err(failure)) => self.error = Some(failure.message),
                Err(_) => {}
            }
            terminal.draw(|frame| self.draw(frame))?;
            if event::poll(TICK)?
                && let Event::Key(key) = event::read()?
                && !self.handle_key(key)
            {
                break;
            }
        }
        Ok(())
    }

    /// Returns false to quit.
    fn handle_key(&mut self, key: KeyEvent) -> bool {
        let (views, view, scroll) = (self.tables.len() + 1, self.view, self.scroll);
        (self.view, self.scroll) = match key.code {
            KeyCode::Char('q') => return false,
            KeyCode::Char('c') if key.modifiers.contains(KeyModifiers::CONTROL) => return false,
            KeyCode::Char(digit @ '0'..='9') => ((digit as usize - '0' as usize).min(views - 1), 0),
            KeyCode::Esc => (0, 0),
            KeyCode::Tab | KeyCode::Right => ((view + 1) % views, 0),
            KeyCode::BackTab | KeyCode::Left => ((view + views - 1) % views, 0),
            KeyCode::Down | KeyCode::Char('j') => (view, scroll + 1),
            KeyCode::Up | KeyCode::Char('k') => (view, scroll.saturating_sub(1)),
            KeyCode::PageDown => (view, scroll + self.page),
            KeyCode::PageUp => (view, scroll.saturating_sub(self.page)),
            _ => (view, scroll),
        };
        true
    }

    fn draw(&mut self, frame: &mut Frame<'_>) {
        let [status, mut body, keys] =
            Layout::vertical([Constraint::Length(1), Constraint::Fill(1), Constraint::Length(1)])
                .areas(frame.area());
        let whole = body;
        if let Some(table) = self.view.checked_sub(1).map(|index| &self.tables[index]) {
            self.page = usize::from(body.height.saturating_sub(1)).max(1);
            self.scroll = self.scroll.min(table.rows.len().saturating_sub(self.page));
            draw_table(frame, body, table, self.scroll);
        } else {
            for (table, height) in self.tables.iter().zip(heights(&self.tables, body.height)) {
                draw_table(frame, Rect { height, ..body }, table, 0);
                body.y += height;
            }
        }
        let age = self.requested.elapsed();
        if self.error.is_some() || age > STALE_AFTER {
            let why = escape(self.error.as_deref().unwrap_or("waiting for the control plane"));
            let text = format!("STALE, {} s old: {why}", age.as_secs());
            frame.render_widget(Line::styled(text, style(Level::Critical).bold().reversed()), status);
            frame.buffer_mut().set_style(whole, Style::reset().dim());
        } else {
            frame.render_widget(Line::styled(&self.summary.0, style(self.summary.1).bold()), status);
        }
        let titles = ["all"].into_iter().chain(self.tables.iter().map(|table| table.title));
        let tabs = titles.enumerate().flat_map(|(view, title)| {
            let tab = Span::raw(format!("{view} {title}"));
            [Span::raw("  "), if view == self.view { tab.reversed() } else { tab }]
        });
        frame.render_widget(Line::from_iter([Span::raw("q quit")].into_iter().chain(tabs)), keys);
    }
}

/// Shares `lines` evenly among the tables that have rows. Each needs a header and a row to appear at all.
fn heights(tables: &[Table], mut lines: u16) -> Vec<u16> {
    let mut heights = vec![0; tables.len()];
    for row in 0..usize::from(lines) {
        let cost = if row == 0 { 2 } else { 1 };
        for (height, table) in heights.iter_mut().zip(tables) {
            if row < table.rows.len() && lines >= cost && (row == 0 || *height > 0) {
                (*height, lines) = (*height + cost, lines - cost);
            }
        }
    }
    heights
}

fn draw_table(frame: &mut Frame<'_>, area: Rect, table: &Table, scroll: usize) {
    let shown = table.rows.iter().skip(scroll).take(usize::from(area.height.saturating_sub(1)));
    let mut headers: Vec<String> = table.headers.iter().map(|&header| header.to_owned()).collect();
    if shown.len() < table.total {
        headers[0] += &format!(" {}-{} of {}", scroll + 1, scroll + shown.len(), table.total);
    }
    let header = (&headers, Style::new().reversed());
    let rows: Vec<(Vec<Line<'_>>, Style)> = [header]
        .into_iter()
        .chain(shown.map(|row| (&row.cells, style(row.level))))
        .map(|(cells, style)| (cells.iter().map(|cell| Line::raw(escape(cell))).collect(), style))
        .collect();
    let width = |column: usize| {
        let widest = rows.iter().map(|(cells, _)| cells[column].width()).max().unwrap_or(0);
        widest.min(usize::from(area.width)) as u16
    };
    // The name takes whatever the metrics leave.
    let mut widths = vec![Constraint::Fill(1)];
    let mut used = width(0).min(NAME_WIDTH_MIN.max(area.width / 2));
    for width in (1..headers.len()).map(width) {
        used = used.saturating_add(width).saturating_add(COLUMN_GAP);
        widths.extend((used <= area.width).then_some(Constraint::Length(width)));
    }
    let rows = rows.into_iter().map(|(cells, style)| {
        let cells = cells.into_iter().take(widths.len()).enumerate();
        widgets::Row::new(cells.map(|(column, cell)| if column == 0 { cell } else { cell.right_aligned() }))
            .style(style)
    });
    frame.render_widget(widgets::Table::new(rows, &widths).column_spacing(COLUMN_GAP), area);
}

fn style(level: Level) -> Style {
    match level {
        Level::Normal => Style::new(),
        Level::Warning => Style::new().yellow(),
        Level::Critical => Style::new().red(),
    }
}
