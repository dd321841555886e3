//! One daemon of a quickstart: its start script, pid file and termination.
//!
//! The quickstart, users and tests all start a daemon through its script, so a killed daemon restarts with
//! exactly the same arguments.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use rustix::process::Signal;

use stor_host::disk::FOREIGN_SPACE_VARIABLE;

use super::directory::{Layout, io_failure};
use super::{POLL_INTERVAL, process};
use crate::error::Failure;

/// Timeout for a start script. The script only forks, so one that takes longer is stuck.
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(15);

/// Time allowed for a daemon to install its signal handlers. This normally takes tens of milliseconds, and
/// longer on a busy machine.
const SIGNAL_HANDLER_TIMEOUT: Duration = Duration::from_secs(3);

/// A controller or satellite process of a quickstart.
#[derive(Clone, Debug)]
pub(crate) struct Daemon {
    pub(crate) name: String,
    /// Display name for messages, such as "controller c1".
    pub(crate) title: String,
    pub(crate) program: PathBuf,
    /// Command-line arguments, without the program name.
    pub(crate) arguments: Vec<String>,
    /// The ports that the daemon listens on.
    pub(crate) ports: Vec<u16>,
    dir: PathBuf,
    foreign_space: String,
    script: PathBuf,
    pid_file: PathBuf,
    log: PathBuf,
    /// Length of the log at the last start. Everything after this offset is from the current run.
    log_start_offset: Arc<AtomicU64>,
}

impl Daemon {
    pub(crate) fn new(
        layout: &Layout,
        name: &str,
        kind: &str,
        program: PathBuf,
        arguments: Vec<String>,
        ports: Vec<u16>,
    ) -> Self {
        Self {
            name: name.to_owned(),
            title: format!("{kind} {name}"),
            program,
            arguments,
            ports,
            dir: layout.dir().to_owned(),
            foreign_space: layout.foreign_space.clone(),
            script: layout.script(name),
            pid_file: layout.pid_file(name),
            log: layout.log(name),
            log_start_offset: Arc::default(),
        }
    }

    /// Returns the pid from the pid file, if that process still belongs to this cluster.
    pub(crate) fn pid(&self) -> Option<i32> {
        let pid = fs::read_to_string(&self.pid_file).ok()?.trim().parse().ok()?;
        process::belongs_to_cluster(pid, &self.dir).then_some(pid)
    }

    pub(crate) fn log(&self) -> &Path {
        &self.log
    }

    /// Writes the daemon's start script.
    pub(crate) fn write_script(&self) -> Result<(), Failure> {
        Layout::write(&self.script, &self.script_text(), 0o755)
    }

    fn script_text(&self) -> String {
        let arguments: Vec<String> = self.arguments.iter().map(|a| quoted(a)).collect();
        let path = |path: &Path| quoted(&path.display().to_string());
        format!(
            "#!/bin/sh\n\
             # Starts Stor's {title} of this quickstart cluster, detached.\n\
             set -eu\n\
             [ $# -gt 0 ] || set -- {arguments}\n\
             pid_file={pid_file}\n\
             if [ -r \"$pid_file\" ]; then\n\
             \x20   pid=$(cat \"$pid_file\")\n\
             \x20   if grep -qsF -- {dir} \"/proc/$pid/cmdline\"; then\n\
             \x20       echo \"{title} already runs as process $pid\"\n\
             \x20       exit 0\n\
             \x20   fi\n\
             fi\n\
             cd /\n\
             export {FOREIGN_SPACE_VARIABLE}={foreign_space}\n\
             setsid {program} \"$@\" </dev/null >>{log} 2>&1 &\n\
             echo $! >\"$pid_file.new\"\n\
             mv \"$pid_file.new\" \"$pid_file\"\n",
            title = self.title,
            foreign_space = self.foreign_space,
            pid_file = path(&self.pid_file),
            dir = quoted(&format!("{}/", self.dir.display())),
            program = path(&self.program),
            arguments = arguments.join(" "),
            log = path(&self.log),
        )
    }

    /// Starts the daemon through its script, unless it is already running. A non-empty `initial_args`
    /// replaces the usual arguments, to initialize a new controller.
    pub(crate) async fn start(&self, initial_args: &[String]) -> Result<(), Failure> {
        if self.pid().is_some() {
            return Ok(());
        }
        for port in &self.ports {
            super::ports::require_free(*port, &self.title)?;
        }
        self.log_start_offset.store(
            fs::metadata(&self.log).map_or(0, |log| log.len()),
            Ordering::Relaxed,
        );
        let mut command = tokio::process::Command::new(&self.script);
        command
            .args(initial_args)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .kill_on_drop(true);
        let child = command.spawn().map_err(|e| io_failure("run", &self.script, &e))?;
        let result = tokio::time::timeout(SCRIPT_TIMEOUT, child.wait_with_output()).await;
        let failed = |detail: String| Failure::failed(format!("cannot start {}", self.title)).detail(detail);
        match result {
            Ok(Ok(output)) if output.status.success() => Ok(()),
            Ok(Ok(output)) => Err(failed(String::from_utf8_lossy(&output.stderr).into_owned())),
            Ok(Err(error)) => Err(failed(error.to_string())),
            Err(_) => Err(failed(format!("{} timed out", self.script.display()))),
        }
    }

