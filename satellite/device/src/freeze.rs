//! Freezing and thawing of a file system, through any of its files. A freeze outlives the process that made it.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;

mod call {
    //! `include/uapi/linux/fs.h`
    nix::ioctl_readwrite!(freeze, b'X', 119, nix::libc::c_int);
    nix::ioctl_readwrite!(thaw, b'X', 120, nix::libc::c_int);
}

/// Blocks new writes and flushes the file system. Fails with `EBUSY` if it is frozen. No signal interrupts it.
pub fn freeze(file: &File) -> io::Result<()> {
    // SAFETY: the descriptor is open, and the kernel ignores the argument.
    unsafe { call::freeze(file.as_raw_fd(), std::ptr::null_mut()) }?;
    Ok(())
}

/// Ends a freeze, whichever process made it. Returns whether the file system was frozen.
pub fn thaw(file: &File) -> io::Result<bool> {
    // SAFETY: as in `freeze`.
    match unsafe { call::thaw(file.as_raw_fd(), std::ptr::null_mut()) } {
        Ok(_) => Ok(true),
        Err(nix::errno::Errno::EINVAL) => Ok(false),
        Err(error) => Err(error.into()),
    }
}
