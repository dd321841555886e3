//! The daemons' configuration files in `/etc/stor`: the settings that a setup needs, and their comparison
//! with an existing file.

use std::net::SocketAddr;
use std::path::PathBuf;

use stor_input::address;
use toml::{Table, Value};

use super::host::{self, CONFIG_DIR, Host, cannot};
use crate::error::{Exit, Failure};

/// A configuration file as it was before the setup. It may not exist.
#[derive(Debug)]
pub(super) struct ConfigFile {
    pub(super) path: PathBuf,
    table: Option<Table>,
}

impl ConfigFile {
    /// Loads the file of `daemon`, which is `controller` or `satellite`.
    pub(super) fn load(host: &Host, daemon: &str) -> Result<Self, Failure> {
        let path = host.path(&format!("{CONFIG_DIR}/{daemon}.toml"));
        let table = host::read(&path)?.map(|text| text.parse::<Table>()).transpose();
        let table = table.map_err(|error| {
            cannot("parse", &path, &error).help("correct or delete the file, then repeat the command")
        })?;
        Ok(Self { path, table })
    }

    pub(super) fn exists(&self) -> bool {
        self.table.is_some()
    }

    fn value(&self, key: &str) -> Option<&Value> {
        let table = self.table.as_ref()?;
        table.get(key).or_else(|| table.get(&key.replace('_', "-")))
    }

    pub(super) fn text(&self, key: &str) -> Option<&str> {
        self.value(key)?.as_str()
    }

    /// A listen address, in any spelling that the daemons accept.
    pub(super) fn listen(&self, key: &str, default_port: u16) -> Option<SocketAddr> {
        address::listen(self.text(key)?, default_port).ok()
    }

    /// The controllers in a satellite's file, each as `HOST:PORT`.
    pub(super) fn controllers(&self) -> Vec<String> {
        let values = match self.value("controller") {
            Some(Value::Array(values)) => values.iter().collect(),
            other => Vec::from_iter(other),
        };
        let entries = values.into_iter().filter_map(Value::as_str);
        let entries = entries.flat_map(|list| list.split(','));
        entries.filter_map(|entry| address::peer(entry).ok()).collect()
    }

    /// Fails if the file exists and `agrees` is false. `needed` describes the value that `key` must have.
    pub(super) fn require(&self, key: &str, agrees: bool, needed: &str) -> Result<(), Failure> {
        if agrees || !self.exists() {
            return Ok(());
        }
        let found = self.value(key).map_or("not set".to_owned(), Value::to_string);
        Err(Failure::new(
            Exit::Conflict,
            format!("{} exists and has other settings", self.path.display()),
        )
        .detail(format!(
            "Its key {key} is {found}, but this command needs {needed}."
        ))
        .help("pass options that match the file, or correct or delete the file; it was not changed"))
    }

    pub(super) fn require_text(&self, key: &str, needed: &str) -> Result<(), Failure> {
        self.require(key, self.text(key) == Some(needed), needed)
    }

    pub(super) fn require_listen(&self, key: &str, needed: SocketAddr) -> Result<(), Failure> {
        let agrees = self.listen(key, needed.port()) == Some(needed);
        self.require(key, agrees, &needed.to_string())
    }

    /// Writes the file unless it exists.
    pub(super) fn create(&self, host: &Host, settings: &[(&str, Value)]) -> Result<(), Failure> {
        let mut text = "# Written by storctl, which never changes this file again. Restart the daemon after \
                        an edit.\n# Reference: docs/reference/configuration.md\n"
            .to_owned();
        text.extend(settings.iter().map(|(key, value)| format!("{key} = {value}\n")));
        host.create_file(&self.path, &text)
    }
}
