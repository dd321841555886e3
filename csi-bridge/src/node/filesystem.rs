//! File systems on volumes: found, made, checked, grown.
//!
//! Whether one may be made is never decided by what is found: a read that fails, or a file system of an unknown kind, would
//! look like nothing. The catalogue knows ([`super::stage`]).

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::pin::pin;
use std::process::{Output, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::process::Command;
use tonic::Status;

use super::corruption;

/// Longer than a file system in use takes to grow on a volume that answers; Kubernetes asks again before.
const PATIENCE: Duration = Duration::from_mins(30);
/// Bytes of what a program says, for a message.
pub(super) const SAID: usize = 400;
/// What has to be read of a device to know its file system.
const HEAD: usize = 4096;

/// What an ext4 file system has for the place where it was last mounted, while it grows without being mounted. A mount writes over it.
const GROWING: &str = "(growing)";

/// A file system as its first block tells.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Found {
    /// As `mount` names it.
    pub(super) kind: &'static str,
    /// Bytes it takes of its device.
    pub(super) size: u64,
    /// [`grow_unmounted`] was cut short: what is wrong with it is that, and nothing else.
    pub(super) half_grown: bool,
}

/// Looks what is on a device; `None`: neither ext4 nor xfs.
pub(super) fn find(device: &Path) -> io::Result<Option<Found>> {
    let mut head = [0; HEAD];
    File::open(device)?.read_exact_at(&mut head, 0)?;
    Ok(recognise(&head))
}

/// `struct xfs_dsb` begins at byte 0 and is big-endian, `struct ext4_super_block` at byte 1024 and is little-endian.
fn recognise(head: &[u8; HEAD]) -> Option<Found> {
    /// Where ext4 has its superblock.
    const EXT: usize = 1024;
    /// `s_feature_incompat`: numbers of blocks have 64 bits.
    const MANY_BLOCKS: u64 = 0x80;
    let bytes = |at: usize, len: usize| head.get(at..at + len).unwrap_or_default();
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
        return Some(Found {
            kind: "xfs",
            size: block.saturating_mul(blocks),
            half_grown: false,
        });
    }
    if little(EXT + 56, 2) == 0xEF53 {
        let high = if little(EXT + 96, 4) & MANY_BLOCKS == 0 {
            0
        } else {
            little(EXT + 0x150, 4)
        };
        let blocks = high << 32 | little(EXT + 4, 4);
        let block = 1024_u64.checked_shl(u32::try_from(little(EXT + 24, 4)).unwrap_or(u32::MAX));
        return Some(Found {
            kind: "ext4",
            size: blocks.saturating_mul(block.unwrap_or(0)),
            half_grown: bytes(EXT + 136, 64).starts_with(GROWING.as_bytes()),
        });
    }
    None
}

/// Runs a program to its end. `stop` comes with a reason to kill it before; then, too, its end is waited for: what it has asked the
/// device for may still be written.
pub(super) async fn run(
    program: &str,
    arguments: &[&str],
    last: &Path,
    stop: impl Future<Output = Status>,
) -> Result<Output, Status> {
    let failed = |error| Status::internal(format!("{program} can't be run: {error}"));
    let child = Command::new(program)
        .args(arguments)
        .arg(last)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(failed)?;
    let pid = child.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?));
    let mut ended = pin!(child.wait_with_output());
    let why = tokio::select! {
        biased;
        output = &mut ended => return output.map_err(failed),
        why = stop => why,
    };
    // Nobody has waited for it yet: the number is its own.
    if let Some(Err(error)) = pid.map(|pid| kill_process(pid, Signal::KILL)) {
        tracing::warn!(program, %error, "it can't be killed");
    }
    drop(ended.await);
    Err(why)
}

