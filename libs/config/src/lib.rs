//! A daemon's configuration file. It is TOML, and each key is the name of a flag, with hyphens or underscores.
//!
//! ```toml
//! # /etc/stor/controller.toml, for `stor-controller run --config /etc/stor/controller.toml`
//! dir = "/var/lib/stor/controller"
//! replace_after = "30m"
//! api_plain = true
//! ```
//!
//! A flag overrides the environment, and the environment overrides the file.
//!
//! Guarantees: a key that no command of the program has is an error, a value goes through the flag's own parser,
//! and an error names the file and the key. Non-goals: secrets, which have their own files.

use std::collections::BTreeSet;
use std::error::Error as _;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Arg, ArgAction, Command};
use thiserror::Error;
use toml::{Table, Value};

/// Names the file if [`FLAG`] does not.
const VARIABLE: &str = "STOR_CONFIG";
const FLAG: &str = "--config";

/// The configuration file cannot be used.
#[derive(Debug, Error)]
#[error("{}: {problem}", path.display())]
pub struct ConfigError {
    path: PathBuf,
    problem: Problem,
}

#[derive(Debug, Error)]
enum Problem {
    #[error("cannot read the configuration file: {0}")]
    Read(std::io::Error),
    #[error("{0}")]
    Toml(Box<toml::de::Error>),
    #[error("unknown key {key:?}; the valid keys are {}", valid.join(", "))]
    UnknownKey { key: String, valid: Vec<String> },
    #[error("{key}: {reason}")]
    WrongType { key: String, reason: String },
    #[error("{key}: {reason}")]
    InvalidValue { key: String, reason: String },
}

impl ConfigError {
    /// The exit status of the program. An invalid value is a usage error, as it is on the command line.
    pub fn exit_code(&self) -> ExitCode {
        match self.problem {
            Problem::InvalidValue { .. } => ExitCode::from(2),
            Problem::Read(_) | Problem::Toml(_) | Problem::UnknownKey { .. } | Problem::WrongType { .. } => {
                ExitCode::FAILURE
            }
        }
    }
}

/// A command line, extended by the configuration file.
#[derive(Debug)]
pub struct Arguments {
    /// The input of [`clap::Parser::parse_from`].
    pub words: Vec<OsString>,
    file: Option<PathBuf>,
    /// Long names of the flags that the file set.
    from_file: BTreeSet<String>,
}

impl Arguments {
    /// Adds the settings of the configuration file, if there is one. `words` begins with the program name.
    pub fn load(program: &Command, words: Vec<OsString>) -> Result<Self, ConfigError> {
        let mut arguments = Self::without_file(words);
        arguments.file = file(&arguments.words);
        if let Some(path) = arguments.file.clone() {
            let added = arguments.add_file(program, &path);
            added.map_err(|problem| ConfigError { path, problem })?;
        }
        Ok(arguments)
    }

    /// The command line alone, for a command that has no configuration.
    pub fn without_file(words: Vec<OsString>) -> Self {
        Self {
            words,
            file: None,
            from_file: BTreeSet::new(),
        }
    }

    /// Prefixes an error message with the file and the keys, if it names flags that the file set.
    pub fn locate(&self, message: &str) -> String {
        let words = message.split(|c: char| !c.is_ascii_alphanumeric() && c != '-');
        let flags = words.filter_map(|word| self.from_file.get(word.strip_prefix("--")?));
        let keys: BTreeSet<String> = flags.map(|flag| flag.replace('-', "_")).collect();
        match &self.file {
            Some(path) if !keys.is_empty() => {
                format!(
                    "{}: {}: {message}",
                    path.display(),
                    Vec::from_iter(keys).join(", ")
                )
            }
            _ => message.to_owned(),
        }
    }

    /// Prints the result of a successful `--check-config`.
    #[expect(clippy::print_stdout, reason = "the output of --check-config")]
    pub fn report_valid(&self) {
        match &self.file {
            Some(path) => println!("{}: the configuration is valid", path.display()),
            None => println!("the configuration is valid"),
        }
    }

