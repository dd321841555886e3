//! Command output. Standard output carries either human-readable text or one machine-readable document, never
//! both.

mod failure;
pub mod field;
pub mod image_file;
pub mod missing;
pub mod progress;
pub mod selection;
mod sort;
pub mod stderr;
pub mod table;

use std::io::{IsTerminal as _, Write as _};
use std::sync::{Arc, Mutex};

use clap::ValueEnum;
use serde::Serialize;
use serde_json::Value;
use stor_api::objects::{Page, Plan, Tombstone};
use stor_host::lock;
use stor_input::text::printable;

use crate::error::Failure;
use failure::placement_table;
use selection::Selection;
pub use stderr::note;
use table::Table;

/// What a backup or an export has if no checksum covers some of its data.
pub const UNVERIFIED_DATA: &str = "data that no checksum could verify";

/// Maximum number of plan steps printed before the plan is executed.
const MAX_PREVIEW_STEPS: usize = 20;

/// The result of a command that has no API object to print.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Done<'a> {
    /// The object type, such as `volume` or `node`.
    pub kind: &'a str,
    /// The object name.
    pub name: &'a str,
    /// The node, if the name alone is ambiguous.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<&'a str>,
    /// The outcome as one word for scripts, such as `deleted`.
    pub result: &'static str,
    /// After a forced volume deletion, the replicas that nodes still hold.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub left_behind: Option<&'a [Tombstone]>,
}

impl<'a> Done<'a> {
    pub fn new(kind: &'a str, name: &'a str, result: &'static str) -> Self {
        Self {
            kind,
            name,
            node: None,
            result,
            left_behind: None,
        }
    }

    #[must_use]
    pub fn on(self, node: &'a str) -> Self {
        Self {
            node: Some(node),
            ..self
        }
    }
}

/// The output format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Human-readable text.
    #[value(alias = "wide")]
    Table,
    /// One JSON document.
    Json,
    /// One YAML document.
    Yaml,
    /// The name of each object on its own line.
    Name,
}

/// Prints command results in the selected format.
#[derive(Clone, Debug)]
pub struct Output {
    pub format: Format,
    pub selection: Selection,
    /// With `--ignore-not-found`: the kind of object that the command deletes.
    pub may_be_missing: Option<String>,
    /// Collects the results instead of printing them.
    capture: Option<Arc<Mutex<Vec<String>>>>,
}

impl Output {
    pub fn new(format: Format) -> Self {
        Self {
            format,
            selection: Selection::default(),
            may_be_missing: None,
            capture: None,
        }
    }

    #[must_use]
    pub fn with_selection(self, selection: Selection) -> Self {
        Self { selection, ..self }
    }

    /// The same settings, with the results kept for [`Self::take_captured`] instead of printed.
    #[must_use]
    pub fn captured(&self) -> Self {
        Self {
            capture: Some(Arc::default()),
            ..self.clone()
        }
    }

    /// Returns the results that were captured, in order.
    pub fn take_captured(&self) -> Vec<String> {
        let take = |capture: &Mutex<_>| std::mem::take(&mut *lock(capture));
        self.capture.as_deref().map_or_default(take)
    }

    fn emit(&self, text: String) -> Result<(), Failure> {
        let Some(capture) = &self.capture else {
            return print(&text);
        };
        lock(capture).push(text);
        Ok(())
    }

    /// Prints one API object. `text` renders it for table output.
    pub fn object<T: Serialize>(&self, object: &T, text: impl FnOnce(&T) -> String) -> Result<(), Failure> {
        self.emit(match self.format {
            Format::Table => text(object),
            Format::Json => format!("{}\n", json(object)?),
            Format::Yaml => yaml(object)?,
            Format::Name => {
                let names = names(&serde_json::to_value(object).unwrap_or_default());
                names.unwrap_or_else(|| text(object))
            }
        })
    }

    /// Prints a list of API objects. JSON and YAML use the REST format `{"items": […]}`. If a table would be
    /// empty, `empty_message` goes to standard error, so that it does not affect scripts that count lines.
    pub fn list<T: Serialize>(
        &self,
        mut items: Vec<T>,
        empty_message: &str,
        table: impl Fn(&[T]) -> Table,
    ) -> Result<(), Failure> {
        items.retain(|item| self.selection.matches(item));
        if !self.selection.sort_by.is_empty() {
            let objects = serde_json::to_value(&items).unwrap_or_default();
            let objects = objects.as_array().map_or_default(Vec::as_slice);
            let order = sort::order(&self.selection.sort_by, objects, &table(&items))?;
            let mut unsorted: Vec<_> = items.drain(..).map(Some).collect();
            items.extend(
                order
                    .into_iter()
                    .filter_map(|index| unsorted.get_mut(index)?.take()),
            );
        }
        if self.format == Format::Table && items.is_empty() {
            let message = if self.selection.filters() {
                "nothing matches the filters"
            } else {
                empty_message
            };
            if self.capture.is_some() {
                return self.emit(format!("{message}\n"));
            }
            note(message);
            return Ok(());
        }
        self.object(&Page { items, next: None }, |page| {
            let table = table(&page.items);
            // A script that cuts the first column gets the name that commands take.
            if self.selection.no_headers {
                table.render(None).split_inclusive('\n').skip(1).collect()
            } else {
                table.led_by_claim().render(width())
            }
        })
    }

    /// Prints a note to standard error, for table output only. Scripts find the same information in the
    /// document.
    pub fn remark(&self, text: &str) {
        if self.format == Format::Table {
            note(&format!("note: {text}"));
        }
    }

    /// Prints a warning to standard error, unless a document reports it.
    pub fn warn(&self, text: &str) {
        if matches!(self.format, Format::Table | Format::Name) {
            note(&format!("warning: {text}"));
        }
    }

