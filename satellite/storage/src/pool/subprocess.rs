//! Execution of external commands with a timeout.
//!
//! A command that times out first receives SIGTERM, on which LVM exits at a safe point, and then SIGKILL.
//! Both signals go to its whole process group. Human-readable output is passed on, never parsed. All
//! functions block.

use std::io::{self, Read};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, ChildStdout, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process_group};
use thiserror::Error;

/// Time allowed for a command to exit after SIGTERM.
const TERM_TIMEOUT: Duration = Duration::from_secs(5);
/// Time to wait after SIGKILL. A process that is blocked in the kernel does not exit until its disk responds.
const KILL_TIMEOUT: Duration = Duration::from_secs(1);
/// Initial and maximum interval for polling the exit status. The interval doubles each time.
const POLL_INTERVAL: (Duration, Duration) = (Duration::from_millis(2), Duration::from_millis(50));
/// A program is at work once it has slept or been preempted this many times. One that waits for a lock or for a hung disk
/// does neither.
const MIN_WORK_SWITCHES: u64 = 20;
/// The limit for a program that is at work.
const WORK_TIMEOUT: Duration = Duration::from_hours(12);
/// Maximum output captured from a command. A report of 64 Ki volumes needs 30 MiB.
const MAX_OUTPUT_BYTES: u64 = 64 << 20;
/// Maximum number of stderr characters included in an error.
const MAX_STDERR_CHARS: usize = 600;

/// An error from running an external command.
#[derive(Debug, Error)]
pub enum CommandError {
    /// The program cannot be started, for example because it is not installed or not executable.
    #[error("cannot run {program}: {source}; install it where the satellite runs")]
    Start {
        /// The program.
        program: String,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The command timed out.
    #[error(
        "`{command}` timed out after {seconds} s and was terminated; check for a hung disk, or for another \
         LVM command that has locked the volume group"
    )]
    Timeout {
        /// The command line.
        command: String,
        /// The timeout in seconds.
        seconds: u64,
    },
    /// The command exited with an error.
    #[error("`{command}` failed ({status}): {stderr}")]
    Failed {
        /// The command line.
        command: String,
        /// The exit status.
        status: ExitStatus,
        /// The error output, joined into one line.
        stderr: String,
    },
    /// LVM has locked the volume group while it activates a thin pool.
    #[error(
        "LVM is activating the thin pool {pool} and checks its metadata first; for a large pool this takes \
         up to half an hour, and the volume group cannot be queried or changed in the meantime; if it takes \
         much longer, check for a hung disk"
    )]
    Activating {
        /// The thin pool, as `VG/POOL`.
        pool: String,
    },
    /// The output cannot be parsed.
    #[error("cannot parse the output of `{command}`: {source}")]
    Unreadable {
        /// The command line.
        command: String,
        /// The JSON error.
        source: serde_json::Error,
    },
    /// Several volume groups have the same name, so LVM uses none of them.
    #[error(
        "more than one volume group is named {name}, so LVM uses none of them; the duplicate may be on a \
         disk from another machine; rename it: {remedy}"
    )]
    DuplicateGroup {
        /// The duplicate name.
        name: String,
        /// The commands that rename the duplicate.
        remedy: String,
    },
    /// An error shared by several callers of the same query.
    #[error(transparent)]
    Shared(Arc<CommandError>),
}

/// Runs a program to completion and returns its standard output. Terminates the program if it exceeds
/// `timeout`.
pub fn run(program: &Path, arguments: &[&str], timeout: Duration) -> Result<Vec<u8>, CommandError> {
    stream(program, arguments, timeout, capture).map(Option::unwrap_or_default)
}

/// Like [`run`], but `timeout` starts again, and `on_progress` is called, whenever the program is seen at work.
pub fn run_while_working(
    program: &Path,
    arguments: &[&str],
    timeout: Duration,
    on_progress: &dyn Fn(),
) -> Result<Vec<u8>, CommandError> {
    supervise(program, arguments, (timeout, Some(on_progress)), capture).map(Option::unwrap_or_default)
}

