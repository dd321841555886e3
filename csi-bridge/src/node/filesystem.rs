//! File system operations on volumes: detection, creation, checking and expansion.
//!
//! The contents of a device never decide whether it may be formatted: a failed read or an unknown file system
//! would look like an empty device. The catalogue makes that decision (see [`super::stage`]).

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::pin::pin;
use std::process::{Output, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use stor_host::fs_tools::{Mkfs, output_tail};
use tokio::process::Command;
use tonic::Status;

use super::corruption;

/// Timeout for online expansion. It is longer than an expansion takes on a responsive volume; Kubernetes
/// retries the call before it expires.
const GROW_TIMEOUT: Duration = Duration::from_mins(30);
/// Number of bytes to read from the start of a device to identify its file system.
const HEADER_BYTES: usize = 4096;

/// Marker stored in the "last mounted on" field of an ext4 file system during offline expansion. Mounting
/// overwrites it.
const GROWING_MARKER: &str = "(growing)";

/// A file system as described by its superblock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct FilesystemInfo {
    /// File system type, as named by `mount`.
    pub(super) kind: &'static str,
    /// Size of the file system in bytes.
    pub(super) size: u64,
    /// The largest sector size with which the file system can be mounted.
    pub(super) max_sector_size: u64,
    /// [`grow_unmounted`] was interrupted, and that is the only cause of any inconsistency.
    pub(super) grow_interrupted: bool,
}

/// Identifies the file system on a device. Returns `None` if it is neither ext4 nor XFS.
pub(super) fn find(device: &Path) -> io::Result<Option<FilesystemInfo>> {
    let mut header = [0; HEADER_BYTES];
    File::open(device)?.read_exact_at(&mut header, 0)?;
    Ok(recognise(&header))
}

/// `struct xfs_dsb` begins at byte 0 and is big-endian, `struct ext4_super_block` at byte 1024 and is little-endian.
fn recognise(header: &[u8; HEADER_BYTES]) -> Option<FilesystemInfo> {
    /// Byte offset of the ext4 superblock.
    const EXT: usize = 1024;
    /// Flag in `s_feature_incompat`: block numbers have 64 bits.
    const INCOMPAT_64BIT: u64 = 0x80;
    let bytes = |at: usize, len: usize| header.get(at..at + len).unwrap_or_default();
    let big = |at, len| {
        bytes(at, len)
            .iter()
            .fold(0_u64, |sum, byte| sum << 8 | u64::from(*byte))
    };
    let little = |at, len| {
        bytes(at, len)
            .iter()
            .rev()
            .fold(0_u64, |sum, byte| sum << 8 | u64::from(*byte))
    };
    if bytes(0, 4) == b"XFSB" {
        let (block, blocks) = (big(4, 4), big(8, 8));
        return Some(FilesystemInfo {
            kind: "xfs",
            size: block.saturating_mul(blocks),
            max_sector_size: big(102, 2),
            grow_interrupted: false,
        });
    }
    if little(EXT + 56, 2) == 0xEF53 {
        let high = if little(EXT + 96, 4) & INCOMPAT_64BIT == 0 {
            0
        } else {
            little(EXT + 0x150, 4)
        };
        let blocks = high << 32 | little(EXT + 4, 4);
        let block = 1024_u64.checked_shl(u32::try_from(little(EXT + 24, 4)).unwrap_or(u32::MAX));
        return Some(FilesystemInfo {
            kind: "ext4",
            size: blocks.saturating_mul(block.unwrap_or(0)),
            max_sector_size: block.unwrap_or(0),
            grow_interrupted: bytes(EXT + 136, 64).starts_with(GROWING_MARKER.as_bytes()),
        });
    }
    None
}

/// Runs a program until it exits. If `stop` completes first, the program is killed and the status from `stop`
/// is returned. Its exit is awaited in that case too, because writes that it has submitted may still reach
/// the device.
pub(super) async fn run(
    program: &str,
    arguments: &[&str],
    target: &Path,
    stop: impl Future<Output = Status>,
) -> Result<Output, Status> {
    let failed = |error| Status::internal(format!("cannot run {program}: {error}"));
    let child = Command::new(program)
        .args(arguments)
        .arg(target)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(failed)?;
    let pid = child.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?));
    let mut exited = pin!(child.wait_with_output());
    let reason = tokio::select! {
        biased;
        output = &mut exited => return output.map_err(failed),
        reason = stop => reason,
    };
    // The child has not been reaped yet, so its pid cannot have been reused.
    if let Some(Err(error)) = pid.map(|pid| kill_process(pid, Signal::KILL)) {
        tracing::warn!(program, %error, "cannot kill the process");
    }
    drop(exited.await);
    Err(reason)
}

