//! Human-readable tables and field lists: aligned, without borders, with states in colour. The text always
//! contains colour escape codes; the output stream strips them if it is not a terminal.

use std::borrow::Cow;

pub use stor_client::tone::Tone;
use stor_input::text::printable;
use tabled::builder::Builder;
use tabled::settings::object::{Columns, Rows};
use tabled::settings::{Alignment, Color, Padding, Style};

fn color(tone: Tone) -> Option<Color> {
    match tone {
        Tone::Plain => None,
        Tone::Good => Some(Color::FG_GREEN),
        Tone::Warn => Some(Color::FG_YELLOW),
        Tone::Bad => Some(Color::FG_RED),
        Tone::Faint => Some(Color::FG_BRIGHT_BLACK),
    }
}

/// Returns `text` in the colour of a tone.
pub fn paint(tone: Tone, text: &str) -> String {
    color(tone).map_or_else(|| text.to_owned(), |color| color.colorize(text))
}

/// A table cell: its text and colour.
#[derive(Clone, Debug)]
pub struct Cell {
    text: String,
    tone: Tone,
}

impl Cell {
    /// A state of the API, in its colour.
    pub fn state(state: &impl serde::Serialize) -> Self {
        Self::word(stor_api::objects::word(state))
    }

    /// A word for a state, in its colour.
    pub fn word(word: &str) -> Self {
        Self::new(word, Tone::of(word))
    }

    pub fn new(text: impl Into<String>, tone: Tone) -> Self {
        Self {
            text: text.into(),
            tone,
        }
    }
}

impl<T: Into<String>> From<T> for Cell {
    fn from(text: T) -> Self {
        Self::new(text, Tone::Plain)
    }
}

/// A table column: its title, alignment and visibility.
#[derive(Clone, Copy, Debug)]
pub struct Column {
    title: &'static str,
    right: bool,
    optional: bool,
}

impl Column {
    /// Creates a left-aligned column, for text.
    pub const fn left(title: &'static str) -> Self {
        Self {
            title,
            right: false,
            optional: false,
        }
    }

    /// Creates a right-aligned column, for numbers.
    pub const fn right(title: &'static str) -> Self {
        Self {
            title,
            right: true,
            optional: false,
        }
    }

    /// Creates a left-aligned column that is hidden if all its cells are empty.
    pub const fn optional(title: &'static str) -> Self {
        Self {
            title,
            right: false,
            optional: true,
        }
    }
}

/// Number of spaces between two columns.
const GAP: usize = 2;
/// Minimum width for wrapping the last column. With less space, its text is printed below the row.
const MIN_WRAP_WIDTH: usize = 28;
/// Indentation of text that is printed below its row.
const CONTINUATION_INDENT: &str = "    ";

/// The titles of the columns that a narrow terminal may hide, the most useful first. All others always stay, such as
/// names, states and reasons.
#[rustfmt::skip]
const MINOR_COLUMNS: [&str; 35] = [
    "FREE", "CAPACITY", "DATA FROM", "PURGED AFTER", "PROGRESS", "IN SYNC", "SIZE", "ATTACHED", "SCRUB",
    "LAST BACKUP", "NEXT RUN", "GATEWAY", "ADDRESS", "REMOTE", "POOL", "KEPT AS", "DELETED", "CREATED", "GROUP",
    "TENANT", "CLASS", "REPLICAS", "PROVISIONED", "ALLOCATED", "EXCLUSIVE", "REFERENCED", "DATA", "UPLOADED",
    "SCHEDULE", "SCHEDULES", "SOURCE", "CLUSTER", "LOCATION", "TRANSPORTS", "BUILD",
];

/// Wraps `text` at spaces. A word longer than `width` gets a line of its own.
fn wrap(text: &str, width: usize) -> Vec<Cow<'_, str>> {
    let options = textwrap::Options::new(width).break_words(false);
    textwrap::wrap(text, options.word_splitter(textwrap::WordSplitter::NoHyphenation))
}

/// Builds a [`Table`] with one row for each item. Each column has its title, its constructor of [`Column`] and its cell.
#[macro_export]
macro_rules! table {
    ($item:pat in $items:expr; $(let $name:pat = $value:expr;)* $($title:literal $kind:ident => $cell:expr,)*) => {{
        let mut table = $crate::output::table::Table::new(&[$($crate::output::table::Column::$kind($title)),*]);
        for $item in $items {
            $(let $name = $value;)*
            table.row([$($cell.into()),*]);
        }
        table
    }};
}

