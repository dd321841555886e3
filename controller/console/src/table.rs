//! Tables. The script makes one fit its box: it hides the minor columns, and then turns each row into a block.

use maud::{Markup, html};

/// The head of a column.
pub(crate) struct Column<'a> {
    title: &'a str,
    /// What the head shows, such as a link that sorts.
    pub(crate) content: Markup,
    is_number: bool,
    is_minor: bool,
}

impl<'a> Column<'a> {
    /// A title that begins with `~` is that of a minor column, which never tells two rows apart or reports a failure.
    /// With `>` after that, the column is aligned to the right.
    pub(crate) fn new(spec: &'a str) -> Self {
        let title = spec.trim_start_matches(['~', '>']);
        Self {
            title,
            content: html! { (title) },
            is_number: spec.contains('>'),
            is_minor: spec.starts_with('~'),
        }
    }

    pub(crate) fn title(&self) -> &'a str {
        self.title
    }
}

/// A table, or `empty` if there are no rows. A column without content is left out. See [`Column::new`] for the titles.
pub(crate) fn table<const N: usize>(
    columns: [&str; N],
    rows: impl IntoIterator<Item = [Markup; N]>,
    empty: &str,
) -> Markup {
    table_of(&columns.map(Column::new), rows, empty)
}

/// Like [`table`], with any content in the heads.
pub(crate) fn table_of<const N: usize>(
    columns: &[Column<'_>; N],
    rows: impl IntoIterator<Item = [Markup; N]>,
    empty: &str,
) -> Markup {
    let rows: Vec<_> = rows.into_iter().collect();
    let has_content = |index: usize| {
        rows.iter()
            .any(|row| row.get(index).is_some_and(|cell| !cell.0.is_empty()))
    };
    let columns = columns.iter().enumerate();
    let columns: Vec<_> = columns.filter(|(index, _)| has_content(*index)).collect();
    html! {
        @if rows.is_empty() { p.empty { (empty) } } @else {
            div.scroll { table {
                thead { tr { @for (_, column) in &columns {
                    th.number[column.is_number] data-minor[column.is_minor] scope="col" { (column.content) }
                } } }
                tbody { @for row in &rows { tr { @for (index, column) in &columns {
                    td.number[column.is_number] data-title=(column.title) { @if let Some(cell) = row.get(*index) { (cell) } }
                } } } }
            } }
        }
    }
}
