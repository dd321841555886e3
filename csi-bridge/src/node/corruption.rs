//! Diagnosis of file system corruption that only shows up at mount time. XFS is not checked before mounting,
//! and ext4 gets no full check while it is marked clean.
//!
//! Nothing is repaired here, because a repair tool may discard the only copy of a user's files.

use std::fmt::Display;
use std::io;
use std::path::Path;
use std::process::Output;

use rustix::io::Errno;
use stor_host::fs_tools::MAX_OUTPUT_BYTES;
use tonic::Status;

use super::filesystem::run;

/// Builds the error that reports the corruption and tells the administrator how to repair it.
pub(super) fn corruption_error(device: &Path, program: &str, cause: &dyn Display, output: &str) -> Status {
    Status::failed_precondition(format!(
        "the file system on {} has errors that require manual repair ({program}, {cause}): {output}; take a \
         snapshot of the volume, attach the volume with storctl and run {program} manually",
        device.display()
    ))
}

/// Checks whether a mount failed because of corruption, and returns an error if so. Does not write to the
/// device.
pub(super) async fn diagnose_mount_failure(
    device: &Path,
    kind: &str,
    error: &io::Error,
    stop: impl Future<Output = Status>,
) -> Result<(), Status> {
    // The kernel returns `EUCLEAN` for most corruption. `EIO` can mean either corruption or an unreadable
    // device.
    let is_certain = match error.raw_os_error().map(Errno::from_raw_os_error) {
        Some(Errno::UCLEAN) => true,
        Some(Errno::IO) => false,
        _ => return Ok(()),
    };
    let (program, arguments, errors_left): (_, &[&str], _) = match kind {
        "xfs" => ("xfs_repair", &["-n"], 1),
        _ => ("e2fsck", &["-f", "-n"], 4),
    };
    let output = run(program, arguments, device, stop).await?;
    let mut found = findings(&output);
    // The checker exits with the same status when it cannot read the device.
    let is_found =
        output.status.code().is_some_and(|code| code & errors_left != 0) && !found.contains("fatal error");
    if is_certain || is_found {
        found.truncate(found.floor_char_boundary(MAX_OUTPUT_BYTES));
        return Err(corruption_error(device, program, error, &found));
    }
    Ok(())
}

/// Returns the checker's findings without its progress lines. The first findings matter most, because the
/// later ones follow from them.
fn findings(output: &Output) -> String {
    let is_progress = |line: &str| {
        ["Phase ", "Pass ", "No modify flag ", " "]
            .iter()
            .any(|begin| line.starts_with(begin))
    };
    let mut all = String::new();
    for text in [&output.stdout, &output.stderr] {
        for line in String::from_utf8_lossy(text).lines() {
            if !line.is_empty() && !is_progress(line) {
                all.push_str(if all.is_empty() { "" } else { "; " });
                all.push_str(line);
            }
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use std::fs::OpenOptions;
    use std::os::unix::fs::FileExt as _;

    use tonic::Code;

    use super::*;

    #[tokio::test]
    async fn eio_counts_as_corruption_only_if_the_checker_finds_errors() {
        if let Err(error) = std::process::Command::new("xfs_repair").arg("-V").output() {
            return stor_test_support::skipped(
                "XFS corruption check",
                format_args!("xfs_repair on the PATH: {error}"),
            );
        }
        let file = tempfile::NamedTempFile::new().unwrap();
        let device = file.path();
        file.as_file().set_len(400 << 20).unwrap();
        let mkfs = run("mkfs.xfs", &["-q"], device, std::future::pending()).await;
        assert!(mkfs.unwrap().status.success());
        let diagnose = async |error: Errno| {
            diagnose_mount_failure(device, "xfs", &error.into(), std::future::pending()).await
        };
        diagnose(Errno::IO).await.unwrap();
        // Corrupt the free-space header of the first allocation group.
        let broken = OpenOptions::new().write(true).open(device).unwrap();
        broken.write_all_at(&[0x55; 512], 512).unwrap();
        diagnose(Errno::INVAL).await.unwrap();
        let rejection = diagnose(Errno::IO).await.unwrap_err();
        assert_eq!(rejection.code(), Code::FailedPrecondition);
    }
}