/// A table with a header row.
#[derive(Clone, Debug)]
pub struct Table {
    columns: Vec<Column>,
    rows: Vec<Vec<Cell>>,
}

impl Table {
    pub fn new(columns: &[Column]) -> Self {
        Self {
            columns: columns.to_vec(),
            rows: Vec::new(),
        }
    }

    /// Adds a row. Its text is escaped, so that it cannot start a line or control the terminal.
    pub fn row<const N: usize>(&mut self, cells: [Cell; N]) {
        let escaped = cells.map(|cell| Cell::new(printable(&cell.text), cell.tone));
        self.rows.push(escaped.into());
    }

    /// Moves the column `CLAIM` to the front, if a row has one: that is the name that a user of Kubernetes knows.
    #[must_use]
    pub fn led_by_claim(mut self) -> Self {
        let index = self.titles().position(|title| title == "CLAIM");
        let Some(index) = index.filter(|index| self.is_visible(*index)) else {
            return self;
        };
        let column = self.columns.remove(index);
        self.columns.insert(0, column);
        for row in &mut self.rows {
            let cell = row.remove(index);
            row.insert(0, if cell.text.is_empty() { "-".into() } else { cell });
        }
        self
    }

    pub(super) fn titles(&self) -> impl Iterator<Item = &str> {
        self.columns.iter().map(|column| column.title)
    }

    pub(super) fn text(&self, row: usize, column: usize) -> &str {
        let cell = self.rows.get(row).and_then(|cells| cells.get(column));
        cell.map_or("", |cell| cell.text.as_str())
    }

    /// Renders the table, with a newline after every line. If it is wider than `width`, minor columns are
    /// hidden. Then the last column, which holds the long texts, is wrapped, or is moved below its row if too little
    /// space remains. Other columns and single words such as paths are never broken.
    pub fn render(&self, width: Option<usize>) -> String {
        let mut visible: Vec<usize> = (0..self.columns.len()).filter(|i| self.is_visible(*i)).collect();
        if let Some(width) = width {
            if let [first, rest @ ..] = visible.as_slice()
                && let [second, _, ..] = self.fitting(rest, 0).as_slice()
                && self.width_of(*first) + GAP + self.width_of(*second) > width
            {
                return self.render_on_two_lines(*first, rest, width);
            }
            visible = self.fitting(&visible, width);
        }
        let widths: Vec<usize> = visible.iter().map(|index| self.width_of(*index)).collect();
        let Some((width, (last, (_, others)))) =
            width
                .zip(visible.last().zip(widths.split_last()))
                .filter(|(width, _)| {
                    widths.iter().sum::<usize>() + GAP * widths.len().saturating_sub(1) > *width
                })
        else {
            return self.render_columns(&visible);
        };
        let available = width.saturating_sub(others.iter().map(|width| width + GAP).sum());
        if available >= MIN_WRAP_WIDTH {
            let mut wrapped = self.clone();
            for cell in wrapped.rows.iter_mut().filter_map(|row| row.get_mut(*last)) {
                cell.text = wrap(&cell.text, available).join("\n");
            }
            return wrapped.render_columns(&visible);
        }
        let (_, leading) = visible.split_last().unwrap_or((last, &[]));
        let text = self.render_columns(leading);
        let mut lines = text.lines();
        let titles = lines.next().unwrap_or_default();
        let title = self.columns.get(*last).map_or("", |column| column.title);
        let mut below = format!("{titles}\n{CONTINUATION_INDENT}{}\n", Color::BOLD.colorize(title));
        for (line, row) in lines.zip(&self.rows) {
            below.extend([line, "\n"]);
            let Some(cell) = row.get(*last).filter(|cell| !cell.text.is_empty()) else {
                continue;
            };
            for part in wrap(&cell.text, width.saturating_sub(CONTINUATION_INDENT.len())) {
                below.extend([CONTINUATION_INDENT, &paint(cell.tone, &part), "\n"]);
            }
        }
        below
    }

    /// For rows with two long names, such as those that Kubernetes gives to a volume and its snapshot.
    fn render_on_two_lines(&self, first: usize, rest: &[usize], width: usize) -> String {
        let rest = self.fitting(rest, width.saturating_sub(CONTINUATION_INDENT.len()));
        let (above, below) = (self.render_columns(&[first]), self.render_columns(&rest));
        let rows = above.lines().zip(below.lines());
        rows.flat_map(|(above, below)| [above, "\n", CONTINUATION_INDENT, below, "\n"])
            .collect()
    }

