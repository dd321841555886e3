//! Saved contexts: `contexts.toml` and one token file per context, in `~/.config/stor`.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use stor_host::atomic_file::{self, OWNER_ONLY};

use crate::error::{Exit, Failure};

const FILE: &str = "contexts.toml";

/// How to reach one cluster.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Cluster {
    pub url: Vec<String>,
    pub token_file: Option<PathBuf>,
    pub ca_file: Option<PathBuf>,
    /// The token is the secret of a session, which a logout ends.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_session: bool,
}

/// The content of `contexts.toml`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Contexts {
    /// The context of a command that names no cluster.
    pub current: Option<String>,
    pub contexts: BTreeMap<String, Cluster>,
}

fn directory() -> Option<PathBuf> {
    let absolute = |name| {
        std::env::var_os(name)
            .map(PathBuf::from)
            .filter(|path| path.is_absolute())
    };
    let base = absolute("XDG_CONFIG_HOME").or_else(|| Some(absolute("HOME")?.join(".config")))?;
    Some(base.join("stor"))
}

fn cannot(action: &str, path: &Path, error: &impl ToString) -> Failure {
    Failure::failed(format!("cannot {action} {}", path.display())).detail(error.to_string())
}

/// Replaces a file in the directory, which only its owner may read.
fn write(name: &str, content: &str) -> Result<PathBuf, Failure> {
    let directory = directory().ok_or_else(|| {
        Failure::failed("no directory to save contexts in").help("set HOME or XDG_CONFIG_HOME")
    })?;
    let path = directory.join(name);
    (DirBuilder::new().recursive(true).mode(0o700).create(&directory))
        .and_then(|()| atomic_file::replace(&path, content.as_bytes(), OWNER_ONLY))
        .map_err(|error| cannot("write", &path, &error))?;
    Ok(path)
}

fn token_file_name(context: &str) -> String {
    format!("{context}.token")
}

impl Contexts {
    /// Reads the file. Without one, there are no contexts.
    pub fn load() -> Result<Self, Failure> {
        let Some(path) = directory().map(|directory| directory.join(FILE)) else {
            return Ok(Self::default());
        };
        // A service account may have a home directory that it cannot enter.
        if !path.exists() {
            return Ok(Self::default());
        }
        let text = stor_input::text::read(&path).map_err(|error| cannot("read", &path, &error))?;
        toml::from_str(&text).map_err(|error| {
            cannot("parse", &path, &error)
                .help("correct the file, or delete it and run `storctl login` again")
        })
    }

    pub fn store(&self) -> Result<(), Failure> {
        let text = toml::to_string(self).map_err(|error| cannot("encode", Path::new(FILE), &error))?;
        write(FILE, &text).map(drop)
    }

    pub fn get(&self, name: &str) -> Result<&Cluster, Failure> {
        self.contexts.get(name).ok_or_else(|| {
            Failure::new(Exit::NotFound, format!("context {name} not found"))
                .help("list the contexts with `storctl context list`, or add one with `storctl login URL`")
        })
    }

    /// Adds or replaces a context, with a copy of its token, and makes it the current one.
    pub fn insert(&mut self, name: &str, mut cluster: Cluster, token: Option<&str>) -> Result<(), Failure> {
        if let Some(token) = token {
            cluster.token_file = Some(write(&token_file_name(name), &format!("{token}\n"))?);
        }
        self.contexts.insert(name.to_owned(), cluster);
        self.current = Some(name.to_owned());
        self.store()
    }

    /// Removes a context and the copy of its token. A token file that the user wrote into the context stays.
    pub fn remove(&mut self, name: &str) -> Result<(), Failure> {
        let copy = directory().map(|directory| directory.join(token_file_name(name)));
        if let Some(path) = self
            .get(name)?
            .token_file
            .as_ref()
            .filter(|path| Some(*path) == copy.as_ref())
            && let Err(error) = fs::remove_file(path)
            && error.kind() != io::ErrorKind::NotFound
        {
            return Err(cannot("delete", path, &error));
        }
        self.contexts.remove(name);
        self.current.take_if(|current| current == name);
        self.store()
    }
}
