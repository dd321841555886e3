//! Creation of test cluster directories, and cleanup of everything that uses one: processes, mounts, loop
//! devices and files.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use rustix::process::Signal;

use crate::{network, process};

/// Not /tmp, which may be a tmpfs. Replicas need O_DIRECT.
const BASE_DIR: &str = "/var/tmp";
const PREFIX: &str = "stor-test-";
/// Time limit for killed processes to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);

/// Creates the directory of a new cluster. Its name contains the id of this process.
pub fn new_root() -> anyhow::Result<PathBuf> {
    let root = tempfile::Builder::new()
        .prefix(&format!("{PREFIX}{}-", std::process::id()))
        .tempdir_in(BASE_DIR)
        .with_context(|| format!("cannot create a directory in {BASE_DIR}"))?
        .keep();
    // Make the directory readable for debugging. The satellites set the permissions of their own replicas and
    // state.
    fs::set_permissions(&root, fs::Permissions::from_mode(0o755))?;
    Ok(root)
}

/// Returns the entries of `dir` whose names are `prefix` followed by the id of a process that has exited.
pub fn stale_entries(dir: &str, prefix: &str) -> Vec<String> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let names = entries.map(|entry| entry.file_name().to_string_lossy().into_owned());
    names
        .filter(|name| {
            let pid = name.strip_prefix(prefix).and_then(|rest| rest.split('-').next());
            let pid = pid.and_then(|pid| pid.parse::<i32>().ok());
            pid.is_some_and(process::has_exited)
        })
        .collect()
}

/// Removes the leftovers of tests that were killed.
pub fn sweep() {
    for name in stale_entries(BASE_DIR, PREFIX) {
        remove(&Path::new(BASE_DIR).join(name));
    }
    network::sweep();
    remove_faketime_files();
}

/// Removes the shared memory and semaphores that libfaketime leaves behind when the process that owns them is
/// killed.
fn remove_faketime_files() {
    for entry in fs::read_dir("/dev/shm").into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let owner = name
            .strip_prefix("faketime_shm_")
            .or_else(|| name.strip_prefix("sem.faketime_sem_"))
            .and_then(|pid| pid.parse::<i32>().ok());
        if let Some(pid) = owner
            && process::has_exited(pid)
        {
            // Another test may remove the file concurrently.
            _ = fs::remove_file(entry.path());
        }
    }
}

/// Kills all processes that refer to `root`, and removes it. Failures are only printed, because the caller
/// cannot fix them.
pub fn remove(root: &Path) {
    let start = Instant::now();
    loop {
        let remaining = process::all_of(root);
        if remaining.is_empty() {
            break;
        }
        for pid in &remaining {
            // The process may have just exited.
            _ = process::signal(*pid, Signal::KILL, root);
        }
        if start.elapsed() > EXIT_TIMEOUT {
            eprintln!(
                "timed out waiting for processes {remaining:?} of {} to exit",
                root.display()
            );
            break;
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    detach_loops(root);
    unmount(root);
    if let Err(error) = fs::remove_dir_all(root)
        && root.exists()
    {
        eprintln!("cannot remove {}: {error}", root.display());
    }
}

/// Detaches the loop devices that are backed by files in `root`.
fn detach_loops(root: &Path) {
    for entry in fs::read_dir("/sys/block").into_iter().flatten().flatten() {
        let backing = fs::read_to_string(entry.path().join("loop/backing_file")).unwrap_or_default();
        if Path::new(backing.trim()).starts_with(root) {
            run_quietly(
                "losetup",
                &["-d", &format!("/dev/{}", entry.file_name().to_string_lossy())],
            );
        }
    }
}

/// Unmounts everything under `root`, innermost first.
fn unmount(root: &Path) {
    let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    let points = mounts.lines().filter_map(|line| line.split(' ').nth(1));
    for point in points
        .filter(|point| Path::new(point).starts_with(root))
        .collect::<Vec<_>>()
        .iter()
        .rev()
    {
        run_quietly("umount", &["-l", point]);
    }
}

fn run_quietly(program: &str, args: &[&str]) {
    let mut command = Command::new(program);
    _ = command
        .args(args)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status();
}
