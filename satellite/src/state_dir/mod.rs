//! The satellite's state directory: its layout, and the lock that limits it to one satellite.
//!
//! ```text
//!     STATE/lock                     held (flock) while a satellite runs; contains its PID
//!     STATE/satellite.json           layout version and node name
//!     STATE/desired                  last received desired state (see `desired`)
//!     STATE/controllers.json         last received controller addresses
//!     STATE/known.json               pools and replicas this node has had (see `inventory`)
//!     STATE/local.sock               API socket for local processes (see `local_api`)
//!     STATE/data.sock                replica server, for this node's engines
//!     STATE/probe.sock               liveness probe (see `probe`)
//!     STATE/engines/<volume>/        control.sock, nbd.sock, pid, epoch, engine.log, marked
//!     STATE/fuse/<volume>/<node>/    FUSE mount points
//! ```
//!
//! The path of a unix socket is limited to 107 bytes. If the state directory's path is too long for the
//! engine sockets, they are placed under `/run/stor/`, in a directory named after a hash of that path.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Read as _, Seek as _, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use stor_satellite_control::state_file::{self, ReplaceError, StateFileError};
use thiserror::Error;
use uuid::Uuid;

mod paths;
mod removal;
mod runtime;

pub use paths::{Paths, probe_socket};

/// The newest layout version that this binary supports.
const VERSION: u32 = 1;

/// The file with the layout version and the node name.
const IDENTITY_FILE: &str = "satellite.json";

/// Maximum length of a unix socket path: the size of `sun_path` without the terminating NUL.
pub const MAX_SOCKET_PATH: usize = 107;

/// How long to wait for a lock whose owner has exited. A child that the owner was just starting inherits the
/// lock until it calls exec, which takes a few milliseconds on a busy machine.
const INHERITED_LOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// Interval between attempts to take an inherited lock.
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// An error that makes a state directory unusable.
#[derive(Debug, Error)]
pub enum StateDirError {
    /// An operation on a file or directory failed.
    #[error("cannot {action} {}: {source}", path.display())]
    System {
        /// The operation that failed.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// Another satellite holds the lock.
    #[error("{} is in use by another stor-satellite{}; stop that process, or use a different --state-dir",
            path.display(), pid_suffix(pid))]
    InUse {
        /// The state directory.
        path: PathBuf,
        /// The PID in the lock file, or an empty string if it is unknown.
        pid: String,
    },
    /// The directory was written by a newer release.
    #[error("{} has format version {version}, but this stor-satellite supports only up to {VERSION}: install \
         the newer release; nothing was changed", path.display())]
    Newer {
        /// The state directory.
        path: PathBuf,
        /// The layout version of the directory.
        version: u32,
    },
    /// The directory belongs to another node.
    #[error("{} belongs to node {found}, but this satellite was started as node {expected}: check --node and \
         --state-dir; to rename a diskless node, add --rejoin or run `stor-satellite reset` first", path.display())]
    OtherNode {
        /// The state directory.
        path: PathBuf,
        /// The node name stored in the directory.
        found: String,
        /// The node name that the satellite was started with.
        expected: String,
    },
    /// The identity file cannot be parsed.
    #[error("{} is corrupt ({source}); if the directory belongs to node {node}, delete this file and restart \
         the satellite", path.display())]
    Corrupt {
        /// The identity file.
        path: PathBuf,
        /// The node name that the satellite was started with.
        node: String,
        /// The parse error.
        source: serde_json::Error,
    },
    /// The path is too long for sockets, and the fallback directory is unusable.
    #[error("{} is too long for unix socket paths (at most {MAX_SOCKET_PATH} bytes including the socket name), \
         and the fallback {} cannot be used ({source}): choose a shorter --state-dir",
        path.display(), runtime::directory().display())]
    TooLong {
        /// The state directory.
        path: PathBuf,
        /// The error from creating the fallback directory.
        source: io::Error,
    },
    /// The identity file could not be written.
    #[error(transparent)]
    Write(#[from] ReplaceError),
}

fn pid_suffix(pid: &str) -> String {
    if pid.is_empty() {
        String::new()
    } else {
        format!(" (pid {pid})")
    }
}

/// A state directory that this process has locked.
#[derive(Debug)]
pub struct StateDir {
    paths: Paths,
    _lock: File,
}

#[derive(Serialize, Deserialize)]
struct Identity {
    version: u32,
    node: String,
}

impl StateDir {
    /// Locks the state directory, and creates it on first use.
    pub fn open(root: &Path, node: &str) -> Result<Self, StateDirError> {
        create_directory(root)?;
        // The path must be absolute, because a running engine is identified by the paths on its command line.
        let root = fs::canonicalize(root).map_err(|source| system("resolve", root, source))?;
        let lock = take_lock(&root)?;
        check_identity(&root, node)?;
        for name in ["engines", "fuse"] {
            create_directory(&root.join(name))?;
        }
        let sockets = socket_directory(&root)?;
        Ok(Self {
            paths: Paths {
                root,
                node: node.to_owned(),
                sockets,
            },
            _lock: lock,
        })
    }

