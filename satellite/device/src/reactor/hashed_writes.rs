//! Detection of files whose blocking writes io_uring serialises by a hash of the inode.
//!
//! The hash has 6 bits and is shared by all files of a ring. A write that hangs therefore blocks unrelated
//! files, and their writes cannot be cancelled once a worker has taken the chain. For that reason, only one
//! pool may pass such writes to the kernel's workers. The other pools try them with `RWF_NOWAIT`, and use
//! their own threads for writes that would block.

use std::io;
use std::os::fd::BorrowedFd;

use rustix::fs::{FileType, OFlags, fcntl_getfl, fstat, fstatfs};

use crate::kernel_version;

/// The kernel version from which direct writes on [`PARALLEL_FILE_SYSTEMS`] are known not to be hashed.
const PARALLEL_SINCE: (u32, u32) = (6, 5);
/// The `statfs` magic numbers of ext4 and XFS.
const PARALLEL_FILE_SYSTEMS: [u32; 2] = [0xef53, 0x5846_5342];

/// Whether io_uring may hash the writes to this file.
pub(super) fn are_hashed(fd: BorrowedFd<'_>) -> io::Result<bool> {
    if FileType::from_raw_mode(fstat(fd)?.st_mode) != FileType::RegularFile {
        return Ok(false);
    }
    let are_parallel = kernel_version::version() >= PARALLEL_SINCE
        && fcntl_getfl(fd)?.contains(OFlags::DIRECT)
        && u32::try_from(fstatfs(fd)?.f_type).is_ok_and(|magic| PARALLEL_FILE_SYSTEMS.contains(&magic));
    Ok(!are_parallel)
}