/// Like [`run`], but passes the standard output to `read` on a separate thread while the program runs.
/// Returns `None` if `read` does not finish soon after the program.
pub fn stream<T: Send + 'static>(
    program: &Path,
    arguments: &[&str],
    timeout: Duration,
    read: impl FnOnce(ChildStdout) -> T + Send + 'static,
) -> Result<Option<T>, CommandError> {
    supervise(program, arguments, (timeout, None), read)
}

fn supervise<T: Send + 'static>(
    program: &Path,
    arguments: &[&str],
    (timeout, on_progress): (Duration, Option<&dyn Fn()>),
    read: impl FnOnce(ChildStdout) -> T + Send + 'static,
) -> Result<Option<T>, CommandError> {
    let start = |source| CommandError::Start {
        program: program.display().to_string(),
        source,
    };
    let mut child = Command::new(program)
        .args(arguments)
        .env("LC_ALL", "C")
        .env("LVM_SUPPRESS_FD_WARNINGS", "1")
        .env("DM_DISABLE_UDEV", "1")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .process_group(0)
        .spawn()
        .map_err(start)?;
    let stdout = spawn_reader(child.stdout.take(), read).map_err(start)?;
    let stderr = spawn_reader(child.stderr.take(), capture).map_err(start)?;
    let Some(status) = wait(&mut child, timeout, on_progress).map_err(start)? else {
        terminate(child);
        return Err(CommandError::Timeout {
            command: command_line(program, arguments),
            seconds: timeout.as_secs(),
        });
    };
    // A child process of the command may still hold the pipe open.
    let stdout = stdout.recv_timeout(TERM_TIMEOUT).ok();
    if status.success() {
        return Ok(stdout);
    }
    let stderr = stderr.recv_timeout(TERM_TIMEOUT).unwrap_or_default();
    Err(CommandError::Failed {
        command: command_line(program, arguments),
        status,
        stderr: one_line(&stderr),
    })
}

/// Reads a pipe to its end on a separate thread, because a full pipe would block the program.
fn spawn_reader<P: Send + 'static, T: Send + 'static>(
    pipe: Option<P>,
    read: impl FnOnce(P) -> T + Send + 'static,
) -> io::Result<Receiver<T>> {
    let (sender, receiver) = sync_channel(1);
    std::thread::Builder::new()
        .name("lvm-output".to_owned())
        .spawn(move || drop(pipe.map(|pipe| sender.send(read(pipe)))))?;
    Ok(receiver)
}

fn capture(pipe: impl Read) -> Vec<u8> {
    let mut bytes = Vec::new();
    // Return whatever was read. The parser detects truncated output.
    drop(pipe.take(MAX_OUTPUT_BYTES).read_to_end(&mut bytes));
    bytes
}

/// The number of context switches of a process. Each disk request that it waits for causes one.
fn context_switches(child: &Child) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", child.id())).unwrap_or_default();
    let counts = status
        .lines()
        .filter_map(|line| line.split_once("ctxt_switches:")?.1.trim().parse::<u64>().ok());
    counts.sum()
}

fn wait(
    child: &mut Child,
    timeout: Duration,
    on_progress: Option<&dyn Fn()>,
) -> io::Result<Option<ExitStatus>> {
    let started = Instant::now();
    let (mut deadline, mut interval, mut switches) = (started + timeout, POLL_INTERVAL.0, 0);
    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(Some(status));
        }
        if let Some(on_progress) = on_progress.filter(|_| started.elapsed() < WORK_TIMEOUT)
            && let now = context_switches(child)
            && now >= switches + MIN_WORK_SWITCHES
        {
            (deadline, switches) = (Instant::now() + timeout, now);
            on_progress();
        }
        if Instant::now() >= deadline {
            return Ok(None);
        }
        std::thread::sleep(interval);
        interval = (interval * 2).min(POLL_INTERVAL.1);
    }
}