    /// Returns the columns that must stay, and as many minor ones as fit. Those with only placeholders come last.
    fn fitting(&self, columns: &[usize], width: usize) -> Vec<usize> {
        let rank = |index: usize| {
            let title = self.columns.get(index).filter(|_| index > 0)?.title;
            let is_empty = (0..self.rows.len()).all(|row| matches!(self.text(row, index), "" | "-"));
            Some((is_empty, MINOR_COLUMNS.iter().position(|minor| *minor == title)?))
        };
        let fits = |columns: &[usize]| {
            let mut widths: Vec<usize> = columns.iter().map(|index| self.width_of(*index)).collect();
            // A long last column is wrapped or moved below its row.
            widths.pop_if(|last| *last > MIN_WRAP_WIDTH);
            widths.iter().map(|width| width + GAP).sum::<usize>() <= width + GAP
        };
        let (mut minor, mut kept): (Vec<usize>, Vec<usize>) =
            columns.iter().partition(|index| rank(**index).is_some());
        minor.sort_by_key(|index| rank(*index));
        for index in minor {
            let mut wider = kept.clone();
            wider.insert(kept.partition_point(|other| *other < index), index);
            if fits(&wider) {
                kept = wider;
            }
        }
        kept
    }

    fn width_of(&self, index: usize) -> usize {
        let title = self.columns.get(index).map_or("", |column| column.title);
        let cells = self.rows.iter().filter_map(|row| row.get(index));
        let texts = cells.flat_map(|cell| cell.text.lines()).chain([title]);
        texts.map(|text| text.chars().count()).max().unwrap_or(0)
    }

    fn render_columns(&self, visible: &[usize]) -> String {
        let columns: Vec<Column> = visible
            .iter()
            .filter_map(|i| self.columns.get(*i).copied())
            .collect();
        let mut builder = Builder::default();
        builder.push_record(columns.iter().map(|c| c.title));
        for row in &self.rows {
            builder.push_record(
                visible
                    .iter()
                    .map(|i| row.get(*i).map_or("", |cell| cell.text.as_str())),
            );
        }
        let mut table = builder.build();
        table.with(Style::empty()).with(Padding::new(0, GAP, 0, 0));
        table.modify(Rows::first(), Color::BOLD);
        for (position, column) in columns.iter().enumerate() {
            if column.right {
                table.modify(Columns::one(position), Alignment::right());
            }
        }
        if columns.is_empty() {
            return String::new();
        }
        table.modify(Columns::one(columns.len() - 1), Padding::zero());
        for (line, row) in self.rows.iter().enumerate() {
            for (position, index) in visible.iter().enumerate() {
                if let Some(color) = row
                    .get(*index)
                    .filter(|c| !c.text.is_empty())
                    .and_then(|c| color(c.tone))
                {
                    table.modify((line + 1, position), color);
                }
            }
        }
        normalize_lines(&table.to_string())
    }

    fn is_visible(&self, index: usize) -> bool {
        self.columns.get(index).is_some_and(|c| !c.optional)
            || self
                .rows
                .iter()
                .any(|row| row.get(index).is_some_and(|cell| !cell.text.is_empty()))
    }
}

/// A list of `Name:  value` lines with aligned values.
#[derive(Clone, Debug, Default)]
pub struct Fields {
    fields: Vec<(String, Cell)>,
}

impl Fields {
    /// Adds a field.
    pub fn field(&mut self, name: &str, value: impl Into<Cell>) -> &mut Self {
        self.fields.push((name.to_owned(), value.into()));
        self
    }

    /// Adds a field unless `value` is empty.
    pub fn optional(&mut self, name: &str, value: &str) -> &mut Self {
        if value.is_empty() {
            self
        } else {
            self.field(name, value)
        }
    }

    pub fn render(&self) -> String {
        let width = self
            .fields
            .iter()
            .map(|(name, _)| name.chars().count())
            .max()
            .unwrap_or(0)
            + 2;
        let mut text = String::new();
        for (name, value) in &self.fields {
            let label = format!("{name}:");
            let mut lines = value.text.lines().map(printable);
            let first = paint(value.tone, &lines.next().unwrap_or_default());
            text.extend([format!("{label:<width$} {first}\n")]);
            for line in lines {
                text.extend([format!("{:<width$} {}\n", "", paint(value.tone, &line))]);
            }
        }
        text
    }
}

