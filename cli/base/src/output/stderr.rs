//! Standard error: lines of text, or one document if the output format is JSON or YAML.
//!
//! A script parses all of standard error, so no line may precede the document of a failure. Lines are therefore
//! held until the command ends, and become the field `messages`. They stay out of standard output, whose
//! documents are also the input of other programs. The state is global, like the stream itself.

use std::io::{IsTerminal as _, Write as _};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, OnceLock};

use serde::Serialize;
use serde_json::json;
use stor_host::lock;

use super::{Format, json, yaml};

/// The lines that no document has reported yet. Unset if lines are printed at once.
static HELD: OnceLock<Mutex<Vec<String>>> = OnceLock::new();
/// The format in which each further line is printed at once, as a document of its own.
static RELEASED: OnceLock<Format> = OnceLock::new();
static HAS_DOCUMENT: AtomicBool = AtomicBool::new(false);

#[derive(Serialize)]
struct WithMessages<'a, T> {
    #[serde(flatten)]
    fields: &'a T,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    messages: Vec<String>,
}

/// Holds all later lines for a document, if `format` is one.
pub fn hold_notes(format: Format) {
    if matches!(format, Format::Json | Format::Yaml) {
        HELD.get_or_init(Mutex::default);
    }
}

/// Prints the held lines, and holds no more. For a command that now runs until the user stops it.
pub fn release_notes(format: Format) {
    RELEASED.get_or_init(|| format);
    flush(format, None);
}

/// Writes one line, or holds it for the next document.
pub fn note(text: &str) {
    let Some(held) = HELD.get() else {
        return write(&format!("{text}\n"));
    };
    let line = anstream::adapter::strip_str(text.trim()).to_string();
    let mut held = lock(held);
    // `--watch` repeats its command, and with it the lines.
    if !line.is_empty() && !held.contains(&line) {
        held.push(line);
    }
    drop(held);
    if let Some(format) = RELEASED.get() {
        flush(*format, None);
    }
}

/// Writes a prompt at once, unless it would become part of the document that a script reads.
pub fn prompt(text: &str) {
    if HELD.get().is_none() || std::io::stderr().is_terminal() {
        write(text);
    }
}

/// Writes a document of `fields` and the held lines.
pub fn report(format: Format, fields: &impl Serialize) {
    let messages = HELD.get().map(|held| std::mem::take(&mut *lock(held)));
    let document = WithMessages {
        fields,
        messages: messages.unwrap_or_default(),
    };
    let follows_another = HAS_DOCUMENT.swap(true, Ordering::Relaxed);
    let text = match format {
        Format::Yaml if follows_another => yaml(&document).map(|text| format!("---\n{text}")),
        Format::Yaml => yaml(&document),
        Format::Json | Format::Table | Format::Name => json(&document).map(|text| text + "\n"),
    };
    write(&text.unwrap_or_else(|failure| failure.render()));
}

/// Writes a document of the held lines, if there are any. A command that goes on has no `exit_status` yet.
pub fn flush(format: Format, exit_status: Option<u8>) {
    if HELD.get().is_none_or(|held| lock(held).is_empty()) {
        return;
    }
    match exit_status {
        Some(status) => report(format, &json!({ "exit_status": status })),
        None => report(format, &json!({})),
    }
}

pub(super) fn write(text: &str) {
    if anstream::stderr().write_all(text.as_bytes()).is_err() {
        // Standard error is closed. The result is still available from standard output and the exit status.
    }
}
