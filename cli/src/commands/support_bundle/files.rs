//! The part of a bundle that comes from files on this machine: configuration, state and logs.
//!
//! Keys and tokens lie beside these files. Only known names are read, and a file that is a symbolic link is
//! not followed.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use rustix::fs::{Mode, OFlags};
use tokio::time::{Instant, timeout_at};

use super::archive::Archive;

const CONFIGURATION_DIR: &str = "/etc/stor";
const USUAL_DIRS: [&str; 5] = [
    CONFIGURATION_DIR,
    "/var/lib/stor",
    "/var/lib/stor/controller",
    "/var/lib/stor/satellite",
    "stor-data",
];
/// The configuration keys that move a daemon's directory.
const DIRECTORY_KEYS: [(&str, &str); 2] = [("controller.toml", "dir"), ("satellite.toml", "state_dir")];
const QUICKSTART_RECORD: &str = "quickstart.json";
/// The configuration and state files that hold no secret.
const NAMES: [&str; 9] = [
    "controller.toml",
    "satellite.toml",
    "csi.toml",
    "controller.json",
    "satellite.json",
    "controllers.json",
    "history.json",
    "known.json",
    QUICKSTART_RECORD,
];
/// Maximum size of one file. The end of a longer one is kept.
const MAX_FILE_BYTES: u64 = 4 << 20;
/// Maximum size of all files, which leaves the rest of the bundle's size to the cluster's state.
const MAX_TOTAL_BYTES: usize = 64 << 20;
const MAX_FILES: usize = 1000;

/// Collects from `dirs`, or from the usual directories if there are none.
pub(super) async fn collect(
    archive: &mut Archive,
    dirs: Vec<PathBuf>,
    token_file: Option<PathBuf>,
    deadline: Instant,
) {
    let search = move || Ok(Found::search(dirs, token_file.as_deref()));
    let found = match blocking(deadline, search).await {
        Ok(found) => found,
        Err(reason) => return archive.skip("files/*", &reason),
    };
    for (dir, error) in &found.unreadable {
        archive.skip(&entry_name(dir), &error.to_string());
    }
    let engine_logs = found.engine_logs.into_iter().map(|(_, path)| path);
    let paths: Vec<_> = found.files.into_iter().chain(engine_logs).collect();
    let (count, mut bytes) = (paths.len(), 0);
    if count == 0 {
        archive.skip(
            "files/*",
            "no configuration or logs were found; name their directories with --dir",
        );
    }
    for (index, path) in paths.into_iter().enumerate() {
        if index == MAX_FILES || bytes >= MAX_TOTAL_BYTES || Instant::now() >= deadline {
            return archive.skip(
                &format!("{} more files", count - index),
                "the size or time limit was reached",
            );
        }
        let name = entry_name(&path);
        let content = blocking(deadline, move || tail(&path, MAX_FILE_BYTES)).await;
        bytes += content.as_ref().map_or(0, String::len);
        archive.add(&name, content);
    }
}

/// Runs file operations on another thread, because they never return on a hung disk.
async fn blocking<T: Send + 'static>(
    deadline: Instant,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, String> {
    match timeout_at(deadline, tokio::task::spawn_blocking(work)).await {
        Ok(Ok(result)) => result.map_err(|error| error.to_string()),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err("not read within half of --timeout".to_owned()),
    }
}

fn entry_name(path: &Path) -> String {
    format!("files/{}", path.display().to_string().trim_start_matches('/'))
}

/// The files to collect, by absolute path.
#[derive(Default)]
struct Found {
    files: BTreeSet<PathBuf>,
    /// Newest first. They are the most numerous, so they are collected last.
    engine_logs: BTreeSet<(Reverse<Option<SystemTime>>, PathBuf)>,
    unreadable: Vec<(PathBuf, io::Error)>,
}

impl Found {
    fn search(mut dirs: Vec<PathBuf>, token_file: Option<&Path>) -> Self {
        if dirs.is_empty() {
            dirs.extend(USUAL_DIRS.map(PathBuf::from));
            dirs.extend(
                DIRECTORY_KEYS
                    .iter()
                    .filter_map(|(file, key)| configured_dir(file, key)),
            );
            // A quickstart's `env` file selects the token in its directory.
            let quickstart = token_file
                .and_then(Path::parent)
                .filter(|dir| dir.join(QUICKSTART_RECORD).exists());
            dirs.extend(quickstart.map(Path::to_owned));
            dirs.retain(|dir| !matches!(dir.try_exists(), Ok(false)));
        }
        let mut found = Self::default();
        for dir in dirs {
            match fs::canonicalize(&dir) {
                Ok(dir) => found.add_dir(&dir),
                Err(error) => found.unreadable.push((dir, error)),
            }
        }
        found
    }

    fn add_dir(&mut self, dir: &Path) {
        self.add_daemon_dir(dir);
        if dir.join(QUICKSTART_RECORD).exists() {
            let logs = self.list(&dir.join("log"));
            self.files.extend(
                logs.into_iter()
                    .filter(|path| path.extension() == Some("log".as_ref())),
            );
            for daemon in self.list(dir).iter().filter(|path| path.is_dir()) {
                self.add_daemon_dir(daemon);
            }
        }
    }

    fn add_daemon_dir(&mut self, dir: &Path) {
        for path in self.list(dir) {
            if NAMES.iter().any(|name| path.ends_with(name)) {
                self.files.insert(path);
            } else if path.ends_with("engines") {
                let logs = self
                    .list(&path)
                    .into_iter()
                    .map(|engine| engine.join("engine.log"));
                for log in logs.filter(|log| !matches!(log.try_exists(), Ok(false))) {
                    let modified = fs::metadata(&log).and_then(|metadata| metadata.modified());
                    self.engine_logs.insert((Reverse(modified.ok()), log));
                }
            }
        }
    }

    fn list(&mut self, dir: &Path) -> Vec<PathBuf> {
        let entries = fs::read_dir(dir).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
        entries.unwrap_or_else(|error| {
            self.unreadable.push((dir.to_owned(), error));
            Vec::new()
        })
    }
}

fn configured_dir(file: &str, key: &str) -> Option<PathBuf> {
    let text = tail(&Path::new(CONFIGURATION_DIR).join(file), MAX_FILE_BYTES).ok()?;
    let table: toml::Table = text.parse().ok()?;
    Some(table.get(key)?.as_str()?.into())
}

/// Reads the last `limit` bytes of a regular file, from the start of a line.
fn tail(path: &Path, limit: u64) -> io::Result<String> {
    if !fs::symlink_metadata(path)?.is_file() {
        return Err(io::Error::other("not a regular file"));
    }
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let mut file = File::from(rustix::fs::open(path, flags, Mode::empty())?);
    let start = file.metadata()?.len().saturating_sub(limit);
    file.seek(SeekFrom::Start(start))?;
    let mut bytes = Vec::new();
    file.take(limit).read_to_end(&mut bytes)?;
    let text = String::from_utf8_lossy(&bytes);
    if start == 0 {
        return Ok(text.into_owned());
    }
    // The partial line could be the second half of a token, which redaction would not recognise.
    let (_, lines) = text.split_once('\n').unwrap_or_default();
    Ok(format!("[earlier lines omitted]\n{lines}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_file_is_cut_at_the_start_of_a_line() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("engine.log");
        fs::write(&path, "first line\nsecond\n").unwrap();
        assert_eq!(tail(&path, 18).unwrap(), "first line\nsecond\n");
        assert_eq!(tail(&path, 10).unwrap(), "[earlier lines omitted]\nsecond\n");
    }
}
