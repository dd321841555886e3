//! The settings of a daemon in one TOML file: each key is a flag's name, with hyphens or underscores.
//!
//! ```toml
//! # /etc/stor/controller.toml, for `stor-controller run --config /etc/stor/controller.toml`
//! dir = "/var/lib/stor/controller"
//! replace_after = 30
//! api_plain = true
//! ```
//!
//! What is given as a flag counts before the environment, and that before the file. Promises: a key that no command of
//! the program knows is an error, never passed over; a value is judged like the flag's own. Does not: read secrets, which
//! have files of their own.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use clap::{Arg, Command};
use thiserror::Error;
use toml::{Table, Value};

/// Where the file may be named instead of `--config`.
const VARIABLE: &str = "STOR_CONFIG";
const FLAG: &str = "--config";

/// The file can't be used.
#[derive(Debug, Error)]
pub enum ConfigError {
    /// It can't be read.
    #[error("cannot read the settings in {}: {source}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// Why.
        source: std::io::Error,
    },
    /// It is no TOML.
    #[error("{} is no TOML: {source}", path.display())]
    Toml {
        /// The file.
        path: PathBuf,
        /// Where and why.
        source: Box<toml::de::Error>,
    },
    /// Nobody knows that setting.
    #[error("{}: there is no setting {key}; there are {}", path.display(), known.join(", "))]
    Unknown {
        /// The file.
        path: PathBuf,
        /// As it stands there.
        key: String,
        /// All that could be there.
        known: Vec<String>,
    },
    /// Not a value a flag could have.
    #[error("{}: {key} is a table or a date; a text, a number, true or false, or a list of these is expected", path.display())]
    Value {
        /// The file.
        path: PathBuf,
        /// Its key.
        key: String,
    },
}

/// The arguments of a program with what its file adds, for [`clap::Parser::parse_from`]. `given` begins with the program.
pub fn with_file(program: &Command, given: Vec<OsString>) -> Result<Vec<OsString>, ConfigError> {
    let Some(path) = file(&given) else {
        return Ok(given);
    };
    let text = std::fs::read_to_string(&path).map_err(|source| ConfigError::Read {
        path: path.clone(),
        source,
    })?;
    let table: Table = text.parse().map_err(|source| ConfigError::Toml {
        path: path.clone(),
        source: Box::new(source),
    })?;
    add(program, given, &table, &path)
}

/// The file that the arguments or the environment name.
fn file(given: &[OsString]) -> Option<PathBuf> {
    let mut words = given.iter();
    while let Some(word) = words.next() {
        if word == FLAG {
            return words.next().map(PathBuf::from);
        }
        let text = word
            .to_str()
            .and_then(|text| text.strip_prefix(FLAG)?.strip_prefix('='));
        if let Some(path) = text {
            return Some(PathBuf::from(path));
        }
    }
    std::env::var_os(VARIABLE)
        .filter(|path| !path.is_empty())
        .map(PathBuf::from)
}

fn add(
    program: &Command,
    mut given: Vec<OsString>,
    table: &Table,
    path: &Path,
) -> Result<Vec<OsString>, ConfigError> {
    let command = given
        .iter()
        .skip(1)
        .find_map(|word| program.find_subcommand(word.to_str()?));
    let said = given.clone();
    for (key, value) in table {
        let name = key.replace('_', "-");
        let flag = |command: &Command| {
            command
                .get_arguments()
                .find(|arg| arg.get_long() == Some(&name))
                .cloned()
        };
        if !program.get_subcommands().any(|command| flag(command).is_some()) {
            return Err(ConfigError::Unknown {
                path: path.to_owned(),
                key: key.clone(),
                known: known(program),
            });
        }
        // One file serves all commands of a program; each takes what it has a flag for.
        let Some(flag) = command.and_then(flag) else {
            continue;
        };
        if !is_said(&said, &flag, &name) {
            given.extend(words(&flag, &name, value).ok_or_else(|| ConfigError::Value {
                path: path.to_owned(),
                key: key.clone(),
            })?);
        }
    }
    Ok(given)
}

