//! The signature of a block device, read from the device itself. udev's record may be missing or out of date.

use std::path::Path;

use super::lsblk::LSBLK_TIMEOUT;
use crate::pool::subprocess::{self, CommandError};

/// The exit status of `blkid` for a device without a signature, and for one with conflicting ones.
const NOT_IDENTIFIED: [i32; 2] = [2, 8];

/// A file system, or the label of a physical volume, a RAID member or an encrypted device.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Signature {
    /// The name that `blkid` gives it. Empty if there is none.
    pub(super) kind: String,
    /// Empty if it has none.
    pub(super) uuid: String,
}

/// Reads the signature of the device at `path`. Blocks on the device.
pub(super) fn read(path: &str) -> Result<Signature, CommandError> {
    let arguments = ["--probe", "--output", "export", path];
    let output = match subprocess::run(Path::new("blkid"), &arguments, LSBLK_TIMEOUT) {
        Err(CommandError::Failed { status, .. })
            if status.code().is_some_and(|code| NOT_IDENTIFIED.contains(&code)) =>
        {
            Vec::new()
        }
        output => output?,
    };
    let output = String::from_utf8_lossy(&output);
    let value = |key| {
        let found = output.lines().find_map(|line| line.strip_prefix(key));
        found.unwrap_or_default().to_owned()
    };
    Ok(Signature {
        kind: value("TYPE="),
        uuid: value("UUID="),
    })
}
