//! Timeouts for external commands (`mkfs.ext4`, `mount`) and blocking work. The smoke test causes failures on
//! purpose, so it must not hang on an unresponsive device.

use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use crate::duration::seconds;
use crate::error::{Exit, Failure};

/// Directories of administration tools, which are not on every user's `PATH`.
const SBIN_DIRS: [&str; 3] = ["/usr/sbin", "/sbin", "/usr/local/sbin"];

/// Searches for `program` in `PATH` and [`SBIN_DIRS`].
pub(crate) fn find(program: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut directories: Vec<PathBuf> = std::env::split_paths(&path).collect();
    directories.extend(SBIN_DIRS.iter().map(PathBuf::from));
    directories
        .into_iter()
        .map(|dir| dir.join(program))
        .find(|p| p.is_file())
}

/// Runs a command and waits at most `limit` for it to exit.
pub(crate) async fn run(program: &str, arguments: &[&str], limit: Duration) -> Result<(), Failure> {
    let command_line = format!("{program} {}", arguments.join(" "));
    let path = find(program).ok_or_else(|| {
        Failure::failed(format!("{program} not found"))
            .help(format!("install the package that provides {program}"))
    })?;
    let mut command = tokio::process::Command::new(path);
    command
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .kill_on_drop(true);
    let child = command
        .spawn()
        .map_err(|e| Failure::failed(format!("cannot run {command_line}")).detail(e.to_string()))?;
    match tokio::time::timeout(limit, child.wait_with_output()).await {
        Ok(Ok(output)) if output.status.success() => Ok(()),
        Ok(Ok(output)) => Err(
            Failure::failed(format!("{command_line} failed: {}", output.status))
                .detail(String::from_utf8_lossy(&output.stderr).trim().to_owned()),
        ),
        Ok(Err(error)) => Err(Failure::failed(format!("{command_line} failed")).detail(error.to_string())),
        Err(_) => Err(Failure::new(
            Exit::TimedOut,
            format!("{command_line} timed out after {}", seconds(limit)),
        )),
    }
}

/// Runs blocking work on a separate thread. On timeout the thread is abandoned, because it may be stuck in an
/// uninterruptible system call.
pub(crate) async fn blocking<T: Send + 'static>(
    limit: Duration,
    operation: &str,
    work: impl FnOnce() -> Result<T, Failure> + Send + 'static,
) -> Result<T, Failure> {
    match tokio::time::timeout(limit, tokio::task::spawn_blocking(work)).await {
        Ok(Ok(result)) => result,
        Ok(Err(error)) => Err(Failure::failed(format!(
            "{operation}: the thread failed: {error}"
        ))),
        Err(_) => Err(Failure::new(
            Exit::TimedOut,
            format!("{operation}: timed out after {}", seconds(limit)),
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn failed_hung_or_missing_command_is_reported() {
        assert!(run("true", &[], Duration::from_mins(1)).await.is_ok());
        let failed = run("sh", &["-c", "echo no room >&2; exit 3"], Duration::from_mins(1))
            .await
            .unwrap_err();
        assert_eq!(failed.detail, "no room");
        let hung = run("sleep", &["100"], Duration::from_millis(20))
            .await
            .unwrap_err();
        assert_eq!(hung.exit, Exit::TimedOut);
        assert!(
            run("no-such-program-at-all", &[], Duration::from_mins(1))
                .await
                .unwrap_err()
                .title
                .contains("not found")
        );
    }
}
