//! Access to this machine's files and programs. Every change is a step, which a dry run only records.

use std::cell::RefCell;
use std::ffi::OsString;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use stor_api::objects::Plan;
use stor_host::atomic_file::Draft;
use stor_input::address::PEER_PORT;

use crate::duration::seconds;
use crate::error::{Exit, Failure};
use crate::global_options::Global;
use crate::output::{Format, note};

pub(super) const CONFIG_DIR: &str = "/etc/stor";
pub(super) const CONTROLLER_DIR: &str = "/var/lib/stor/controller";
pub(super) const SATELLITE_DIR: &str = "/var/lib/stor/satellite";
/// The directory that the manual uses for a file pool. The container units mount its parent.
pub(super) const POOL_DIR: &str = "/srv/stor";

/// Mode of a file that the user `stor` must be able to read.
pub(super) const READABLE: u32 = 0o644;

/// For tests only: a directory that stands for `/`. System tools are then taken only from its `bin`.
const TEST_ROOT: &str = "STOR_TEST_ROOT";
/// For tests only: the peer port. The API port and the data port follow it.
const TEST_PORT: &str = "STOR_TEST_PORT";

/// Time limit for a system tool. It does not depend on `--timeout`, because a controller that has joined must
/// be started: the cluster may have no quorum without it.
const TOOL_TIMEOUT: Duration = Duration::from_mins(2);

/// This machine.
#[derive(Debug)]
pub(super) struct Host {
    test_root: Option<PathBuf>,
    pub(super) peer_port: u16,
    pub(super) dry_run: bool,
    prints_steps: bool,
    steps: RefCell<Vec<String>>,
    /// Excludes a second setup on this machine.
    lock: Option<File>,
}

pub(super) fn cannot(action: &str, path: &Path, error: &impl ToString) -> Failure {
    Failure::failed(format!("cannot {action} {}", path.display())).detail(error.to_string())
}

impl Host {
    pub(super) fn open(global: &Global) -> Result<Self, Failure> {
        let test_root = std::env::var_os(TEST_ROOT).map(PathBuf::from);
        if test_root.is_none() && !rustix::process::geteuid().is_root() {
            return Err(Failure::failed("setting up this machine requires root")
                .help("run the command with sudo; for a test cluster, use `storctl quickstart`"));
        }
        let test_port = std::env::var(TEST_PORT).ok().and_then(|port| port.parse().ok());
        let mut host = Self {
            test_root,
            peer_port: test_port.unwrap_or(PEER_PORT),
            dry_run: global.dry_run,
            prints_steps: global.output == Format::Table,
            steps: RefCell::default(),
            lock: None,
        };
        if !host.dry_run {
            host.lock = Some(lock(&host.path(CONFIG_DIR))?);
        }
        Ok(host)
    }

    pub(super) fn api_port(&self) -> u16 {
        self.peer_port.saturating_add(1)
    }

    pub(super) fn data_port(&self) -> u16 {
        self.peer_port.saturating_add(2)
    }

    /// The location of an absolute path.
    pub(super) fn path(&self, path: &str) -> PathBuf {
        match &self.test_root {
            Some(root) => root.join(path.trim_start_matches('/')),
            None => PathBuf::from(path),
        }
    }

    /// Announces a change, as in "write FILE". Returns whether the caller makes it.
    pub(super) fn step(&self, description: impl Into<String>) -> bool {
        let description = description.into();
        if self.dry_run {
            self.steps.borrow_mut().push(description);
        } else if self.prints_steps {
            note(&format!("- {description}"));
        }
        !self.dry_run
    }

    /// The steps of a dry run.
    pub(super) fn plan(&self) -> Plan {
        Plan::new(self.steps.take(), Vec::new())
    }

    /// Creates a directory unless it exists.
    pub(super) fn create_directory(&self, path: &str) -> Result<(), Failure> {
        let path = self.path(path);
        if !path.is_dir() && self.step(format!("create {}", path.display())) {
            create_directory(&path).map_err(|error| cannot("create", &path, &error))?;
        }
        Ok(())
    }