/// Like [`run`], and fails with the program's explanation unless it succeeds.
pub(super) async fn run_checked(
    program: &str,
    arguments: &[&str],
    target: &Path,
    stop: impl Future<Output = Status>,
) -> Result<(), Status> {
    let output = run(program, arguments, target, stop).await?;
    if output.status.success() {
        return Ok(());
    }
    Err(Status::unavailable(format!(
        "{program} failed on {} ({}): {}",
        target.display(),
        output.status,
        output_tail(&output)
    )))
}

/// Creates a file system, regardless of the device's contents.
pub(super) async fn create(
    device: &Path,
    kind: &str,
    options: &str,
    stop: impl Future<Output = Status>,
) -> Result<(), Status> {
    let mkfs = Mkfs::of(kind).unwrap_or(Mkfs::EXT4);
    let arguments = mkfs.command_line(options);
    run_checked(mkfs.program, &arguments, device, stop).await
}

/// Repairs what can be repaired without data loss. A file system that is about to be expanded (`grow`) gets a
/// full check. XFS is skipped, because it recovers when it is mounted.
pub(super) async fn check(
    device: &Path,
    kind: &str,
    grow: Option<FilesystemInfo>,
    stop: impl Future<Output = Status>,
) -> Result<(), Status> {
    if kind != "ext4" {
        return Ok(());
    }
    let arguments: &[&str] = match grow {
        None => &["-p"],
        // The file system was consistent before the interrupted expansion and has not been used since. `-y`
        // is needed because e2fsck asks for confirmation before it re-creates the resize inode.
        Some(found) if found.grow_interrupted => &["-f", "-y"],
        Some(_) => &["-f", "-p"],
    };
    interpret_e2fsck(device, &run("e2fsck", arguments, device, stop).await?)
}

/// Interprets the exit status of e2fsck, which is a bit mask: 1 and 2 mean that errors were repaired, 4 that
/// errors remain, and higher bits that the check did not complete.
fn interpret_e2fsck(device: &Path, output: &Output) -> Result<(), Status> {
    match output.status.code() {
        Some(0) => Ok(()),
        Some(1..4) => {
            tracing::warn!(device = %device.display(), output = output_tail(output), "repaired errors in the file system");
            Ok(())
        }
        Some(code) if code & 4 != 0 => Err(corruption::corruption_error(
            device,
            "e2fsck",
            &output.status,
            &output_tail(output),
        )),
        _ => Err(Status::unavailable(format!(
            "e2fsck cannot check {} ({}): {}",
            device.display(),
            output.status,
            output_tail(output)
        ))),
    }
}

/// Expands a mounted file system to the size of its device. The kernel completes the expansion even if the
/// program is killed.
pub(super) async fn grow(device: &Path, mounted: &Path, kind: &str) -> Result<(), Status> {
    let timed_out = async {
        tokio::time::sleep(GROW_TIMEOUT).await;
        Status::deadline_exceeded(format!(
            "timed out expanding the file system on {}",
            device.display()
        ))
    };
    match kind {
        "xfs" => run_checked("xfs_growfs", &["-d"], mounted, timed_out).await,
        _ => run_checked("resize2fs", &[], device, timed_out).await,
    }
}

