//! Process inspection through `/proc`. Pids can be reused, so a process is signalled only if its command line
//! contains the cluster's directory.

use std::fs;
use std::path::{Path, PathBuf};

use rustix::process::{Pid, Signal, kill_process};
use stor_host::process::{self, CommandLine};

/// Whether process `pid` is a live daemon or engine of the cluster in `dir`. It must be a Stor binary, or a
/// start script that is about to execute one, and have the directory on its command line. Zombies do not
/// count.
pub(crate) fn belongs_to_cluster(pid: i32, dir: &Path) -> bool {
    // A zombie's command line is empty.
    let Some(line) = CommandLine::of(pid) else {
        return false;
    };
    let words = || line.arguments().iter().map(Path::new);
    let is_daemon = match line.program_name().and_then(|name| name.to_str()) {
        Some("stor-controller" | "stor-satellite" | "setsid") => true,
        Some("sh") => words()
            .next()
            .is_some_and(|script| script.extension().is_some_and(|e| e == "start")),
        _ => false,
    };
    is_daemon && words().any(|word| word.starts_with(dir))
}

/// Returns the pids of all daemons and engines of the cluster in `dir`.
pub(crate) fn all(dir: &Path) -> Vec<i32> {
    // If `/proc` is unavailable, no daemon could have been started either.
    process::pids()
        .filter(|pid| belongs_to_cluster(*pid, dir))
        .collect()
}

/// Sends `signal` to process `pid` if it belongs to the cluster in `dir`. Returns whether the signal was
/// sent.
pub(crate) fn signal(pid: i32, signal: Signal, dir: &Path) -> bool {
    if !belongs_to_cluster(pid, dir) {
        return false;
    }
    match Pid::from_raw(pid) {
        Some(pid) => kill_process(pid, signal).is_ok(),
        None => false,
    }
}

/// Whether process `pid` has a handler for `signal`. A process that has just started has none yet, and one
/// that a shell started in the background ignores SIGINT until it installs one.
pub(crate) fn handles(pid: i32, signal: Signal) -> bool {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let caught = status.lines().find_map(|line| line.strip_prefix("SigCgt:"));
    let caught = caught.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    caught.is_some_and(|mask| mask >> (signal.as_raw() - 1) & 1 == 1)
}

/// Describes the process that listens on a local port: its name, its pid and, for a daemon of another Stor
/// cluster, its directory. Returns `None` if the process is not visible.
pub(crate) fn listener(port: u16) -> Option<String> {
    let table = fs::read_to_string("/proc/net/tcp").ok()?;
    let socket = PathBuf::from(format!("socket:[{}]", listening_inode(&table, port)?));
    let pid = process::pids().find(|pid| process::has_open(*pid, &socket))?;
    Some(describe_process(&CommandLine::of(pid)?, pid))
}

/// Returns the inode of the socket that listens on `port`, from `/proc/net/tcp`.
fn listening_inode(table: &str, port: u16) -> Option<&str> {
    table.lines().find_map(|line| {
        let mut fields = line.split_whitespace().skip(1);
        let (_, local) = fields.next()?.split_once(':')?;
        let state = fields.nth(1)?;
        let matches = state == "0A" && u16::from_str_radix(local, 16) == Ok(port);
        matches.then(|| fields.nth(5)).flatten()
    })
}

fn describe_process(line: &CommandLine, pid: i32) -> String {
    let program = line.program_name().unwrap_or_default().to_string_lossy();
    let mut text = format!("{program} (process {pid})");
    if program.starts_with("stor-")
        && let Some(dir) = line.value_of("--dir").or_else(|| line.value_of("--state-dir"))
    {
        text = format!("{text} of the cluster in {}", dir.display());
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signal_handlers_are_detected() {
        // The Rust runtime handles SIGSEGV to report stack overflows. Nothing handles SIGURG.
        let me = i32::try_from(std::process::id()).unwrap();
        assert!(handles(me, Signal::SEGV));
        assert!(!handles(me, Signal::URG));
        assert!(!handles(i32::MAX, Signal::SEGV));
    }

    #[test]
    fn listener_is_described_with_its_directory() {
        let table = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode\n\
            0: 0100007F:0D4D 0100007F:1234 01 00000000:00000000 00:00000000 00000000     0        0 11 1\n\
            1: 0100007F:0D4D 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 22 1\n";
        assert_eq!(listening_inode(table, 0x0d4d), Some("22"));
        assert_eq!(listening_inode(table, 0x0d4e), None);
        let line = b"/opt/stor-satellite\0run\0--node\0s1\0--state-dir\0/d/s1\0";
        assert_eq!(
            describe_process(&CommandLine::parse(line), 7),
            "stor-satellite (process 7) of the cluster in /d/s1"
        );
        assert_eq!(
            describe_process(&CommandLine::parse(b"/usr/bin/nc\0-l\0"), 7),
            "nc (process 7)"
        );
    }

    #[test]
    fn unrelated_processes_are_not_signalled() {
        let me = i32::try_from(std::process::id()).unwrap();
        assert!(!belongs_to_cluster(me, Path::new("/")));
        assert!(!signal(me, Signal::TERM, Path::new("/")));
        assert!(!belongs_to_cluster(i32::MAX, Path::new("/")));
    }
}