    /// Writes a file unless it exists.
    pub(super) fn create_file(&self, path: &Path, content: &str) -> Result<(), Failure> {
        if path.symlink_metadata().is_err() && self.step(format!("write {}", path.display())) {
            write(path, content, READABLE)?;
        }
        Ok(())
    }

    /// Runs a system tool and returns its standard output.
    pub(super) async fn tool(&self, program: &str, arguments: &[&str]) -> Result<String, Failure> {
        let search_path = if let Some(root) = &self.test_root {
            root.join("bin").into_os_string()
        } else {
            // After `su`, PATH lacks the administrator's tools.
            let mut path = std::env::var_os("PATH").unwrap_or_else(|| OsString::from("/usr/bin:/bin"));
            path.push(":/usr/sbin:/sbin");
            path
        };
        let mut command = tokio::process::Command::new(program);
        command.args(arguments).env("PATH", search_path);
        run(
            command,
            &format!("{program} {}", arguments.join(" ")),
            TOOL_TIMEOUT,
        )
        .await
    }
}

/// Runs a program, which errors call `name`, and returns its standard output. Cancelling kills the process.
pub(super) async fn run(
    mut command: tokio::process::Command,
    name: &str,
    timeout: Duration,
) -> Result<String, Failure> {
    // A variable would override the configuration file, which the units use alone. It may also hold a token.
    for (variable, _) in std::env::vars_os() {
        let text = variable.to_string_lossy();
        if text.starts_with("STOR_") && !text.starts_with("STOR_TEST_") {
            command.env_remove(&variable);
        }
    }
    let output = command.stdin(Stdio::null()).kill_on_drop(true).output();
    let output = tokio::time::timeout(timeout, output)
        .await
        .map_err(|_| {
            Failure::new(
                Exit::TimedOut,
                format!("timed out after {} waiting for `{name}`", seconds(timeout)),
            )
        })?
        .map_err(|error| Failure::failed(format!("cannot run `{name}`")).detail(error.to_string()))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    // A daemon's error follows its log.
    let reason = stderr.rsplit("stor-controller: ").next().unwrap_or_default();
    Err(Failure::failed(format!("`{name}` failed")).detail(reason.trim()))
}

/// Reads a text file. Returns `None` if it does not exist.
pub(super) fn read(path: &Path) -> Result<Option<String>, Failure> {
    match stor_input::text::read(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(cannot("read", path, &error)),
    }
}

/// Replaces a file atomically. It gets `mode` regardless of the umask.
pub(super) fn write(path: &Path, content: &str, mode: u32) -> Result<(), Failure> {
    let replace = || {
        path.parent().map_or(Ok(()), create_directory)?;
        let draft = Draft::create(path, mode)?;
        draft.file().set_permissions(Permissions::from_mode(mode))?;
        draft.write(content.as_bytes())?.commit()
    };
    replace().map_err(|error| cannot("write", path, &error))
}

/// Deletes a file if it exists.
pub(super) fn remove(path: &Path) -> Result<(), Failure> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(cannot("delete", path, &error)),
        _ => Ok(()),
    }
}

/// Creates a directory and its parents, which the user `stor` can enter regardless of the umask.
fn create_directory(path: &Path) -> io::Result<()> {
    if path.is_dir() || path.as_os_str().is_empty() {
        return Ok(());
    }
    path.parent().map_or(Ok(()), create_directory)?;
    fs::create_dir(path)?;
    fs::set_permissions(path, Permissions::from_mode(0o755))
}

fn lock(directory: &Path) -> Result<File, Failure> {
    let file = create_directory(directory).and_then(|()| File::open(directory));
    let file = file.map_err(|error| cannot("create", directory, &error))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(fs::TryLockError::WouldBlock) => Err(Failure::new(
            Exit::Conflict,
            "another `storctl init` or `storctl join` is running on this machine",
        )
        .help("wait until it has finished")),
        Err(fs::TryLockError::Error(error)) => Err(cannot("lock", directory, &error)),
    }
}
