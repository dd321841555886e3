//! The quickstart directory: its layout, the lock that gives one quickstart exclusive use, and the record
//! from which the next start restores the same cluster.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{Read as _, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};
use stor_host::atomic_file::{Draft, OWNER_ONLY};
use stor_host::disk;

use crate::error::{Exit, Failure};

/// The newest layout version that this binary supports.
const VERSION: u32 = 1;
const RECORD: &str = "quickstart.json";
const LOCK: &str = "quickstart.lock";

/// The paths inside a quickstart directory that this process has locked.
#[derive(Debug)]
pub(crate) struct Layout {
    dir: PathBuf,
    /// Measured once, so that all nodes report the same capacity.
    pub(crate) foreign_space: String,
    /// The lock is held until this file is dropped.
    _lock: File,
}

/// The persistent description of a cluster, stored in `quickstart.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    /// The layout version.
    version: u32,
    /// Ports of each controller.
    pub(crate) controllers: BTreeMap<String, ControllerPorts>,
    /// Port of each satellite's replica server; absent on a diskless node.
    pub(crate) satellites: BTreeMap<String, Option<u16>>,
    /// Nodes that have been registered and given their pool. They are not re-created if the user deletes them
    /// later.
    #[serde(default)]
    pub(crate) set_up: Vec<String>,
    /// Whether the cluster has run only smoke tests, so that it is still new to the user.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) only_tested: bool,
}

/// The loopback ports of a controller.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ControllerPorts {
    /// The REST API port.
    pub(crate) api: u16,
    /// The gRPC port.
    pub(crate) peer: u16,
}

impl Default for Record {
    fn default() -> Self {
        Self {
            version: VERSION,
            controllers: BTreeMap::new(),
            satellites: BTreeMap::new(),
            set_up: Vec::new(),
            only_tested: false,
        }
    }
}