/// The end of what a program said: there it says why.
fn said(output: &Output) -> String {
    let text = format!(
        "{}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
    let text: Vec<&str> = text.split_whitespace().collect();
    let text = text.join(" ");
    let from = text.len().saturating_sub(SAID);
    text.get(text.ceil_char_boundary(from)..)
        .unwrap_or_default()
        .to_owned()
}

async fn done(
    program: &str,
    arguments: &[&str],
    last: &Path,
    stop: impl Future<Output = Status>,
) -> Result<(), Status> {
    let output = run(program, arguments, last, stop).await?;
    if output.status.success() {
        return Ok(());
    }
    Err(Status::unavailable(format!(
        "{program} failed on {} ({}): {}",
        last.display(),
        output.status,
        said(&output)
    )))
}

/// Makes a file system, whatever is on the device. All of it reads as zeroes, so that nothing has to be discarded before.
pub(super) async fn make(
    device: &Path,
    kind: &str,
    options: &str,
    stop: impl Future<Output = Status>,
) -> Result<(), Status> {
    let (program, usual): (_, &[&str]) = match kind {
        "xfs" => ("mkfs.xfs", &["-q", "-f", "-K"]),
        // No blocks are kept for root: there is none of its own on a volume.
        _ => ("mkfs.ext4", &["-q", "-F", "-m", "0", "-E", "nodiscard"]),
    };
    let arguments: Vec<&str> = usual.iter().copied().chain(options.split_whitespace()).collect();
    done(program, &arguments, device, stop).await
}

/// Puts right what can be without losing anything; what is to `grow` is looked at as a whole. xfs does that when it is mounted.
pub(super) async fn check(
    device: &Path,
    kind: &str,
    grow: Option<Found>,
    stop: impl Future<Output = Status>,
) -> Result<(), Status> {
    if kind != "ext4" {
        return Ok(());
    }
    let arguments: &[&str] = match grow {
        None => &["-p"],
        // It was sound before, and nobody has used it since. The checker asks before it makes the inode anew that growth begins with.
        Some(found) if found.half_grown => &["-f", "-y"],
        Some(_) => &["-f", "-p"],
    };
    judge(device, &run("e2fsck", arguments, device, stop).await?)
}

/// What e2fsck found. Its status is a sum: 1 and 2 for what it mended, 4 for what it did not, more where it did not come to that.
fn judge(device: &Path, output: &Output) -> Result<(), Status> {
    match output.status.code() {
        Some(0) => Ok(()),
        Some(1..4) => {
            tracing::warn!(device = %device.display(), said = said(output), "the file system had errors, which are mended");
            Ok(())
        }
        Some(code) if code & 4 != 0 => Err(corruption::told(device, "e2fsck", &output.status, &said(output))),
        _ => Err(Status::unavailable(format!(
            "e2fsck could not look at {} ({}): {}",
            device.display(),
            output.status,
            said(output)
        ))),
    }
}

/// Grows a file system in use to its device. The kernel does it, whatever becomes of the program.
pub(super) async fn grow(device: &Path, mounted: &Path, kind: &str) -> Result<(), Status> {
    let late = async {
        tokio::time::sleep(PATIENCE).await;
        Status::deadline_exceeded(format!("the file system on {} does not grow", device.display()))
    };
    match kind {
        "xfs" => done("xfs_growfs", &["-d"], mounted, late).await,
        _ => done("resize2fs", &[], device, late).await,
    }
}

/// Grows an ext4 file system that is not mounted, after a [`check`]. Cut short anywhere, by the end of this process or of the node, it
/// leaves one that `e2fsck -p` does not dare to mend; it says of itself why, so that the next `check` does.
pub(super) async fn grow_unmounted(device: &Path) -> Result<(), Status> {
    let say = async |what| done("tune2fs", &["-M", what], device, std::future::pending()).await;
    say(GROWING).await?;
    done("resize2fs", &[], device, std::future::pending()).await?;
    say("").await
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    fn made(program: &str, arguments: &[&str], bytes: u64) -> Option<Found> {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(bytes).unwrap();
        assert_eq!(find(file.path()).unwrap(), None);
        let output = std::process::Command::new(program)
            .env("PATH", "/usr/sbin:/sbin:/usr/bin:/bin")
            .args(arguments)
            .arg(file.path())
            .output()
            .unwrap();
        assert!(output.status.success(), "{}", said(&output));
        find(file.path()).unwrap()
    }

    #[test]
    fn what_mkfs_makes_is_found_with_its_size() {
        let mib = 1 << 20;
        let ext4 = made("mkfs.ext4", &["-q", "-F"], 64 * mib).unwrap();
        assert_eq!((ext4.kind, ext4.size), ("ext4", 64 * mib));
        let small = made("mkfs.ext4", &["-q", "-F", "-b", "1024", "-O", "^64bit"], 9 * mib).unwrap();
        assert_eq!(small.size, 9 * mib);
        let xfs = made("mkfs.xfs", &["-q"], 400 * mib).unwrap();
        assert_eq!((xfs.kind, xfs.size), ("xfs", 400 * mib));
    }

    #[tokio::test]
    async fn what_was_cut_short_while_it_grew_is_mended_and_grows() {
        const MIB: u64 = 1 << 20;
        // Of e2fsprogs, like the others; people who are not root may have to add /usr/sbin.
        if let Err(error) = std::process::Command::new("tune2fs").output() {
            return stor_test_support::skipped(
                "growth that is cut short",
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
        // It is killed where it first writes behind what there was.
        let dies = ["-c", "ulimit -f 131072; exec resize2fs \"$0\""];
        assert!(!succeeds("sh", &dies).await);
        assert_eq!(
            check().await.unwrap_err().code(),
            Code::FailedPrecondition,
            "nobody can say that this is all that is wrong with it"
        );
        assert!(!succeeds("e2fsck", &["-f", "-y"]).await, "it was not hurt");

        assert!(succeeds("tune2fs", &["-M", GROWING]).await);
        assert!(!succeeds("sh", &dies).await);
        check().await.unwrap();
        grow_unmounted(device).await.unwrap();
        let grown = find(device).unwrap().unwrap();
        assert_eq!((grown.size, grown.half_grown), (256 * MIB, false));
        assert!(succeeds("e2fsck", &["-f", "-n"]).await);
    }

    #[test]
    fn only_damage_waits_for_somebody_who_knows_the_files() {
        use std::os::unix::process::ExitStatusExt as _;
        let judged = |status: i32| {
            let output = Output {
                status: std::process::ExitStatus::from_raw(status),
                stdout: Vec::new(),
                stderr: Vec::new(),
            };
            judge(Path::new("/dev/x"), &output).map_err(|refused| refused.code())
        };
        let exited = |code: i32| judged(code << 8);
        assert_eq!((exited(0), exited(1), exited(3)), (Ok(()), Ok(()), Ok(())));
        assert_eq!(
            (exited(4), exited(5)),
            (Err(Code::FailedPrecondition), Err(Code::FailedPrecondition))
        );
        // The device is in use or can't be read; and a checker that was killed.
        assert_eq!(
            (exited(8), judged(9)),
            (Err(Code::Unavailable), Err(Code::Unavailable))
        );
    }

    #[test]
    fn numbers_that_make_no_sense_do_no_harm() {
        let mut head = [0xFF; HEAD];
        assert_eq!(recognise(&head), None);
        head[..4].copy_from_slice(b"XFSB");
        assert_eq!(recognise(&head).unwrap().size, u64::MAX);
        head[..4].fill(0);
        head[1024 + 56..1024 + 58].copy_from_slice(&0xEF53_u16.to_le_bytes());
        assert_eq!(recognise(&head).unwrap().kind, "ext4");
    }
}
