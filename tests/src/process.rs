//! Lookup and signalling of a cluster's processes by pid. A pid may have been reused, so a process is
//! signalled only if its command line contains the cluster's directory.

use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use rustix::process::{Pid, Signal, kill_process};
pub use stor_host::process::has_open;

use crate::wait;

/// Time limit for a process to exit or stop after a signal. It allows for the kernel removing a device first.
const SIGNAL_TIMEOUT: Duration = Duration::from_mins(1);

/// The command line of a process; empty if the process does not exist or is a zombie.
pub fn command_line(pid: i32) -> Vec<u8> {
    fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default()
}

/// The processes of `dir` that have all of `words` as arguments.
pub fn with_arguments(dir: &Path, words: &[&str]) -> Vec<i32> {
    let has_words = |pid: &i32| {
        let line = command_line(*pid);
        let has = |word: &&str| line.split(|byte| *byte == 0).any(|one| one == word.as_bytes());
        words.iter().all(has)
    };
    all_of(dir).into_iter().filter(has_words).collect()
}

/// Whether process `pid` is alive and has `dir` on its command line.
pub fn belongs_to(pid: i32, dir: &Path) -> bool {
    let (line, needle) = (command_line(pid), dir.as_os_str().as_bytes());
    !needle.is_empty() && line.windows(needle.len()).any(|piece| piece == needle)
}

/// Whether process `pid` has exited completely. Its command line disappears first, but its sockets and files
/// are closed only when its last thread exits. A zombie has none open.
pub fn has_exited(pid: i32) -> bool {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).map_or(0, Iterator::count);
    match state(pid) {
        None => true,
        Some(state) => matches!(state, 'Z' | 'X') && threads <= 1,
    }
}

/// The state letter of a process, from `/proc/PID/stat`.
fn state(pid: i32) -> Option<char> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The process name is in parentheses and may contain any character.
    stat.rsplit_once(')')?.1.trim_start().chars().next()
}

/// The process group of `pid`; `None` if the process does not exist.
pub fn group(pid: i32) -> Option<i32> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    stat.rsplit_once(')')?.1.split_whitespace().nth(2)?.parse().ok()
}

/// All other processes that have `dir` on their command line.
pub fn all_of(dir: &Path) -> Vec<i32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let own = i32::try_from(std::process::id()).unwrap_or(0);
    entries
        .filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok())
        .filter(|pid| *pid != own && belongs_to(*pid, dir))
        .collect()
}

/// Sends a signal to a process of the cluster in `dir`. Fails if the cluster has no such process.
pub fn signal(pid: i32, signal: Signal, dir: &Path) -> anyhow::Result<()> {
    ensure!(
        belongs_to(pid, dir),
        "process {pid} does not exist or does not belong to {}",
        dir.display()
    );
    let target = Pid::from_raw(pid).context("0 is not a valid pid")?;
    kill_process(target, signal).with_context(|| format!("signalling process {pid}"))
}

/// Kills a process with SIGKILL and waits until it has exited.
pub fn kill(pid: i32, dir: &Path) -> anyhow::Result<()> {
    signal(pid, Signal::KILL, dir)?;
    wait::until(
        SIGNAL_TIMEOUT,
        &format!("process {pid} has exited after SIGKILL"),
        || Ok(has_exited(pid)),
    )
}

/// Pauses a process with SIGSTOP and waits until the kernel reports it as stopped.
pub fn pause(pid: i32, dir: &Path) -> anyhow::Result<()> {
    signal(pid, Signal::STOP, dir)?;
    wait::until(SIGNAL_TIMEOUT, &format!("process {pid} is stopped"), || {
        let state = state(pid).with_context(|| format!("process {pid} has exited"))?;
        Ok(state == 'T')
    })
}

/// Resumes a paused process.
pub fn resume(pid: i32, dir: &Path) -> anyhow::Result<()> {
    signal(pid, Signal::CONT, dir)
}