fn known(program: &Command) -> Vec<String> {
    let mut known: Vec<String> = program
        .get_subcommands()
        .filter(|command| !command.is_hide_set())
        .flat_map(|command| command.get_arguments().filter_map(Arg::get_long))
        .filter(|name| !["help", "version", "config", "check-config"].contains(name))
        .map(str::to_owned)
        .collect();
    known.sort();
    known.dedup();
    known
}

/// On the command line or in the environment.
fn is_said(said: &[OsString], flag: &Arg, name: &str) -> bool {
    let is_it = |word: &OsStr| {
        let text = word
            .to_str()
            .and_then(|text| text.strip_prefix("--")?.strip_prefix(name));
        text.is_some_and(|rest| rest.is_empty() || rest.starts_with('='))
    };
    said.iter().any(|word| is_it(word))
        || flag
            .get_env()
            .is_some_and(|name| std::env::var_os(name).is_some())
}

/// What one would write for it.
fn words(flag: &Arg, name: &str, value: &Value) -> Option<Vec<OsString>> {
    let text = |value: &Value| match value {
        Value::String(text) => Some(text.clone()),
        Value::Integer(number) => Some(number.to_string()),
        Value::Float(number) => Some(number.to_string()),
        Value::Boolean(is) => Some(is.to_string()),
        Value::Datetime(_) | Value::Array(_) | Value::Table(_) => None,
    };
    if !flag.get_action().takes_values() {
        return match value {
            Value::Boolean(true) => Some(vec![format!("--{name}").into()]),
            Value::Boolean(false) => Some(Vec::new()),
            _ => None,
        };
    }
    let values = match value {
        Value::Array(values) => values.iter().map(text).collect::<Option<Vec<_>>>()?,
        value => vec![text(value)?],
    };
    Some(
        values
            .into_iter()
            .map(|value| format!("--{name}={value}").into())
            .collect(),
    )
}

#[cfg(test)]
mod tests {
    use clap::ArgAction;

    use super::*;

    fn program() -> Command {
        let flag = |name: &'static str| Arg::new(name).long(name);
        Command::new("daemon")
            .subcommand(
                Command::new("run")
                    .arg(flag("config"))
                    .arg(flag("dir"))
                    .arg(flag("controller").action(ArgAction::Append))
                    .arg(flag("api-plain").action(ArgAction::SetTrue))
                    .arg(flag("replace-after").env("STOR_CONFIG_TEST_AFTER")),
            )
            .subcommand(Command::new("init").arg(flag("name")))
    }

    fn added(text: &str, line: &str) -> Result<String, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), text).unwrap();
        let line = format!("daemon {line} --config={}", file.path().display());
        let given: Vec<OsString> = line.split(' ').map(OsString::from).collect();
        let count = given.len();
        let all = with_file(&program(), given).map_err(|error| error.to_string())?;
        program()
            .try_get_matches_from(&all)
            .map_err(|error| error.to_string())?;
        let rest: Vec<&str> = all[count..].iter().map(|word| word.to_str().unwrap()).collect();
        Ok(rest.join(" "))
    }

    #[test]
    fn each_key_is_a_flag() {
        let text = "dir = '/srv'\ncontroller = ['https://a:1', 'https://b:1']\napi_plain = true\nreplace-after = 30\nname = 'c1'";
        assert_eq!(
            added(text, "run").unwrap(),
            "--api-plain --controller=https://a:1 --controller=https://b:1 --dir=/srv --replace-after=30"
        );
        assert_eq!(added("api_plain = false", "run").unwrap(), "");
    }

    #[test]
    fn what_is_said_counts_first() {
        assert_eq!(added("dir = '/srv'", "run --dir /other").unwrap(), "");
        assert_eq!(added("dir = '/srv'", "run --dir=/other").unwrap(), "");
    }

    #[test]
    fn nothing_is_passed_over() {
        let unknown = added("drectory = '/srv'", "run").unwrap_err();
        assert!(
            unknown.contains("there is no setting drectory; there are api-plain, controller, dir"),
            "{unknown}"
        );
        assert!(
            added("dir = 1979-05-27", "run")
                .unwrap_err()
                .contains("dir is a table or a date")
        );
        assert!(added("api_plain = 'yes'", "run").is_err());
        assert!(added("dir = ", "run").unwrap_err().contains("is no TOML"));
    }
}