    fn add_file(&mut self, program: &Command, path: &Path) -> Result<(), Problem> {
        let text = stor_input::text::read(path).map_err(Problem::Read)?;
        let table: Table = text.parse().map_err(|error| Problem::Toml(Box::new(error)))?;
        let command_line = self.words.clone();
        let mut words = command_line.iter().skip(1);
        let command = words.find_map(|word| program.find_subcommand(word.to_str()?));
        for (key, value) in table {
            let name = key.replace('_', "-");
            if !program.get_subcommands().any(|one| flag(one, &name).is_some()) {
                let valid = valid_keys(program);
                return Err(Problem::UnknownKey { key, valid });
            }
            // One file serves all commands of a program; each takes the keys that it has flags for.
            let Some(flag) = command.and_then(|command| flag(command, &name)) else {
                continue;
            };
            if is_overridden(&command_line, flag, &name) {
                continue;
            }
            let words = match to_words(flag, &name, &value) {
                Ok(words) => words,
                Err(reason) => return Err(Problem::WrongType { key, reason }),
            };
            if let Err(reason) = validate(flag, &name, &words) {
                return Err(Problem::InvalidValue { key, reason });
            }
            self.words.extend(words.into_iter().map(OsString::from));
            self.from_file.insert(name);
        }
        Ok(())
    }
}

/// The file that the command line or the environment names.
fn file(words: &[OsString]) -> Option<PathBuf> {
    let mut words = words.iter();
    while let Some(word) = words.next() {
        if word == FLAG {
            return words.next().map(PathBuf::from);
        }
        let text = word.to_str();
        if let Some(path) = text.and_then(|text| text.strip_prefix(FLAG)?.strip_prefix('=')) {
            return Some(PathBuf::from(path));
        }
    }
    std::env::var_os(VARIABLE)
        .filter(|path| !path.is_empty())
        .map(PathBuf::from)
}

fn flag<'a>(command: &'a Command, name: &str) -> Option<&'a Arg> {
    command.get_arguments().find(|arg| arg.get_long() == Some(name))
}

fn valid_keys(program: &Command) -> Vec<String> {
    let keys: BTreeSet<String> = program
        .get_subcommands()
        .filter(|command| !command.is_hide_set())
        .flat_map(|command| command.get_arguments().filter_map(Arg::get_long))
        .filter(|name| !["help", "version", "config", "check-config"].contains(name))
        .map(|name| name.replace('-', "_"))
        .collect();
    Vec::from_iter(keys)
}

/// Whether the command line or the environment sets the flag.
fn is_overridden(command_line: &[OsString], flag: &Arg, name: &str) -> bool {
    let mut rests = command_line
        .iter()
        .filter_map(|word| word.to_str()?.strip_prefix("--")?.strip_prefix(name));
    rests.any(|rest| rest.is_empty() || rest.starts_with('='))
        || flag
            .get_env()
            .is_some_and(|name| std::env::var_os(name).is_some())
}

/// The command-line form of a value.
fn to_words(flag: &Arg, name: &str, value: &Value) -> Result<Vec<String>, String> {
    let scalar = |value: &Value| match value {
        Value::String(text) => Ok(text.clone()),
        Value::Integer(number) => Ok(number.to_string()),
        Value::Float(number) => Ok(number.to_string()),
        Value::Boolean(boolean) => Ok(boolean.to_string()),
        Value::Datetime(_) | Value::Array(_) | Value::Table(_) => Err(format!(
            "expected a string, a number or a boolean, not a TOML {}",
            value.type_str()
        )),
    };
    if !flag.get_action().takes_values() {
        let is_set = stor_input::boolean(&scalar(value)?).map_err(|error| error.to_string())?;
        return Ok(Vec::from_iter(is_set.then(|| format!("--{name}"))));
    }
    let values = match value {
        Value::Array(values) => values.iter().map(scalar).collect::<Result<_, _>>()?,
        value => vec![scalar(value)?],
    };
    Ok(values.iter().map(|value| format!("--{name}={value}")).collect())
}

/// Runs the flag's parser alone, so that the error can be attributed to the key.
fn validate(flag: &Arg, name: &str, words: &[String]) -> Result<(), String> {
    if !flag.get_action().takes_values() {
        return Ok(());
    }
    if words.len() > 1 && !matches!(flag.get_action(), ArgAction::Append) {
        return Err("expected one value, not a list".to_owned());
    }
    let parser = Arg::new("value")
        .action(ArgAction::Append)
        .value_delimiter(flag.get_value_delimiter())
        .value_parser(flag.get_value_parser().clone())
        .long("value");
    let words = words.iter().map(|word| word.replacen(name, "value", 1));
    let command = Command::new("check").no_binary_name(true).arg(parser);
    command.try_get_matches_from(words).map(drop).map_err(|error| {
        let reason = error.source().map(ToString::to_string);
        reason.unwrap_or_else(|| error.kind().to_string())
    })
}

#[cfg(test)]
mod tests;