impl Layout {
    /// Locks the directory, creating it if necessary. Rejects a directory that contains unrelated files.
    pub(crate) fn acquire(requested: &Path) -> Result<Self, Failure> {
        fs::create_dir_all(requested).map_err(|e| io_failure("create directory", requested, &e))?;
        let dir = fs::canonicalize(requested).map_err(|e| io_failure("resolve", requested, &e))?;
        if dir.to_str().is_none_or(|text| text.chars().any(char::is_control)) {
            return Err(Failure::new(
                Exit::Usage,
                format!(
                    "cannot use {}: the path contains control characters or invalid UTF-8",
                    dir.display()
                ),
            )
            .help("specify another directory with --dir"));
        }
        reject_unrelated_directory(&dir)?;
        let lock = lock(&dir)?;
        let foreign_space = disk::measure_foreign_space(&dir).map_err(|e| io_failure("measure", &dir, &e))?;
        let layout = Self {
            dir,
            foreign_space,
            _lock: lock,
        };
        for name in ["run", "run/dev", "log"] {
            let path = layout.dir.join(name);
            fs::create_dir_all(&path).map_err(|e| io_failure("create directory", &path, &e))?;
        }
        Ok(layout)
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the data directory of a daemon.
    pub(crate) fn daemon_dir(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// Returns the pool directory of a storage node.
    pub(crate) fn pool(&self, node: &str) -> PathBuf {
        self.daemon_dir(node).join("pool")
    }

    pub(crate) fn script(&self, name: &str) -> PathBuf {
        self.dir.join("run").join(format!("{name}.start"))
    }

    /// Returns the path of a daemon's join token.
    pub(crate) fn token(&self, name: &str) -> PathBuf {
        self.dir.join("run").join(format!("{name}.token"))
    }

    /// Returns the path of the user's admin token.
    pub(crate) fn admin_token(&self) -> PathBuf {
        self.dir.join("admin.token")
    }

    pub(crate) fn pid_file(&self, name: &str) -> PathBuf {
        self.dir.join("run").join(format!("{name}.pid"))
    }

    /// Returns a node's device directory. Its parent stands for the node's `/dev`, and gets the DRBD links.
    pub(crate) fn devices(&self, node: &str) -> PathBuf {
        self.dir.join("run/dev").join(node).join("stor")
    }

    pub(crate) fn log(&self, name: &str) -> PathBuf {
        self.dir.join("log").join(format!("{name}.log"))
    }

    pub(crate) fn env(&self) -> PathBuf {
        self.dir.join("env")
    }

    /// Reads the record; `None` in a new directory.
    pub(crate) fn record(&self) -> Result<Option<Record>, Failure> {
        let path = self.dir.join(RECORD);
        let text = match fs::read_to_string(&path) {
            Ok(text) => text,
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(e) => return Err(io_failure("read", &path, &e)),
        };
        parse(&text, &path).map(Some)
    }

    /// Replaces the record atomically.
    pub(crate) fn save(&self, record: &Record) -> Result<(), Failure> {
        let text = crate::output::json(record)?;
        Self::write(&self.dir.join(RECORD), &format!("{text}\n"), 0o644)
    }

    /// Replaces a file atomically.
    pub(crate) fn write(path: &Path, text: &str, mode: u32) -> Result<(), Failure> {
        // The file may hold a secret, so only the owner can open it until its final mode is set.
        let written = Draft::create(path, OWNER_ONLY).and_then(|draft| {
            draft.file().set_permissions(fs::Permissions::from_mode(mode))?;
            draft.write(text.as_bytes())?.commit()
        });
        written.map_err(|e| io_failure("write", path, &e))
    }
}

/// Builds the error for a failed file operation.
pub(crate) fn io_failure(action: &str, path: &Path, error: &std::io::Error) -> Failure {
    Failure::failed(format!("cannot {action} {}", path.display())).detail(error.to_string())
}

fn parse(text: &str, path: &Path) -> Result<Record, Failure> {
    #[derive(Deserialize)]
    struct Header {
        version: u32,
    }
    let corrupt = |error: serde_json::Error| {
        Failure::failed(format!("{} is corrupt", path.display()))
            .detail(error.to_string())
            .help("nothing was changed; restore the file, or specify another directory with --dir")
    };
    let header: Header = serde_json::from_str(text).map_err(corrupt)?;
    if header.version > VERSION {
        return Err(Failure::new(
            Exit::Conflict,
            format!("{} was written by a newer storctl", path.display()),
        )
        .detail(format!(
            "the file has version {}, but this storctl supports only versions up to {VERSION}; nothing was \
             changed",
            header.version
        ))
        .help("use the newer storctl, or specify another directory with --dir"));
    }
    serde_json::from_str(text).map_err(corrupt)
}

/// Rejects a non-empty directory that does not contain a quickstart cluster.
fn reject_unrelated_directory(dir: &Path) -> Result<(), Failure> {
    if dir.join(RECORD).exists() || dir.join(LOCK).exists() {
        return Ok(());
    }
    let mut entries = fs::read_dir(dir).map_err(|e| io_failure("read", dir, &e))?;
    if entries.next().is_none() {
        return Ok(());
    }
    Err(Failure::new(
        Exit::Conflict,
        format!(
            "{} is not empty and does not contain a quickstart cluster",
            dir.display()
        ),
    )
    .help("specify a new or empty directory with --dir"))
}

fn lock(dir: &Path) -> Result<File, Failure> {
    let path = dir.join(LOCK);
    let mut file = OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(&path)
        .map_err(|e| io_failure("open", &path, &e))?;
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => {}
        Err(rustix::io::Errno::WOULDBLOCK) => {
            let mut pid = String::new();
            let holder = match file.read_to_string(&mut pid) {
                Ok(_) if !pid.trim().is_empty() => format!("its process ID is {}", pid.trim()),
                _ => "its process ID is unknown".to_owned(),
            };
            return Err(Failure::new(
                Exit::Conflict,
                format!("a quickstart is already running in {}", dir.display()),
            )
            .detail(holder)
            .help(format!(
                "use it (`. {}/env`), stop it, or specify another directory with --dir",
                super::daemon::quoted(&dir.display().to_string())
            )));
        }
        Err(errno) => return Err(io_failure("lock", &path, &errno.into())),
    }
    let written = file
        .set_len(0)
        .and_then(|()| write!(file, "{}", std::process::id()));
    written.map_err(|e| io_failure("write", &path, &e))?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_quickstart_is_rejected_with_the_lock_holders_pid() {
        let dir = tempfile::tempdir().unwrap();
        let first = Layout::acquire(dir.path()).unwrap();
        let failure = Layout::acquire(dir.path()).unwrap_err();
        assert_eq!(failure.exit, Exit::Conflict);
        assert_eq!(
            failure.detail,
            format!("its process ID is {}", std::process::id())
        );
        drop(first);
        Layout::acquire(dir.path()).unwrap();
    }

    #[test]
    fn directory_with_unrelated_files_is_not_modified() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("thesis.txt"), "years of work").unwrap();
        let failure = Layout::acquire(dir.path()).unwrap_err();
        assert_eq!(failure.exit, Exit::Conflict);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn record_round_trips_and_newer_or_corrupt_record_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::acquire(dir.path()).unwrap();
        assert_eq!(layout.record().unwrap(), None);
        let mut record = Record::default();
        record.controllers.insert(
            "c1".into(),
            ControllerPorts {
                api: 3370,
                peer: 3371,
            },
        );
        record.satellites.insert("s1".into(), Some(3372));
        record.satellites.insert("k1".into(), None);
        layout.save(&record).unwrap();
        assert_eq!(layout.record().unwrap(), Some(record));

        let path = dir.path().join(RECORD);
        fs::write(&path, r#"{"version": 2, "everything": "is different"}"#).unwrap();
        let newer = layout.record().unwrap_err();
        assert!(newer.title.contains("newer"), "{newer:?}");
        fs::write(&path, r#"{"version": 1"#).unwrap();
        let corrupt = layout.record().unwrap_err();
        assert!(corrupt.title.contains("corrupt"), "{corrupt:?}");
    }
}
