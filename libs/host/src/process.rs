//! Process lookup in `/proc`, and the restart of this process.
//!
//! A process can exit at any time, and another user's process may be unreadable. Both give `None` or an empty
//! result. The kernel reuses pids: check the command line or the start time before acting on one.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs, io};

/// Always refers to the running binary, even after an upgrade has replaced the file.
pub const OWN_PROGRAM: &str = "/proc/self/exe";

/// Replaces this process with the same program and arguments, and one more variable. Returns only an error.
pub fn restart_with(variable: &str, value: &str) -> io::Error {
    let mut arguments = env::args_os();
    Command::new(OWN_PROGRAM)
        .arg0(arguments.next().unwrap_or_default())
        .args(arguments)
        .env(variable, value)
        .exec()
}

/// The pids of all visible processes, for callers that must not overlook one because of a read error.
pub fn try_pids() -> io::Result<impl Iterator<Item = io::Result<i32>>> {
    let pid = |entry: fs::DirEntry| entry.file_name().to_str()?.parse().ok();
    Ok(fs::read_dir("/proc")?.filter_map(move |entry| entry.map(pid).transpose()))
}

/// The pids of all visible processes. Read errors are ignored.
pub fn pids() -> impl Iterator<Item = i32> {
    try_pids().into_iter().flatten().flatten()
}

/// The short name of a process, as `ps` shows it.
pub fn name(pid: i32) -> Option<String> {
    let name = fs::read_to_string(format!("/proc/{pid}/comm")).ok()?;
    Some(name.trim().to_owned())
}

/// The start time of a process in clock ticks since boot. `None` if it has exited, even if it is not reaped.
pub fn start_time(pid: i32) -> Option<u64> {
    parse_start_time(&fs::read_to_string(format!("/proc/{pid}/stat")).ok()?)
}

fn parse_start_time(stat: &str) -> Option<u64> {
    // Field 2 is the name in parentheses, and may contain any character.
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace();
    let state = fields.next()?;
    if matches!(state, "Z" | "X" | "x") {
        return None;
    }
    // The state is field 3 and the start time is field 22.
    fields.nth(18)?.parse().ok()
}

/// The links in `/proc/PID/fd`, one for each open file descriptor.
pub fn descriptors(pid: i32) -> impl Iterator<Item = PathBuf> {
    let entries = fs::read_dir(format!("/proc/{pid}/fd"));
    entries.into_iter().flatten().flatten().map(|entry| entry.path())
}

/// The targets of [`descriptors`]: paths, or names such as `socket:[1234]`.
pub fn open_files(pid: i32) -> impl Iterator<Item = PathBuf> {
    descriptors(pid).filter_map(|link| fs::read_link(link).ok())
}

/// Whether `file` is among the [`open_files`] of a process.
pub fn has_open(pid: i32, file: &Path) -> bool {
    open_files(pid).any(|open| open == file)
}

/// The program and arguments of a process. Empty for a zombie or a kernel thread.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CommandLine(Vec<OsString>);

impl CommandLine {
    /// Reads the command line of a process.
    pub fn of(pid: i32) -> Option<Self> {
        Some(Self::parse(&fs::read(format!("/proc/{pid}/cmdline")).ok()?))
    }

    /// Parses the content of `/proc/PID/cmdline`, in which each word ends with a NUL byte.
    pub fn parse(bytes: &[u8]) -> Self {
        let words = bytes.split_inclusive(|byte| *byte == 0);
        let words = words.map(|word| word.strip_suffix(b"\0").unwrap_or(word));
        Self(words.map(|word| OsStr::from_bytes(word).to_owned()).collect())
    }

    /// The file name of the program, without its directory.
    pub fn program_name(&self) -> Option<&OsStr> {
        Path::new(self.0.first()?).file_name()
    }

    /// The words after the program.
    pub fn arguments(&self) -> &[OsString] {
        self.0.get(1..).unwrap_or_default()
    }

    /// Whether the first argument is `name`.
    pub fn has_subcommand(&self, name: &str) -> bool {
        self.arguments().first().is_some_and(|word| word == name)
    }

    /// The argument after the first occurrence of `flag`.
    pub fn value_of(&self, flag: &str) -> Option<&OsStr> {
        let mut from_flag = self.arguments().iter().skip_while(|word| *word != flag);
        from_flag.nth(1).map(OsString::as_os_str)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_line_is_split_into_program_and_arguments() {
        let line = CommandLine::parse(b"/opt/stor-satellite\0engine\0--volume\0v 1\0--last\0");
        assert_eq!(line.program_name().unwrap(), "stor-satellite");
        assert!(line.has_subcommand("engine") && !line.has_subcommand("run"));
        assert_eq!(line.value_of("--volume").unwrap(), "v 1");
        assert_eq!((line.value_of("--last"), line.value_of("--other")), (None, None));
        let zombie = CommandLine::parse(b"");
        assert!(zombie.program_name().is_none() && zombie.arguments().is_empty());
    }

    #[test]
    fn start_time_handles_any_process_name_and_zombies() {
        let stat = |state: &str| format!("7 (a) S (b) {state} {}4242 0\n", "0 ".repeat(18));
        assert_eq!(parse_start_time(&stat("R")), Some(4242));
        assert_eq!(parse_start_time(&stat("Z")), None);
    }

    #[test]
    fn current_process_is_found_with_its_open_files() {
        let own = i32::try_from(std::process::id()).unwrap();
        let file = tempfile::NamedTempFile::new().unwrap();
        assert!(pids().any(|pid| pid == own));
        assert!(has_open(own, &file.path().canonicalize().unwrap()));
        assert!(name(own).is_some() && start_time(own).is_some());
        assert_eq!(CommandLine::of(i32::MAX), None);
        assert_eq!(descriptors(i32::MAX).count(), 0);
    }
}
