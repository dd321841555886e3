//! Execution of external client tools with a timeout.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, bail};

use crate::wait;

/// The result of running a tool.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// Whether the exit status was zero.
    pub ok: bool,
    /// The standard output.
    pub stdout: String,
    /// The standard error output.
    pub stderr: String,
}

/// Time limit for one tool run. It is far longer than any tool needs on a busy machine.
const TOOL_TIMEOUT: Duration = Duration::from_mins(3);

/// Exit statuses that `timeout` uses for its own results.
const TIMED_OUT: i32 = 124;
const KILLED: i32 = 137;
const NOT_FOUND: i32 = 127;

/// Returns the Debian package that provides a tool.
fn package(program: &str) -> &str {
    match program {
        "nbdinfo" | "nbdcopy" => "libnbd-bin",
        "qemu-img" | "qemu-io" => "qemu-utils",
        "mkfs.ext4" | "e2fsck" => "e2fsprogs",
        "mkfs.xfs" | "xfs_repair" => "xfsprogs",
        "mkfs.btrfs" => "btrfs-progs",
        "losetup" | "mount" | "umount" => "mount",
        "blkdiscard" | "blockdev" | "fstrim" => "util-linux",
        "cmp" => "diffutils",
        other => other,
    }
}

/// Runs a tool and returns its exit status and output.
pub fn run<A: AsRef<str>>(program: &str, args: &[A]) -> anyhow::Result<Outcome> {
    let args: Vec<&str> = args.iter().map(AsRef::as_ref).collect();
    let line = format!("{program} {}", args.join(" "));
    let seconds = wait::scaled(TOOL_TIMEOUT).as_secs().to_string();
    let output = Command::new("timeout")
        .args(["-k", "5", &seconds, program])
        .args(&args)
        .output()
        .with_context(|| format!("cannot run `timeout` (package coreutils) for {line}"))?;
    match output.status.code() {
        Some(NOT_FOUND) => {
            bail!(
                "`{program}` is not installed; run `apt-get install {}`",
                package(program)
            )
        }
        Some(TIMED_OUT | KILLED) => bail!("timed out after {seconds} s: {line}"),
        _ => {}
    }
    Ok(Outcome {
        ok: output.status.success(),
        stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
    })
}

/// Runs a tool and returns its standard output. Fails if the tool fails.
pub fn run_ok<A: AsRef<str>>(program: &str, args: &[A]) -> anyhow::Result<String> {
    let outcome = run(program, args)?;
    if !outcome.ok {
        let args: Vec<&str> = args.iter().map(AsRef::as_ref).collect();
        bail!(
            "command failed: {program} {}\n{}{}",
            args.join(" "),
            outcome.stdout,
            outcome.stderr
        );
    }
    Ok(outcome.stdout)
}