    /// Builds the error for a daemon that has exited, with the last lines of its log.
    pub(crate) fn exit_failure(&self) -> Failure {
        let log = fs::read(&self.log).unwrap_or_default();
        let before = usize::try_from(self.log_start_offset.load(Ordering::Relaxed)).unwrap_or(0);
        let text = String::from_utf8_lossy(log.get(before..).unwrap_or(&log));
        let lines: Vec<&str> = text.lines().rev().take(8).collect();
        let last: Vec<&str> = lines.into_iter().rev().collect();
        Failure::failed(format!("{} exited unexpectedly", self.title))
            .detail(if last.is_empty() {
                "it wrote no log output".to_owned()
            } else {
                last.join("\n")
            })
            .help(format!("see its log: {}", self.log.display()))
    }

    /// Removes the pid file if the daemon has exited. The pid may be reused soon, and users pass it to
    /// `kill`.
    pub(crate) fn remove_stale_pid_file(&self) {
        if self.pid().is_some() {
            return;
        }
        match fs::remove_file(&self.pid_file) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                let file = self.pid_file.display();
                crate::output::note(&format!("cannot remove {file}: {error}"));
            }
            _ => {}
        }
    }

    /// Sends a signal to the daemon. Does nothing if it is not running.
    pub(crate) fn signal(&self, signal: Signal) {
        if let Some(pid) = self.pid() {
            process::signal(pid, signal, &self.dir);
        }
    }

    /// Waits briefly until the daemon has a handler for `signal` or has exited.
    pub(crate) async fn wait_for_signal_handler(&self, signal: Signal) {
        let waited = tokio::time::timeout(SIGNAL_HANDLER_TIMEOUT, async {
            while self.pid().is_some_and(|pid| !process::handles(pid, signal)) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        });
        // The caller sends the signal even after a timeout.
        let _in_time = waited.await;
    }

    /// Waits at most `limit` for the daemon to exit. Returns `false` if it is still running.
    pub(crate) async fn wait_for_exit(&self, limit: Duration) -> bool {
        let waited = tokio::time::timeout(limit, async {
            while self.pid().is_some() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        });
        waited.await.is_ok()
    }
}

/// Quotes `word` as a single shell argument.
pub(super) fn quoted(word: &str) -> String {
    // Only a NUL fails, which no path or argument can contain.
    shlex::try_quote(word).unwrap_or_default().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shell_arguments_are_quoted() {
        assert_eq!(quoted("/a/b:1"), "/a/b:1");
        assert_eq!(quoted("a b"), "'a b'");
        assert_eq!(quoted("$(x)"), "'$(x)'");
        assert_eq!(quoted(""), "''");
        assert_eq!(quoted("it's"), "\"it's\"");
    }

    /// Builds a fake daemon from `tail -f`, which keeps running and has the cluster directory on its command
    /// line.
    fn fake_daemon(layout: &Layout, bin: &Path) -> Daemon {
        let program = bin.join("stor-satellite");
        fs::copy("/usr/bin/tail", &program).unwrap();
        let state = layout.daemon_dir("s1");
        fs::write(&state, "").unwrap();
        Daemon::new(
            layout,
            "s1",
            "satellite",
            program,
            vec!["-f".into(), state.display().to_string()],
            Vec::new(),
        )
    }

    #[tokio::test]
    async fn daemon_is_started_found_by_pid_and_stopped() {
        let dir = tempfile::tempdir().unwrap();
        let bin = tempfile::tempdir().unwrap();
        let layout = Layout::acquire(dir.path()).unwrap();
        let daemon = fake_daemon(&layout, bin.path());
        daemon.write_script().unwrap();
        daemon.start(&[]).await.unwrap();
        // After the script exits, the shell's child executes `setsid` and then `tail`. During each exec it
        // briefly has no command line and is not found, so wait until it is `tail` and has its command line.
        let is_started = || {
            let pid = fs::read_to_string(layout.pid_file("s1")).unwrap();
            let program = fs::read_link(format!("/proc/{}/exe", pid.trim()));
            program.is_ok_and(|program| program == daemon.program) && daemon.pid().is_some()
        };
        let begin = std::time::Instant::now();
        while !is_started() && begin.elapsed() < Duration::from_secs(20) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let pid = daemon.pid().unwrap();
        assert_eq!(process::all(layout.dir()), [pid]);
        daemon.start(&[]).await.unwrap();
        assert_eq!(daemon.pid(), Some(pid), "a running daemon is not started twice");
        daemon.remove_stale_pid_file();
        assert_eq!(
            daemon.pid(),
            Some(pid),
            "the pid file of a running daemon is kept"
        );
        daemon.signal(Signal::TERM);
        assert!(daemon.wait_for_exit(Duration::from_secs(20)).await);
        assert_eq!(process::all(layout.dir()).first(), None);
        daemon.remove_stale_pid_file();
        assert!(!layout.pid_file("s1").exists());
    }

    #[tokio::test]
    async fn early_exit_is_reported_with_the_current_log() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::acquire(dir.path()).unwrap();
        let program = PathBuf::from("/bin/false");
        let daemon = Daemon::new(
            &layout,
            "s1",
            "satellite",
            program,
            vec![layout.daemon_dir("s1").display().to_string()],
            Vec::new(),
        );
        daemon.write_script().unwrap();
        fs::write(layout.log("s1"), "of yesterday\n").unwrap();
        daemon.start(&[]).await.unwrap();
        assert!(daemon.wait_for_exit(Duration::from_secs(20)).await);
        fs::write(layout.log("s1"), "of yesterday\nfirst\nport 3370 is in use\n").unwrap();
        let failure = daemon.exit_failure();
        assert!(!failure.detail.contains("yesterday"), "{failure:?}");
        assert!(
            failure.detail.contains("port 3370 is in use") && failure.help.contains("s1.log"),
            "{failure:?}"
        );
    }
}
