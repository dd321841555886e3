//! Creation of device nodes in /dev, for environments without udev or devtmpfs, such as a container with a
//! private /dev.

use std::fs;
use std::io;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::Path;

use rustix::fs::{CWD, FileType, Mode, makedev, mknodat};

/// Ensures that `path` is the node of the device whose number (`major:minor`) is in the sysfs file `number`.
/// Any other file at `path` is left unchanged and causes an error.
pub(crate) fn ensure(path: &Path, kind: FileType, number: &Path) -> io::Result<()> {
    let text = fs::read_to_string(number)?;
    let expected = text
        .trim()
        .split_once(':')
        .and_then(|(major, minor)| Some(makedev(major.parse().ok()?, minor.parse().ok()?)))
        .ok_or_else(|| io::Error::other(format!("invalid device number {text:?}")))?;
    match mknodat(CWD, path, kind, Mode::RUSR | Mode::WUSR, expected) {
        Ok(()) | Err(rustix::io::Errno::EXIST) => {}
        Err(errno) => return Err(errno.into()),
    }
    let found = fs::symlink_metadata(path)?;
    let same_kind = match kind {
        FileType::BlockDevice => found.file_type().is_block_device(),
        _ => found.file_type().is_char_device(),
    };
    if !same_kind || found.rdev() != expected {
        return Err(io::Error::other(format!(
            "the path exists but is not the node of device {}",
            text.trim()
        )));
    }
    Ok(())
}