/// Expands an unmounted ext4 file system after a [`check`]. If a crash of this process or of the node
/// interrupts the expansion, `e2fsck -p` refuses to repair the result. A marker in the superblock records the
/// cause, so that the next `check` repairs it.
pub(super) async fn grow_unmounted(device: &Path) -> Result<(), Status> {
    let set_marker =
        async |marker| run_checked("tune2fs", &["-M", marker], device, std::future::pending()).await;
    set_marker(GROWING_MARKER).await?;
    run_checked("resize2fs", &[], device, std::future::pending()).await?;
    set_marker("").await
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    fn mkfs_and_detect(program: &str, arguments: &[&str], bytes: u64) -> Option<FilesystemInfo> {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(bytes).unwrap();
        assert_eq!(find(file.path()).unwrap(), None);
        let output = std::process::Command::new(program)
            .env("PATH", "/usr/sbin:/sbin:/usr/bin:/bin")
            .args(arguments)
            .arg(file.path())
            .output()
            .unwrap();
        assert!(output.status.success(), "{}", output_tail(&output));
        find(file.path()).unwrap()
    }

    #[test]
    fn detects_type_and_size_of_new_file_systems() {
        let mib = 1 << 20;
        let ext4 = mkfs_and_detect("mkfs.ext4", &["-q", "-F"], 64 * mib).unwrap();
        assert_eq!((ext4.kind, ext4.size), ("ext4", 64 * mib));
        let small =
            mkfs_and_detect("mkfs.ext4", &["-q", "-F", "-b", "1024", "-O", "^64bit"], 9 * mib).unwrap();
        assert_eq!((small.size, small.max_sector_size), (9 * mib, 1024));
        let xfs = mkfs_and_detect("mkfs.xfs", &["-q", "-s", "size=512"], 400 * mib).unwrap();
        assert_eq!((xfs.kind, xfs.size, xfs.max_sector_size), ("xfs", 400 * mib, 512));
    }

    #[tokio::test]
    async fn interrupted_expansion_is_repaired_and_completed() {
        const MIB: u64 = 1 << 20;
        // Part of e2fsprogs, like the other tools. Users other than root may have to add /usr/sbin to the
        // PATH.
        if let Err(error) = std::process::Command::new("tune2fs").output() {
            return stor_test_support::skipped(
                "interrupted expansion",
                format_args!("tune2fs on the PATH: {error}"),
            );
        }
        let file = tempfile::NamedTempFile::new().unwrap();
        let device = file.path();
        let succeeds = async |program, arguments: &[&str]| {
            let output = run(program, arguments, device, std::future::pending()).await;
            output.unwrap().status.success()
        };
        let check = async || {
            let found = find(device).unwrap();
            check(device, "ext4", found, std::future::pending()).await
        };
        file.as_file().set_len(64 * MIB).unwrap();
        assert!(succeeds("mkfs.ext4", &["-q", "-F"]).await);
        file.as_file().set_len(256 * MIB).unwrap();
        // The file size limit kills resize2fs at its first write beyond the old size.
        let killed_resize = ["-c", "ulimit -f 131072; exec resize2fs \"$0\""];
        assert!(!succeeds("sh", &killed_resize).await);
        assert_eq!(
            check().await.unwrap_err().code(),
            Code::FailedPrecondition,
            "without the marker, the errors could have another cause"
        );
        assert!(
            !succeeds("e2fsck", &["-f", "-y"]).await,
            "the interrupted expansion caused no errors"
        );

        assert!(succeeds("tune2fs", &["-M", GROWING_MARKER]).await);
        assert!(!succeeds("sh", &killed_resize).await);
        check().await.unwrap();
        grow_unmounted(device).await.unwrap();
        let grown = find(device).unwrap().unwrap();
        assert_eq!((grown.size, grown.grow_interrupted), (256 * MIB, false));
        assert!(succeeds("e2fsck", &["-f", "-n"]).await);
    }

    #[test]
    fn only_corruption_requires_manual_repair() {
        use std::os::unix::process::ExitStatusExt as _;
        let interpret = |status: i32| {
            let output = Output {
                status: std::process::ExitStatus::from_raw(status),
                stdout: Vec::new(),
                stderr: Vec::new(),
            };
            interpret_e2fsck(Path::new("/dev/x"), &output).map_err(|rejection| rejection.code())
        };
        let exited = |code: i32| interpret(code << 8);
        assert_eq!((exited(0), exited(1), exited(3)), (Ok(()), Ok(()), Ok(())));
        assert_eq!(
            (exited(4), exited(5)),
            (Err(Code::FailedPrecondition), Err(Code::FailedPrecondition))
        );
        // Exit code 8 means that the device is busy or unreadable. Raw status 9 means that the checker was
        // killed.
        assert_eq!(
            (exited(8), interpret(9)),
            (Err(Code::Unavailable), Err(Code::Unavailable))
        );
    }

    #[test]
    fn invalid_superblock_values_do_not_panic() {
        let mut header = [0xFF; HEADER_BYTES];
        assert_eq!(recognise(&header), None);
        header[..4].copy_from_slice(b"XFSB");
        assert_eq!(recognise(&header).unwrap().size, u64::MAX);
        header[..4].fill(0);
        header[1024 + 56..1024 + 58].copy_from_slice(&0xEF53_u16.to_le_bytes());
        assert_eq!(recognise(&header).unwrap().kind, "ext4");
    }
}
