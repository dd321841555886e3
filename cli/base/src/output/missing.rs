//! `--ignore-not-found`: a delete succeeds if the object that it names does not exist.
//!
//! Any other 404 stays an error. A mistyped remote or a wrong URL says nothing about the object.

use clap::{Arg, ArgAction, Command};
use stor_input::text::printable;

use super::{Done, Format, Output};
use crate::error::{Exit, Failure};

/// The id of the flag.
pub const FLAG: &str = "ignore-not-found";

/// Adds the flag to a command.
pub fn add_option(command: Command) -> Command {
    let flag = Arg::new(FLAG).long(FLAG).action(ArgAction::SetTrue);
    command.arg(
        flag.help("Succeed if the object does not exist")
            .help_heading("Options"),
    )
}

impl Output {
    /// The result to print instead of `failure`, if the flag covers it.
    pub fn ignored<'a>(&'a self, failure: &'a Failure) -> Option<Done<'a>> {
        let kind = self
            .may_be_missing
            .as_deref()
            .filter(|_| failure.exit == Exit::NotFound)?;
        // The API names the missing object only in the title.
        let name = match (kind, failure.title.strip_suffix(" not found")?.split_once(' ')?) {
            ("oidc", ("OpenID", name)) => name,
            (_, (missing, name)) if missing == kind => name,
            _ => return None,
        };
        match name.split_once(" on ") {
            Some((name, node)) => Some(Done::new(kind, name, "not-found").on(node)),
            None if name.starts_with("job ") => None,
            None => Some(Done::new(kind, name, "not-found")),
        }
    }

    /// Turns the end of a dry run, and a failure that the flag covers, into a result.
    pub fn conclude(&self, result: Result<(), Failure>) -> Result<(), Failure> {
        let failure = match result {
            Err(failure) if failure.exit != Exit::Planned => failure,
            _ => return Ok(()),
        };
        match self.ignored(&failure) {
            Some(_) if self.format == Format::Name => Ok(()),
            Some(done) => self.done(
                &done,
                &format!("{}; nothing to delete", printable(&failure.title)),
            ),
            None => Err(failure),
        }
    }
}
