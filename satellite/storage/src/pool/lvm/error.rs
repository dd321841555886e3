//! Errors of thin pools. Each message tells the administrator what to do.

use std::path::PathBuf;

use thiserror::Error;
use uuid::Uuid;

use super::METADATA_FULL_PERCENT;
use crate::pool::disk::lsblk::DiskError;
use crate::pool::subprocess::CommandError;

/// The reason why a thin pool, or a replica in it, cannot be used.
#[derive(Debug, Error)]
pub enum ThinError {
    /// See [`CommandError`].
    #[error(transparent)]
    Command(#[from] CommandError),
    /// See [`DiskError`].
    #[error(transparent)]
    Disks(#[from] DiskError),
    /// A device-mapper request failed.
    #[error(
        "cannot query the device mapper (/dev/mapper/control): {0}; in a container, mount the host's /dev"
    )]
    Mapper(#[source] std::io::Error),
    /// A device-mapper query timed out, probably while waiting for a disk.
    #[error(
        "the kernel did not report the status of volume group {group} within {seconds} s; check for a hung \
         disk"
    )]
    StatusTimeout {
        /// The volume group.
        group: String,
        /// The timeout in seconds.
        seconds: u64,
    },
    /// The metadata of a thin pool cannot be scanned, or the result is not reliable.
    #[error("cannot scan the metadata of thin pool {group}/{pool}: {reason}")]
    MetadataScan {
        /// The volume group.
        group: String,
        /// The thin pool.
        pool: String,
        /// The reason.
        reason: String,
    },
    /// The volume group does not exist.
    #[error(
        "volume group {group} not found on this node; specify an existing volume group, or disks from \
         which to create it"
    )]
    NoGroup {
        /// The volume group.
        group: String,
    },
    /// The volume group or thin pool was used before and is now missing.
    #[error(
        "volume group {group} is missing, although this node has used {group}/{pool} as a pool; check that \
         its disks are connected"
    )]
    GroupMissing {
        /// The volume group.
        group: String,
        /// The thin pool.
        pool: String,
    },
    /// Disks of the volume group are missing.
    #[error(
        "volume group {group} is missing {count} of its disks; reconnect them (see `stor-satellite lvm vgs {group}` and `stor-satellite lvm pvs`)"
    )]
    MissingDisks {
        /// The volume group.
        group: String,
        /// The number of missing disks.
        count: u64,
    },
    /// Disks of the volume group are missing, but the thin pool does not use them.
    #[error(
        "volume group {group} is missing {count} of its disks; the thin pool {group}/{pool} does not use \
         them and is still served, but LVM cannot create volumes until the disks are reconnected or \
         removed; to remove them, first remove or repair the volumes that were on them (`stor-satellite lvm lvs -a -o+devices \
         {group}`), then run `stor-satellite lvm vgreduce --removemissing {group}`"
    )]
    UnrelatedDisksMissing {
        /// The volume group.
        group: String,
        /// The thin pool.
        pool: String,
        /// The number of missing disks.
        count: u64,
    },
    /// The volume group was not created by Stor.
    #[error(
        "volume group {group} was not created by Stor; to use a thin pool in it alongside its other \
         volumes, pass --adopt"
    )]
    Foreign {
        /// The volume group.
        group: String,
    },
    /// The name of the new volume group is already in use.
    #[error(
        "volume group {group} already exists and does not belong to this pool; choose another name with \
         --lvm-thin VG/POOL, or omit --device to use the existing group"
    )]
    GroupExists {
        /// The volume group.
        group: String,
    },
    /// The volume group remains from an earlier pool with the same name.
    #[error(
        "volume group {group} already exists on {disks}, from an earlier pool with the same name; choose \
         another name with --lvm-thin VG/POOL, or omit --device to use the existing group"
    )]
    OnOtherDisks {
        /// The volume group.
        group: String,
        /// The disks of the existing group.
        disks: String,
    },
    /// The thin pool belongs to another Stor pool.
    #[error("{group}/{pool} is already used as pool {used_as} of node {node}{}", cluster.as_ref().map_or_else(String::new, |id| format!(" of cluster {id}; if that cluster no longer exists, create the pool with the same node and pool \
         name and pass --adopt")))]
    Used {
        /// The volume group.
        group: String,
        /// The thin pool.
        pool: String,
        /// The name of the Stor pool that uses it.
        used_as: String,
        /// The node that uses it.
        node: String,
        /// The cluster that uses it, if that is a different cluster.
        cluster: Option<String>,
    },
    /// The thin pool's id differs from the recorded id.
    #[error(
        "{group}/{pool} is not the thin pool that this node used before (id {found}, expected {expected}); \
         check that the correct disks are connected"
    )]
    IdMismatch {
        /// The volume group.
        group: String,
        /// The thin pool.
        pool: String,
        /// The id in the tags.
        found: String,
        /// The recorded id.
        expected: Uuid,
    },
    /// The logical volume does not exist or is not a thin pool.
    #[error(
        "cannot use {group}/{pool} as a thin pool: it is {found}; create a thin pool (`stor-satellite lvm lvcreate --type \
         thin-pool`) or specify another one"
    )]
    NotThin {
        /// The volume group.
        group: String,
        /// The name of the logical volume.
        pool: String,
        /// A description of what was found.
        found: String,
    },
    /// The pool does not zero new chunks. Replicas would diverge and expose data of other volumes.
    #[error(
        "{group}/{pool} does not zero new chunks; enable zeroing with `stor-satellite lvm lvchange --zero y {group}/{pool}`"
    )]
    NotZeroing {
        /// The volume group.
        group: String,
        /// The thin pool.
        pool: String,
    },
    /// A disk cannot be used.
    #[error("cannot use disk {path}: it {reason}")]
    Disk {
        /// The disk.
        path: String,
        /// The reason why the disk cannot be used.
        reason: String,
    },
    /// A disk holds data, and the user has not confirmed wiping that data.
    #[error(
        "{path} {reason}, and wiping it was not confirmed{}; the disk was not modified; inspect it (`storctl \
         disk list`) and repeat the command, with --wipe if the data can be destroyed; delete a pool that was \
         never ready first (`storctl pool delete NAME --node NODE`)",
        shown.as_ref().map_or_else(String::new, |shown| format!(": its contents changed after the confirmation (previous status: {shown})"))
    )]
    WipeNotConfirmed {
        /// The disk.
        path: String,
        /// A description of the disk's current contents.
        reason: String,
        /// The description that the user saw when confirming the wipe, if there was a confirmation.
        shown: Option<String>,
    },
    /// A different disk is now at the selected path.
    #[error(
        "{path} is not the selected disk: found {found}; expected {expected}; the disk was not modified; \
         repeat the command to select disks again; delete a pool that was never ready first (`storctl pool \
         delete NAME --node NODE`)"
    )]
    OtherDisk {
        /// The disk's path.
        path: String,
        /// A description of the current disk.
        found: String,
        /// A description of the selected disk.
        expected: String,
    },
    /// The disk at the selected path may have been replaced.
    #[error(
        "{path} {reason}, and its identity cannot be verified: it has no serial number, and the machine has \
         rebooted since it was selected; the disk was not modified; inspect it and repeat the command; \
         delete a pool that was never ready first (`storctl pool delete NAME --node NODE`)"
    )]
    UnverifiableDisk {
        /// The disk's path.
        path: String,
        /// A description of the disk's contents.
        reason: String,
    },
    /// A disk could not be wiped.
    #[error("cannot wipe {path}: {source}")]
    Wipe {
        /// The disk.
        path: String,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// The thin pool has failed, is read-only or needs a metadata check.
    #[error(
        "the thin pool {group}/{pool} is {state} and does not accept writes; stop the satellite, run \
         `stor-satellite lvm lvchange -an --select pool_lv={pool} {group}`, `stor-satellite lvm lvchange -an {group}/{pool}`, and start the \
         satellite, so that LVM checks the pool's metadata; only if that check fails, run `stor-satellite lvm lvconvert \
         --repair {group}/{pool}` (see lvmthin(7))"
    )]
    Broken {
        /// The volume group.
        group: String,
        /// The thin pool.
        pool: String,
        /// The state that the kernel reports.
        state: String,
    },
    /// LVM has failed to activate the thin pool.
    #[error(
        "cannot activate the thin pool {pool}: {source}; if the check of its metadata has failed, run \
         `stor-satellite lvm lvconvert --repair {pool}`"
    )]
    Activation {
        /// The thin pool, as `VG/POOL`.
        pool: String,
        /// The error of LVM.
        source: CommandError,
    },
    /// The volume group has too little free space for an extension.
    #[error(
        "volume group {group} can supply {} MiB, but {} MiB are needed; lower --by, or add more disks with --device",
        free >> 20, wanted.div_ceil(1 << 20)
    )]
    GroupTooSmall {
        /// The volume group.
        group: String,
        /// The bytes that the extension needs.
        wanted: u64,
        /// The free bytes.
        free: u64,
    },
    /// The metadata could not map the extended pool.
    #[error(
        "the thin pool {pool} cannot grow beyond {} GiB, because its metadata could not map more; add at most {} GiB with \
         --by, and create another pool on further disks",
        max >> 30, room >> 30
    )]
    Unmappable {
        /// The thin pool, as `VG/POOL`.
        pool: String,
        /// The largest size in bytes.
        max: u64,
        /// The bytes that it can still gain.
        room: u64,
    },
    /// The pool has lost a disk that is back, and must be deactivated before it can use that again.
    #[error(
        "the thin pool {group}/{pool} has lost its disk, which is back, and is being restarted; if this persists, another \
         program uses one of its volumes: deactivate those that `stor-satellite lvm lvs {group}` shows as active"
    )]
    Restarting {
        /// The volume group.
        group: String,
        /// The thin pool.
        pool: String,
    },
    /// The disk fails a read.
    #[error("cannot read {}: {source}; check the disks of the pool", path.display())]
    Unreadable {
        /// The part of the pool.
        path: PathBuf,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// A large volume is being emptied before its removal.
    #[error("{volume} is being emptied in steps")]
    Emptying {
        /// The volume.
        volume: String,
    },
    /// The kernel has no device for the thin pool.
    #[error("the thin pool {group}/{pool} is not active and cannot be activated")]
    Inactive {
        /// The volume group.
        group: String,
        /// The thin pool.
        pool: String,
    },
    /// The thin pool's metadata is full or nearly full.
    #[error(
        "the metadata of the thin pool {group}/{pool} is {percent} % full ({}); extend it with `storctl \
         pool extend`, and --device or --by",
        if *read_only { "the pool is read-only until the metadata is extended".to_owned() } else { format!("no new replicas or snapshots at {METADATA_FULL_PERCENT} % or more") }
    )]
    MetadataFull {
        /// The volume group.
        group: String,
        /// The thin pool.
        pool: String,
        /// Metadata usage in percent.
        percent: u64,
        /// Whether the kernel has switched the pool to read-only.
        read_only: bool,
    },
    /// The thin pool is out of data space.
    #[error(
        "the thin pool {group}/{pool} is full ({free} bytes free); free some space, or extend it with \
         `storctl pool extend`, and --device or --by"
    )]
    Full {
        /// The volume group.
        group: String,
        /// The thin pool.
        pool: String,
        /// Free space in bytes.
        free: u64,
    },
    /// The thin pool cannot be released because it still contains Stor's volumes.
    #[error(
        "the thin pool {group}/{pool} still contains orphaned data: {volume}{}; nothing was removed; if \
         the data is not needed, remove it (`stor-satellite lvm lvs {group}`, `stor-satellite lvm lvremove {group}/{volume}`), and the pool is \
         then released automatically",
        if *more > 0 { format!(" and {more} more Stor volumes") } else { String::new() }
    )]
    NotEmpty {
        /// The volume group.
        group: String,
        /// The thin pool.
        pool: String,
        /// One of the remaining volumes.
        volume: String,
        /// The number of other remaining volumes.
        more: usize,
    },
    /// The pool's disks cannot be released because the volume group contains a foreign volume.
    #[error(
        "volume group {group} was created from this pool's disks, but also contains {volume}, which does \
         not belong to the pool; nothing was removed; if that volume is not needed, remove it (`stor-satellite lvm lvremove \
         {group}/{volume}`), and the pool is then released automatically"
    )]
    InOtherUse {
        /// The volume group.
        group: String,
        /// A foreign volume in the volume group or in the thin pool.
        volume: String,
    },
    /// The pool cannot be opened and may still contain data.
    #[error(
        "nothing was removed; if the pool cannot be repaired and the data in its volume group is not \
         needed, run `stor-satellite lvm vgreduce --removemissing --force {group}` and `stor-satellite lvm vgremove {group}`, and the pool is \
         then released automatically"
    )]
    Unopened {
        /// The volume group.
        group: String,
    },
    /// The node in /dev is missing or refers to a different device.
    #[error("{} is not the device node of volume {volume}; check that /dev is the host's /dev", path.display())]
    Node {
        /// The path of the device node.
        path: PathBuf,
        /// The volume.
        volume: String,
    },
    /// A volume with the expected name is in a different thin pool.
    #[error("{volume} is in a different thin pool, {pool}; nothing was modified")]
    WrongPool {
        /// The volume.
        volume: String,
        /// The thin pool that contains the volume.
        pool: String,
    },
}
