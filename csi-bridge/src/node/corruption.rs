//! Damage that a file system shows when it is mounted, not before: xfs is looked at in no other way, and ext4 not as a whole as long as
//! it says of itself that it is sound.
//!
//! Nothing is repaired here. What a checker throws away may be the only copy of somebody's files.

use std::fmt::Display;
use std::io;
use std::path::Path;
use std::process::Output;

use rustix::io::Errno;
use tonic::Status;

use super::filesystem::{SAID, run};

/// What people are told of damage, and what they can do.
pub(super) fn told(device: &Path, program: &str, how: &dyn Display, said: &str) -> Status {
    Status::failed_precondition(format!(
        "the file system on {} has errors that only somebody who knows its files can mend ({program}, {how}): {said}; take a \
         snapshot of the volume, attach it with storctl and run {program} by hand",
        device.display()
    ))
}

/// Looks whether damage is why a file system could not be mounted, which is an error then. Writes nothing.
pub(super) async fn look(
    device: &Path,
    kind: &str,
    error: &io::Error,
    stop: impl Future<Output = Status>,
) -> Result<(), Status> {
    // The kernel says the first of most damage; the second of some, and of a device that can't be read.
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
    let mut found = found(&output);
    // It ends with the same status when it can't read on.
    let is_found =
        output.status.code().is_some_and(|code| code & errors_left != 0) && !found.contains("fatal error");
    if is_certain || is_found {
        found.truncate(found.floor_char_boundary(SAID));
        return Err(told(device, program, error, &found));
    }
    Ok(())
}

/// What a checker found, from the beginning: the rest follows from that. Lines that say how far it is are left out.
fn found(output: &Output) -> String {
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
    async fn only_what_a_checker_finds_is_damage_where_the_kernel_may_mean_the_device() {
        if let Err(error) = std::process::Command::new("xfs_repair").arg("-V").output() {
            return stor_test_support::skipped(
                "a damaged xfs",
                format_args!("xfs_repair on the PATH: {error}"),
            );
        }
        let file = tempfile::NamedTempFile::new().unwrap();
        let device = file.path();
        file.as_file().set_len(400 << 20).unwrap();
        let made = run("mkfs.xfs", &["-q"], device, std::future::pending()).await;
        assert!(made.unwrap().status.success());
        let look = async |error: Errno| look(device, "xfs", &error.into(), std::future::pending()).await;
        look(Errno::IO).await.unwrap();
        // Its first allocation group does not know its free space any more.
        let broken = OpenOptions::new().write(true).open(device).unwrap();
        broken.write_all_at(&[0x55; 512], 512).unwrap();
        look(Errno::INVAL).await.unwrap();
        let refused = look(Errno::IO).await.unwrap_err();
        assert_eq!(refused.code(), Code::FailedPrecondition);
    }
}
