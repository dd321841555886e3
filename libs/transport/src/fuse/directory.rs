//! Attributes of the two inodes (the root directory and the volume file), and the listing of the root
//! directory.

use zerocopy::IntoBytes;

use super::connection::{FILE_NAME, FILE_NODE};
use super::wire::{Attr, Dirent, EntryOut, ROOT, StatfsOut};

/// Block size reported by `stat` and `statfs`. The `statfs` value becomes the loop device's discard
/// granularity.
const BLOCK_SIZE: u32 = 4096;

/// How long the kernel may cache names and attributes, in seconds. It is long because the server notifies the
/// kernel of every change.
pub(super) const CACHE_TIMEOUT_SECS: u64 = 365 * 24 * 3600;

const DIRECTORY_MODE: u32 = 0o040_000;
const FILE_MODE: u32 = 0o100_000;

/// Returns the attributes of a node, or `None` if the node does not exist.
pub(super) fn attributes(node: u64, size: u64, read_only: bool) -> Option<Attr> {
    let (size, mode, nlink) = match node {
        ROOT => (0, DIRECTORY_MODE | 0o500, 2),
        FILE_NODE => (size, FILE_MODE | if read_only { 0o400 } else { 0o600 }, 1),
        _ => return None,
    };
    Some(Attr {
        ino: node,
        size,
        blocks: size.div_ceil(512),
        atime: 0,
        mtime: 0,
        ctime: 0,
        atimensec: 0,
        mtimensec: 0,
        ctimensec: 0,
        mode,
        nlink,
        uid: 0,
        gid: 0,
        rdev: 0,
        blksize: BLOCK_SIZE,
        flags: 0,
    })
}

/// Builds the reply to LOOKUP.
pub(super) fn entry(attr: Attr) -> EntryOut {
    EntryOut {
        node: attr.ino,
        generation: 0,
        entry_valid: CACHE_TIMEOUT_SECS,
        attr_valid: CACHE_TIMEOUT_SECS,
        entry_valid_nsec: 0,
        attr_valid_nsec: 0,
        attr,
    }
}

/// Builds the reply to STATFS. It reports no free space, because the file has a fixed size and no other file
/// can be created.
pub(super) fn statfs(size: u64) -> StatfsOut {
    StatfsOut {
        blocks: size.div_ceil(u64::from(BLOCK_SIZE)),
        bfree: 0,
        bavail: 0,
        files: 2,
        ffree: 0,
        bsize: BLOCK_SIZE,
        namelen: 255,
        frsize: BLOCK_SIZE,
        padding: 0,
        spare: [0; 6],
    }
}

/// Encodes the root directory's entries that follow the cookie `offset`, in at most `size` bytes.
pub(super) fn list(offset: u64, size: u32) -> Vec<u8> {
    let max_len = usize::try_from(size).unwrap_or(usize::MAX);
    let names: [(&str, u64, u32); 3] = [
        (".", ROOT, DIRECTORY_MODE),
        ("..", ROOT, DIRECTORY_MODE),
        (FILE_NAME, FILE_NODE, FILE_MODE),
    ];
    let mut entries = Vec::new();
    for ((name, ino, mode), cookie) in names
        .into_iter()
        .zip(1u64..)
        .filter(|(_, cookie)| *cookie > offset)
    {
        let length = (size_of::<Dirent>() + name.len()).next_multiple_of(8);
        if entries.len() + length > max_len {
            break;
        }
        // The names are short constants, so the length fits.
        let namelen = u32::try_from(name.len()).unwrap_or(0);
        let end = entries.len() + length;
        entries.extend_from_slice(
            Dirent {
                ino,
                off: cookie,
                namelen,
                kind: mode >> 12,
            }
            .as_bytes(),
        );
        entries.extend_from_slice(name.as_bytes());
        entries.resize(end, 0);
    }
    entries
}