/// Terminates a command and its child processes.
fn terminate(mut child: Child) {
    let group = i32::try_from(child.id()).ok().and_then(Pid::from_raw);
    for (signal, grace_period) in [(Signal::TERM, TERM_TIMEOUT), (Signal::KILL, KILL_TIMEOUT)] {
        if let Some(group) = group
            && let Err(error) = kill_process_group(group, signal)
        {
            tracing::debug!(%error, "the timed-out command has already exited");
        }
        if matches!(wait(&mut child, grace_period, None), Ok(Some(_))) {
            return;
        }
    }
    tracing::warn!(
        pid = child.id(),
        "cannot kill a timed-out command: it is blocked on disk I/O"
    );
    let reaper = std::thread::Builder::new()
        .name("lvm-reaper".to_owned())
        .spawn(move || drop(child.wait()));
    if let Err(error) = reaper {
        tracing::warn!(%error, "cannot start a thread to reap the timed-out command");
    }
}

/// Formats a command line for messages, without the options that every LVM command has.
pub fn command_line(program: &Path, arguments: &[&str]) -> String {
    let mut text = program.display().to_string();
    let mut rest = arguments.iter();
    while let Some(argument) = rest.next() {
        if matches!(*argument, "--config" | "--devicesfile") {
            rest.next();
            continue;
        }
        text.push(' ');
        text.push_str(argument);
    }
    text
}

fn one_line(stderr: &[u8]) -> String {
    let text = String::from_utf8_lossy(stderr);
    let lines: Vec<_> = text
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty())
        .collect();
    lines.join("; ").chars().take(MAX_STDERR_CHARS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(30);

    fn shell(script: &str, timeout: Duration) -> Result<Vec<u8>, CommandError> {
        run(Path::new("/bin/sh"), &["-c", script], timeout)
    }

    #[test]
    fn stdout_is_returned_and_errors_include_stderr() {
        assert_eq!(shell("echo yes; echo no >&2", TIMEOUT).unwrap(), b"yes\n");
        let error = shell("echo '  one'; echo two >&2; echo three >&2; exit 5", TIMEOUT).unwrap_err();
        let text = error.to_string();
        assert!(text.ends_with("(exit status: 5): two; three"), "{text}");
        let error = run(Path::new("/nowhere/lvm"), &[], TIMEOUT).unwrap_err();
        assert!(error.to_string().contains("install it"), "{error}");
    }

    #[test]
    fn only_a_program_at_work_outlasts_its_timeout() {
        let (timeout, directory) = (Duration::from_secs(1), tempfile::TempDir::new().unwrap());
        let (started, stop) = (Instant::now(), directory.path().join("stop"));
        let on_progress = || {
            if started.elapsed() > 2 * timeout {
                std::fs::write(&stop, "").unwrap();
            }
        };
        let shell =
            |script: &str| run_while_working(Path::new("/bin/sh"), &["-c", script], timeout, &on_progress);
        shell(&format!("until [ -e {} ]; do sleep 0; done", stop.display())).unwrap();
        std::assert_matches!(shell("sleep 1000"), Err(CommandError::Timeout { .. }));
    }

    #[test]
    fn output_larger_than_pipe_buffer_does_not_block() {
        let stdout = shell(
            "head -c 3000000 /dev/zero; head -c 3000000 /dev/zero >&2",
            TIMEOUT,
        )
        .unwrap();
        assert_eq!(stdout.len(), 3_000_000);
    }

    #[test]
    fn timeout_terminates_command_and_its_children() {
        let directory = tempfile::TempDir::new().unwrap();
        let pid = directory.path().join("pid");
        let script = format!("sleep 1000 & echo $! > {}; wait", pid.display());
        let error = shell(&script, Duration::from_millis(300)).unwrap_err();
        assert!(matches!(error, CommandError::Timeout { .. }), "{error}");
        let pid: u32 = std::fs::read_to_string(pid).unwrap().trim().parse().unwrap();
        let has_exited = || {
            // A zombie has no command line.
            let line = std::fs::read(format!("/proc/{pid}/cmdline"));
            line.map_or(true, |line| line.is_empty())
        };
        let deadline = Instant::now() + Duration::from_secs(30);
        while !has_exited() {
            assert!(
                Instant::now() < deadline,
                "the child of the timed-out command is still running"
            );
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    #[test]
    fn command_that_ignores_sigterm_is_killed() {
        let error = shell(
            "trap '' TERM; sleep 1000 & wait; wait; sleep 1000",
            Duration::from_millis(200),
        );
        std::assert_matches!(error, Err(CommandError::Timeout { .. }));
    }
}
