//! Repeated creates. The API accepts a create whose object exists, so that a retry is safe. The user must still learn
//! that nothing was created, because the object holds the data of the first run.
//!
//! The object is looked up before the request. The response cannot tell, because the client itself repeats a
//! request whose response was lost.

use clap::{Args, ValueEnum};
use serde::Serialize;
use stor_api::client::Error;

use crate::duration::short_time;
use crate::error::{Exit, Failure};
use crate::output::{Format, Output, note};

/// The `--if-exists` option.
#[derive(Clone, Copy, Debug, Default, Args)]
pub struct IfExists {
    /// If the name is taken by an object with these settings: keep it unchanged, or fail with status 4 [default: fail
    /// for a snapshot, a backup or a volume with data from elsewhere, and otherwise keep]
    #[arg(long, value_enum, value_name = "ACTION")]
    if_exists: Option<Action>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Action {
    Keep,
    Fail,
}

/// The statement that an object existed before the command.
#[derive(Debug)]
pub struct Existing(String);

impl IfExists {
    /// The option of a command that copies data. An existing copy may hold older data, so it fails by default.
    #[must_use]
    pub fn of_copy(self) -> Self {
        Self {
            if_exists: self.if_exists.or(Some(Action::Fail)),
        }
    }

    /// Applies the option to an `object` that exists, such as "volume db1".
    pub fn check(self, object: &str, created: Option<&str>) -> Result<Existing, Failure> {
        let since = created.map_or_else(String::new, |time| format!(" (since {})", short_time(time)));
        let statement = format!("{object} already exists{since}");
        match self.if_exists {
            None | Some(Action::Keep) => Ok(Existing(statement)),
            Some(Action::Fail) => Err(Failure::new(Exit::Conflict, statement)
                .detail("Nothing was copied or changed.")
                .help("choose another name, or accept what exists with --if-exists keep")),
        }
    }

    /// Like [`Self::check`], for the result of a lookup.
    pub fn check_lookup<T>(
        self,
        object: &str,
        lookup: Result<T, Error>,
        created: impl FnOnce(&T) -> Option<&str>,
    ) -> Result<Option<Existing>, Failure> {
        found(lookup)?
            .map(|one| self.check(object, created(&one)))
            .transpose()
    }
}

/// Converts "not found" to `None`.
pub fn found<T>(lookup: Result<T, Error>) -> Result<Option<T>, Failure> {
    match lookup {
        Err(Error::NotFound { .. }) => Ok(None),
        result => Ok(Some(result?)),
    }
}

impl Output {
    /// Prints the result of a create: `text` if the object is new, and otherwise that it exists. A document has no
    /// field for that, so the statement then goes to standard error.
    pub fn created<T: Serialize>(
        &self,
        existing: impl IntoIterator<Item = Existing>,
        object: &T,
        text: impl FnOnce(&T) -> String,
    ) -> Result<(), Failure> {
        let line = |Existing(statement)| format!("{statement}; nothing was copied or changed\n");
        let lines: String = existing.into_iter().map(line).collect();
        if lines.is_empty() {
            return self.object(object, text);
        }
        if self.format != Format::Table {
            note(&format!("note: {}", lines.trim_end()));
        }
        self.object(object, |_| lines)
    }
}

/// The name of a snapshot or backup for which none was given: the time in UTC at which the command first needed
/// one. It has milliseconds, so that two commands in one second do not get the same name.
pub fn timestamp_name() -> &'static str {
    static NAME: std::sync::LazyLock<String> =
        std::sync::LazyLock::new(|| jiff::Timestamp::now().strftime("%Y%m%d-%H%M%S-%3f").to_string());
    &NAME
}