    /// Locks a state directory for the node that it belongs to. Returns `None` and creates nothing if it
    /// belongs to no node.
    pub fn open_existing(root: &Path) -> Result<Option<Self>, StateDirError> {
        let node = stored_node(root, "NAME")?;
        node.map(|node| Self::open(root, &node)).transpose()
    }

    /// Returns the paths within the state directory.
    pub fn paths(&self) -> &Paths {
        &self.paths
    }
}

fn system(action: &'static str, path: &Path, source: io::Error) -> StateDirError {
    StateDirError::System {
        action,
        path: path.to_owned(),
        source,
    }
}

fn create_directory(path: &Path) -> Result<(), StateDirError> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
        .map_err(|source| system("create directory", path, source))
}

fn take_lock(root: &Path) -> Result<File, StateDirError> {
    let path = root.join("lock");
    let mut file = OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(&path)
        .map_err(|source| system("open", &path, source))?;
    let deadline = Instant::now() + INHERITED_LOCK_TIMEOUT;
    loop {
        match rustix::fs::flock(&file, rustix::fs::FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => break,
            Err(rustix::io::Errno::WOULDBLOCK) => {}
            Err(error) => return Err(system("lock", &path, error.into())),
        }
        let mut pid = String::new();
        // The error message is still correct without the PID, so a read error is ignored.
        if file
            .rewind()
            .and_then(|()| file.read_to_string(&mut pid))
            .is_err()
        {
            pid.clear();
        }
        let pid = pid.trim().to_owned();
        if is_running(&pid) || Instant::now() >= deadline {
            return Err(StateDirError::InUse {
                path: root.to_owned(),
                pid,
            });
        }
        std::thread::sleep(LOCK_POLL_INTERVAL);
    }
    file.rewind().map_err(|source| system("write", &path, source))?;
    file.set_len(0)
        .and_then(|()| writeln!(file, "{}", std::process::id()))
        .map_err(|source| system("write", &path, source))?;
    Ok(file)
}

/// Returns whether the process named in the lock file is still running. If that cannot be determined, it is
/// assumed to be running.
fn is_running(pid: &str) -> bool {
    let Some(pid) = pid.parse().ok().and_then(rustix::process::Pid::from_raw) else {
        return true;
    };
    rustix::process::test_kill_process(pid) != Err(rustix::io::Errno::SRCH)
}

/// Returns the node that the directory belongs to. `expected` is the name for error messages.
fn stored_node(root: &Path, expected: &str) -> Result<Option<String>, StateDirError> {
    let path = root.join(IDENTITY_FILE);
    match state_file::read_record::<Identity>(&path, VERSION) {
        Ok(identity) => Ok(identity.map(|identity| identity.node)),
        Err(StateFileError::Newer(version)) => Err(StateDirError::Newer {
            path: root.to_owned(),
            version,
        }),
        Err(StateFileError::Corrupt(source)) => Err(StateDirError::Corrupt {
            path,
            node: expected.to_owned(),
            source,
        }),
        Err(StateFileError::Read(source)) => Err(system("read", &path, source)),
    }
}

fn check_identity(root: &Path, node: &str) -> Result<(), StateDirError> {
    match stored_node(root, node)? {
        Some(found) if found != node => Err(StateDirError::OtherNode {
            path: root.to_owned(),
            found,
            expected: node.to_owned(),
        }),
        Some(_) => Ok(()),
        None => {
            let path = root.join(IDENTITY_FILE);
            let identity = Identity {
                version: VERSION,
                node: node.to_owned(),
            };
            let text =
                serde_json::to_vec_pretty(&identity).map_err(|error| system("write", &path, error.into()))?;
            Ok(state_file::replace(&path, &text)?)
        }
    }
}

fn socket_directory(root: &Path) -> Result<PathBuf, StateDirError> {
    let engines = root.join("engines");
    let longest = engines.join(Uuid::nil().to_string()).join("control.sock");
    if longest.as_os_str().as_bytes().len() <= MAX_SOCKET_PATH {
        return Ok(engines);
    }
    let directory = fallback_socket_directory(root);
    runtime::create(&directory).map_err(|source| StateDirError::TooLong {
        path: root.to_owned(),
        source,
    })?;
    Ok(directory)
}

fn fallback_socket_directory(root: &Path) -> PathBuf {
    let hash = blake3::hash(root.as_os_str().as_bytes()).to_hex();
    runtime::directory().join(hash.get(..12).unwrap_or_default())
}
