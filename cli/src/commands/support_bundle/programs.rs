//! The part of a bundle that comes from programs on this machine: versions and the journal.

use std::path::Path;
use std::process::Stdio;

use tokio::io::AsyncReadExt as _;
use tokio::process::Command;
use tokio::time::{Instant, timeout_at};

use super::archive::Archive;

const UNITS: [&str; 4] = ["stor-controller", "stor-satellite", "stor-engines", "stor-backup"];
/// Selects the newest lines of a unit's journal.
const JOURNAL_OPTIONS: [&str; 4] = [
    "--lines=20000",
    "--quiet",
    "--no-pager",
    "--output=short-iso-precise",
];
/// Maximum size of the output of one program.
const MAX_OUTPUT_BYTES: u64 = 16 << 20;

pub(super) async fn collect(archive: &mut Archive, deadline: Instant) {
    archive.add("machine/versions.txt", Ok(versions(deadline).await));
    let mut is_empty = true;
    for unit in UNITS {
        let mut journalctl = Command::new("journalctl");
        journalctl.args(JOURNAL_OPTIONS).args(["--unit", unit]);
        match output(journalctl, deadline).await {
            // Most machines run only some of the units.
            Ok(text) if text.is_empty() => {}
            Ok(text) => {
                is_empty = false;
                archive.add(&format!("machine/journal/{unit}.log"), Ok(text));
            }
            Err(reason) => {
                return archive.skip("machine/journal", &format!("journalctl --unit {unit}: {reason}"));
            }
        }
    }
    if is_empty {
        archive.skip(
            "machine/journal",
            "it has no entries for the Stor units, or this user may not read them",
        );
    }
}

/// The versions on this machine. Those of the cluster are in its status and its nodes.
async fn versions(deadline: Instant) -> String {
    let mut text = format!("storctl {}\n", env!("CARGO_PKG_VERSION"));
    let storctl = std::env::current_exe().unwrap_or_default();
    for daemon in ["stor-controller", "stor-satellite"] {
        let beside = storctl.with_file_name(daemon);
        let mut command = Command::new(if beside.exists() {
            &beside
        } else {
            Path::new(daemon)
        });
        command.arg("--version");
        text += &output(command, deadline)
            .await
            .unwrap_or_else(|reason| format!("{daemon}: {reason}\n"));
    }
    for path in ["/proc/version", "/etc/os-release"] {
        text += &std::fs::read_to_string(path).unwrap_or_else(|error| format!("{path}: {error}\n"));
    }
    text
}

/// Runs a program and returns its standard output. Kills it at the deadline or the size limit.
async fn output(mut command: Command, deadline: Instant) -> Result<String, String> {
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null());
    let run = async {
        let mut child = command.kill_on_drop(true).spawn()?;
        let mut bytes = Vec::new();
        if let Some(stdout) = child.stdout.take() {
            stdout.take(MAX_OUTPUT_BYTES).read_to_end(&mut bytes).await?;
        }
        if bytes.len() as u64 == MAX_OUTPUT_BYTES {
            bytes.extend(b"\n[truncated at the size limit]\n");
        } else {
            let status = child.wait().await?;
            if !status.success() {
                return Err(std::io::Error::other(status.to_string()));
            }
        }
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    };
    match timeout_at(deadline, run).await {
        Ok(result) => result.map_err(|error| error.to_string()),
        Err(_) => Err("not finished within half of --timeout".to_owned()),
    }
}
