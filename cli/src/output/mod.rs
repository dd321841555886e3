//! Command output. Standard output carries either human-readable text or one machine-readable document, never
//! both.

mod failure;
pub(super) mod table;

use std::io::{IsTerminal as _, Write as _};

use clap::ValueEnum;
use serde::Serialize;
use stor_api::objects::{Page, Plan, Tombstone};

use crate::error::Failure;
use failure::placement_table;
use table::Table;

/// Maximum number of plan steps printed before the plan is executed.
const MAX_PREVIEW_STEPS: usize = 20;

/// The result of a command that has no API object to print.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct Done<'a> {
    /// The object type, such as `volume` or `node`.
    pub(crate) kind: &'static str,
    /// The object name.
    pub(crate) name: &'a str,
    /// The node, if the name alone is ambiguous.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) node: Option<&'a str>,
    /// The outcome as one word for scripts, such as `deleted`.
    pub(crate) result: &'static str,
    /// After a forced volume deletion, the replicas that nodes still hold.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) left_behind: Option<&'a [Tombstone]>,
}

impl<'a> Done<'a> {
    pub(crate) fn new(kind: &'static str, name: &'a str, result: &'static str) -> Self {
        Self {
            kind,
            name,
            node: None,
            result,
            left_behind: None,
        }
    }

    pub(crate) fn on(self, node: &'a str) -> Self {
        Self {
            node: Some(node),
            ..self
        }
    }
}

/// The output format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// Human-readable text.
    Table,
    /// One JSON document.
    Json,
    /// One YAML document.
    Yaml,
}

/// Prints command results in the selected format.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Output {
    pub(crate) format: Format,
}

impl Output {
    /// Prints one API object. `text` renders it for table output.
    pub(crate) fn object<T: Serialize>(
        self,
        object: &T,
        text: impl FnOnce(&T) -> String,
    ) -> Result<(), Failure> {
        match self.format {
            Format::Table => print(&text(object)),
            Format::Json => print(&format!("{}\n", json(object)?)),
            Format::Yaml => print(&yaml(object)?),
        }
    }

    /// Prints a list of API objects. JSON and YAML use the REST format `{"items": […]}`. If a table would be
    /// empty, `empty_message` goes to standard error, so that it does not affect scripts that count lines.
    pub(crate) fn list<T: Serialize>(
        self,
        items: Vec<T>,
        empty_message: &str,
        table: impl FnOnce(&[T]) -> Table,
    ) -> Result<(), Failure> {
        if self.format != Format::Table {
            return self.object(&Page { items, next: None }, |_| String::new());
        }
        let table = table(&items);
        if table.is_empty() {
            note(empty_message);
            return Ok(());
        }
        print(&table.render(width()))
    }

    /// Prints a note to standard error, for table output only. Scripts find the same information in the
    /// document.
    pub(crate) fn remark(self, text: &str) {
        if self.format == Format::Table {
            note(&format!("note: {text}"));
        }
    }

    /// Prints the steps that are about to run, for table output only. Scripts get them with `--dry-run`.
    pub(crate) fn announce(self, plan: &Plan) {
        if self.format == Format::Table {
            for step in preview_steps(&plan.steps) {
                note(&format!("will {step}"));
            }
        }
    }

    /// Prints the result of a dry run.
    pub(crate) fn plan(self, plan: &Plan) -> Result<(), Failure> {
        self.object(plan, |plan| {
            let steps: Vec<String> = plan.steps.iter().map(|step| format!("would {step}\n")).collect();
            let mut text = steps.concat();
            if text.is_empty() {
                text.push_str("nothing would change\n");
            }
            if !plan.placement.is_empty() {
                text.extend([format!("\n{}", placement_table(&plan.placement).render(width()))]);
            }
            text
        })
    }

    /// Prints the outcome for an object that no longer exists or has no API response: `text` for table
    /// output, otherwise `done` as a document.
    pub(crate) fn done(self, done: &Done<'_>, text: &str) -> Result<(), Failure> {
        self.object(done, |_| format!("{text}\n"))
    }
}

/// Serializes `object` as pretty-printed JSON.
pub(crate) fn json<T: Serialize>(object: &T) -> Result<String, Failure> {
    serde_json::to_string_pretty(object)
        .map_err(|e| Failure::failed(format!("cannot encode the output as JSON: {e}")))
}

pub(crate) fn yaml<T: Serialize>(object: &T) -> Result<String, Failure> {
    serde_yaml_ng::to_string(object)
        .map_err(|e| Failure::failed(format!("cannot encode the output as YAML: {e}")))
}

/// Returns the first [`MAX_PREVIEW_STEPS`] steps, followed by a line that counts the omitted ones.
pub(crate) fn preview_steps(steps: &[String]) -> Vec<String> {
    let mut preview: Vec<String> = steps.iter().take(MAX_PREVIEW_STEPS).cloned().collect();
    if steps.len() > MAX_PREVIEW_STEPS {
        let omitted = steps.len() - MAX_PREVIEW_STEPS;
        preview.push(format!("perform {omitted} more steps (--dry-run shows all)"));
    }
    preview
}

/// Writes `text` to standard output. Colour codes are removed if the output does not support them.
pub(crate) fn print(text: &str) -> Result<(), Failure> {
    let mut out = anstream::stdout();
    out.write_all(text.as_bytes())?;
    out.flush()?;
    Ok(())
}

/// Writes one line to standard error.
pub(crate) fn note(text: &str) {
    if writeln!(anstream::stderr(), "{text}").is_err() {
        // Standard error is closed. The result is still available from standard output and the exit status.
    }
}

/// Returns the terminal width in columns, if standard output is a terminal.
pub(crate) fn width() -> Option<usize> {
    let out = std::io::stdout();
    if !out.is_terminal() {
        return None;
    }
    let size = rustix::termios::tcgetwinsize(&out).ok()?;
    (size.ws_col > 0).then_some(usize::from(size.ws_col))
}

/// Asks for confirmation before a destructive operation. Fails if there is no terminal.
pub(crate) fn confirm(question: &str, command: &str) -> Result<(), Failure> {
    use crate::error::Exit;
    if !std::io::stdin().is_terminal() || !std::io::stderr().is_terminal() {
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