    /// Prints the steps that are about to run, for table output only. Scripts get them with `--dry-run`.
    pub fn announce(&self, plan: &Plan) {
        if self.format == Format::Table {
            for step in preview_steps(&plan.steps) {
                note(&format!("will {}", printable(&step)));
            }
        }
    }

    /// Prints the result of a dry run.
    pub fn plan(&self, plan: &Plan) -> Result<(), Failure> {
        self.object(plan, |plan| {
            let steps: Vec<String> = plan
                .steps
                .iter()
                .map(|step| format!("would {}\n", printable(step)))
                .collect();
            let mut text = steps.concat();
            if text.is_empty() {
                text.push_str("nothing would change\n");
            }
            let warnings = plan.consequences.iter().map(|one| ("warning", &one.message));
            for (kind, line) in warnings.chain(plan.notes.iter().map(|line| ("note", line))) {
                text.extend([kind, ": ", &printable(line), "\n"]);
            }
            if !plan.placement.is_empty() {
                text.extend([format!("\n{}", placement_table(&plan.placement).render(width()))]);
            }
            text
        })
    }

    /// Prints the result of a dry run that has one step.
    pub fn step(&self, step: String) -> Result<(), Failure> {
        self.plan(&Plan::new(vec![step], Vec::new()))
    }

    /// Prints the outcome for an object that no longer exists or has no API response: `text` for table
    /// output, otherwise `done` as a document.
    pub fn done(&self, done: &Done<'_>, text: &str) -> Result<(), Failure> {
        self.object(done, |_| format!("{text}\n"))
    }

    /// Like [`Self::done`], with a text such as "volume db1 deleted".
    pub fn report(&self, kind: &str, name: &str, result: &'static str) -> Result<(), Failure> {
        self.done(&Done::new(kind, name, result), &format!("{kind} {name} {result}"))
    }
}

/// The names of an object or of the items of a page, as other commands accept them. Returns `None` for objects
/// that have no name, such as events and plans, and for a new token or webhook, whose secret is shown once.
fn names(object: &Value) -> Option<String> {
    if let Some(items) = object.get("items").and_then(Value::as_array) {
        let mut lines: Vec<String> = items.iter().map(names).collect::<Option<_>>()?;
        // A pool is listed once for each node.
        let mut seen = std::collections::BTreeSet::new();
        lines.retain(|line| seen.insert(line.clone()));
        return Some(lines.concat());
    }
    let field = |name: &str| object.get(name).and_then(Value::as_str);
    if field("token").or(field("secret")).is_some() {
        return None;
    }
    // A backup job has the names of its backup too, but commands take its ID.
    if let (Some(id), Some(_)) = (field("id"), field("remote")) {
        return Some(format!("{}\n", printable(id)));
    }
    let name = match (field("volume"), field("name").or(field("path")), field("node")) {
        (Some(volume), Some(snapshot), _) => format!("{volume}@{snapshot}"),
        (Some(volume), None, Some(node)) => format!("{volume}/{node}"),
        (_, name, _) => name?.to_owned(),
    };
    Some(format!("{}\n", printable(&name)))
}

/// Serializes `object` as pretty-printed JSON.
pub fn json<T: Serialize>(object: &T) -> Result<String, Failure> {
    serde_json::to_string_pretty(object)
        .map_err(|e| Failure::failed(format!("cannot encode the output as JSON: {e}")))
}

pub fn yaml<T: Serialize>(object: &T) -> Result<String, Failure> {
    serde_yaml_ng::to_string(object)
        .map_err(|e| Failure::failed(format!("cannot encode the output as YAML: {e}")))
}

/// Returns the first [`MAX_PREVIEW_STEPS`] steps, followed by a line that counts the omitted ones.
pub fn preview_steps(steps: &[String]) -> Vec<String> {
    let mut preview: Vec<String> = steps.iter().take(MAX_PREVIEW_STEPS).cloned().collect();
    if steps.len() > MAX_PREVIEW_STEPS {
        let omitted = steps.len() - MAX_PREVIEW_STEPS;
        preview.push(format!("perform {omitted} more steps (--dry-run shows all)"));
    }
    preview
}

/// Writes `text` to standard output. Colour codes are removed if the output does not support them.
pub fn print(text: &str) -> Result<(), Failure> {
    let mut out = anstream::stdout();
    out.write_all(text.as_bytes())?;
    out.flush()?;
    Ok(())
}

/// Returns the terminal width in columns, if standard output is a terminal.
pub fn width() -> Option<usize> {
    let out = std::io::stdout();
    if !out.is_terminal() {
        return None;
    }
    let size = rustix::termios::tcgetwinsize(&out).ok()?;
    (size.ws_col > 0).then_some(usize::from(size.ws_col))
}

/// Whether a user can be asked.
pub fn is_interactive() -> bool {
    std::io::stdin().is_terminal() && std::io::stderr().is_terminal()
}

/// Asks for confirmation before a destructive operation. Fails if there is no terminal.
pub fn confirm(question: &str, command: &str) -> Result<(), Failure> {
    use crate::error::Exit;
    if !is_interactive() {
        return Err(
            Failure::new(Exit::Usage, format!("{command} requires confirmation"))
                .detail(format!(
                    "{question} Cannot prompt for confirmation without a terminal."
                ))
                .help(format!("to confirm, run `{command} --yes`")),
        );
    }
    let mut err = anstream::stderr();
    write!(err, "{question} Continue? [y/N] ")?;
    err.flush()?;
    let mut input = String::new();
    std::io::stdin().read_line(&mut input)?;
    if matches!(input.trim(), "y" | "Y" | "yes") {
        Ok(())
    } else {
        Err(Failure::failed("cancelled; nothing was changed"))
    }
}