/// Strips trailing whitespace from every line and terminates each with a newline.
fn normalize_lines(text: &str) -> String {
    let lines: Vec<String> = text
        .lines()
        .map(|line| format!("{}\n", line.trim_end()))
        .collect();
    lines.concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_text_cannot_control_the_terminal() {
        let mut table = Table::new(&[Column::left("CHANGE")]);
        table.row(["x\u{1b}[2J\nLINE2\u{202e}".into()]);
        let text = table.render(None);
        assert_eq!(
            text.lines().skip(1).collect::<Vec<_>>(),
            [r"x\u{1b}[2J\nLINE2\u{202e}"]
        );
        let fields = Fields::default().field("Properties", "a=\u{2028}b").render();
        assert!(fields.ends_with(" a=\\u{2028}b\n"), "{fields}");
    }

    fn plain(text: &str) -> String {
        anstream::adapter::strip_str(text).to_string()
    }

    fn example() -> Table {
        let mut table = Table::new(&[
            Column::left("NAME"),
            Column::right("SIZE"),
            Column::left("STATE"),
            Column::optional("REASON"),
        ]);
        table.row([
            "db1".into(),
            "10.0 GiB".into(),
            Cell::new("healthy", Tone::Good),
            "".into(),
        ]);
        table.row([
            "a-longer-name".into(),
            "512 B".into(),
            Cell::new("failed", Tone::Bad),
            "".into(),
        ]);
        table
    }

    #[test]
    fn columns_are_aligned_without_borders_or_trailing_spaces() {
        insta::assert_snapshot!(plain(&example().render(None)), @r"
        NAME               SIZE  STATE
        db1            10.0 GiB  healthy
        a-longer-name     512 B  failed
        ");
    }

    #[test]
    fn optional_column_is_shown_when_a_cell_has_text() {
        let mut table = example();
        table.row(["c".into(), "1 B".into(), "x".into(), "because".into()]);
        assert!(plain(&table.render(None)).contains("REASON"));
    }

    #[test]
    fn colour_codes_enclose_the_cell_text() {
        let text = example().render(None);
        assert!(text.contains("\u{1b}[32mhealthy"), "{text:?}");
    }

    #[test]
    fn minor_columns_make_room_for_long_names_but_the_state_stays() {
        let titles = ["NAME", "SIZE", "STATE", "REPLICAS", "ATTACHED", "CLAIM"];
        let mut table = Table::new(&titles.map(Column::left));
        let name = "kc1.pvc-00e58d19-145a-444a-ab28-6b4e221c1d8f";
        table.row([name, "1.0 GiB", "degraded", "s1 s2", "-", "shop/db"].map(Cell::from));
        let table = table.led_by_claim();
        for (width, expected) in [
            (None, "CLAIM NAME SIZE STATE REPLICAS ATTACHED"),
            (Some(85), "CLAIM NAME SIZE STATE REPLICAS"),
            (Some(80), "CLAIM NAME SIZE STATE"),
            (Some(65), "CLAIM NAME STATE"),
        ] {
            let text = plain(&table.render(width));
            let header: Vec<_> = text.lines().next().unwrap().split_whitespace().collect();
            assert_eq!(
                (header.join(" "), text.lines().count()),
                (expected.to_owned(), 2),
                "{text}"
            );
        }
    }

    #[test]
    fn two_long_names_get_a_line_each() {
        let mut table = Table::new(&["VOLUME", "NAME", "SIZE", "STATE", "CREATED"].map(Column::left));
        let id = "00e58d19-145a-444a-ab28-6b4e221c1d8f";
        let (volume, name) = (format!("kc1.pvc-{id}"), format!("snapshot-{id}"));
        table.row([&volume, &name, "1.0 GiB", "ready", "2027-01-03 02:00:36Z"].map(Cell::from));
        let text = plain(&table.render(Some(80)));
        assert!(
            text.ends_with(&format!("\n{volume}\n    {name}  1.0 GiB  ready\n")),
            "{text}"
        );
    }

    #[test]
    fn long_text_is_wrapped_to_the_terminal_width() {
        let mut table = example();
        table.row([
            "c".into(),
            "1 B".into(),
            "x".into(),
            "many words that do not fit beside the rest ".repeat(3).into(),
        ]);
        let text = plain(&table.render(Some(80)));
        assert!(text.lines().all(|l| l.chars().count() <= 80), "{text}");
        let narrow = plain(&table.render(Some(50)));
        assert!(narrow.lines().all(|l| l.chars().count() <= 50), "{narrow}");
        assert!(narrow.contains("SIZE  STATE\n    REASON\n"), "{narrow}");
        assert!(narrow.contains("1 B  x\n    many words that"), "{narrow}");
    }
}
