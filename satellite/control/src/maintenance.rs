//! The NBD export of a maintenance engine, through which the agent restores a backup into a volume.
//!
//! It passes data as stored, without a key or a rate limit. An engine that has a device never offers it.

use std::path::{Path, PathBuf};

use stor_replication::ids::{Epoch, VolumeId};

/// The socket of the engine with this control socket. Its name is shorter, so the path always fits.
pub fn socket(control: &Path) -> PathBuf {
    control.with_file_name("raw.sock")
}

/// The export name. No two engines have the same epoch, so all connections to one name reach the same process.
pub fn export(volume: VolumeId, epoch: Epoch) -> String {
    format!("{volume}@{epoch}")
}
