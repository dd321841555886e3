//! `--sort-by`: the order of a list, by a column of its table or a field of its JSON form.

use std::cmp::Ordering;

use serde_json::Value;
use stor_api::size;
use stor_input::duration;

use super::field::values;
use super::table::Table;
use crate::error::{Exit, Failure};

/// What a cell or field is compared by.
#[derive(Debug, PartialEq, PartialOrd)]
enum Key {
    Absent,
    Number(f64),
    Text(String),
}

impl Key {
    fn of_field(value: &Value) -> Self {
        match value {
            Value::Null => Self::Absent,
            Value::String(text) => Self::Text(text.clone()),
            other => other
                .as_f64()
                .map_or_else(|| Self::Text(other.to_string()), Self::Number),
        }
    }

    /// A cell that starts with a size, an age or a number counts as that value.
    fn of_cell(text: &str) -> Self {
        let mut words = text.split(' ');
        let (number, unit) = (words.next().unwrap_or_default(), words.next().unwrap_or_default());
        let quantity = format!("{number}{unit}");
        let value = match text {
            "" | "-" => return Self::Absent,
            "now" => Some(0.0),
            _ if !number.chars().all(|c| c.is_ascii_digit() || c == '.') => None,
            _ if unit.ends_with('B') => size::parse(&quantity)
                .ok()
                .and_then(|bytes| Value::from(bytes).as_f64()),
            _ => match duration::parse(&quantity, duration::SECOND) {
                Ok(age) => Some(age.as_secs_f64()),
                Err(_) => number.parse().ok(),
            },
        };
        value.map_or_else(|| Self::Text(text.to_owned()), Self::Number)
    }
}

/// Returns the indices of `objects` in the order of `terms`. `table` has one row for each object.
pub(super) fn order(terms: &[String], objects: &[Value], table: &Table) -> Result<Vec<usize>, Failure> {
    let mut order: Vec<usize> = (0..objects.len()).collect();
    // The sort is stable, so the term that is applied last takes precedence.
    for term in terms.iter().rev().map(|term| term.trim()) {
        let keys = keys(term.strip_prefix('-').unwrap_or(term), objects, table)?;
        order.sort_by(|a, b| {
            let (a, b) = if term.starts_with('-') { (b, a) } else { (a, b) };
            keys.get(*a).partial_cmp(&keys.get(*b)).unwrap_or(Ordering::Equal)
        });
    }
    Ok(order)
}

fn keys(name: &str, objects: &[Value], table: &Table) -> Result<Vec<Vec<Key>>, Failure> {
    let plain = |title: &str| title.to_ascii_lowercase().replace([' ', '_'], "-");
    let titles: Vec<String> = table.titles().map(plain).collect();
    let column = titles.iter().position(|title| *title == plain(name));
    let path = column.map_or_else(|| name.to_owned(), |_| plain(name).replace('-', "_"));
    let mut keys: Vec<Vec<Key>> = Vec::new();
    for (row, object) in objects.iter().enumerate() {
        let cell = column.map(|column| Key::of_cell(table.text(row, column)));
        // Cells are rounded, so the exact field decides between equal ones.
        let fields = [values(object, &path), values(object, &format!("{path}_bytes"))].concat();
        let scalars = fields.into_iter().filter(|field| !field.is_object());
        keys.push(cell.into_iter().chain(scalars.map(Key::of_field)).collect());
    }
    let is_set = keys.iter().flatten().any(|key| *key != Key::Absent);
    if is_set || column.is_some() || objects.is_empty() || name.starts_with("properties.") {
        return Ok(keys);
    }
    Err(Failure::new(
        Exit::Usage,
        format!("cannot sort by {name:?}: no entry has such a column or field"),
    )
    .help(format!(
        "use a field of `-o json`, or one of: {}",
        titles.join(", ")
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cells_are_compared_by_value() {
        for cells in [
            ["-", "0 B", "900 MiB", "1.5 GiB of 2.0 GiB", "10.0 GiB"],
            ["now", "90 s ago", "3 min ago", "2 days ago", "never"],
            ["", "0", "2 of 30", "10", "1e0"],
        ] {
            assert!(cells.map(Key::of_cell).is_sorted_by(|a, b| a < b), "{cells:?}");
        }
    }
}
