//! The identity of a volume's loop device, for when the path of its backing file is lost.
//!
//! A container's mounts vanish with its last process, which may be an engine that has outlived the satellite.
//! The kernel then reports only the file's name, which is the same for all volumes. The record holds the disk
//! sequence number, which is unique within a boot and changes with the backing file. It needs Linux 5.15.

use std::{fs, io};

use stor_device::clock;
use stor_replication::ids::VolumeId;

use crate::state_dir::Paths;

fn identity(number: u32) -> io::Result<String> {
    let sequence = fs::read_to_string(format!("/sys/block/loop{number}/diskseq"))?;
    Ok(format!("{} {number} {sequence}", clock::boot_id()?))
}

/// Records the device. A failure is no reason to refuse it, because its path identifies it in most cases.
pub(super) fn store(paths: &Paths, volume: VolumeId, number: u32) {
    if !matches(paths, volume, number)
        && let Ok(identity) = identity(number)
        && let Err(error) = fs::write(paths.loop_record(volume), identity)
    {
        tracing::warn!(%volume, %error, "cannot record the loop device");
    }
}

pub(super) fn matches(paths: &Paths, volume: VolumeId, number: u32) -> bool {
    let recorded = fs::read_to_string(paths.loop_record(volume));
    recorded.is_ok_and(|recorded| identity(number).is_ok_and(|current| current == recorded))
}
