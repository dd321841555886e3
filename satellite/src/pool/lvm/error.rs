//! Why a thin pool can't be used, for people: each says what to do.

use std::path::PathBuf;

use thiserror::Error;
use uuid::Uuid;

use super::METADATA_FULL_PERCENT;
use crate::pool::disk::lsblk::DiskError;
use crate::pool::subprocess::CommandError;

/// Why a thin pool, or a replica in it, can't be used.
#[derive(Debug, Error)]
pub enum ThinError {
    /// See [`CommandError`].
    #[error(transparent)]
    Command(#[from] CommandError),
    /// See [`DiskError`].
    #[error(transparent)]
    Disks(#[from] DiskError),
    /// The kernel does not answer.
    #[error(
        "cannot ask the device mapper (/dev/mapper/control): {0}; in a container, mount the machine's /dev"
    )]
    Mapper(#[source] std::io::Error),
    /// It has to wait for a disk.
    #[error(
        "the kernel gives no answer about the volume group {group} within {seconds} s: look for a hanging disk"
    )]
    Hangs {
        /// Its name.
        group: String,
        /// The limit.
        seconds: u64,
    },
    /// No volume group.
    #[error(
        "there is no volume group {group} on this node; name one that is there, or give disks to make it of"
    )]
    NoGroup {
        /// Its name.
        group: String,
    },
    /// It was there.
    #[error(
        "the volume group {group} is away, although this node has used {group}/{pool} as a pool: are its disks there?"
    )]
    Gone {
        /// Its name.
        group: String,
        /// The thin pool.
        pool: String,
    },
    /// Disks of it are away.
    #[error("{count} of the disks of volume group {group} are away; bring them back (`vgs {group}`, `pvs`)")]
    MissingDisks {
        /// Its name.
        group: String,
        /// How many.
        count: u64,
    },
    /// Disks of it are away on which the pool is not.
    #[error(
        "{count} of the disks of volume group {group} are away; the thin pool {group}/{pool} is on none of them, and what is in it is served, but \
             LVM makes nothing new before they are back, or are given up: remove or repair the volumes that were on them first \
             (`lvs -a -o+devices {group}`), then `vgreduce --removemissing {group}`"
    )]
    OthersMissing {
        /// Its name.
        group: String,
        /// The thin pool.
        pool: String,
        /// How many.
        count: u64,
    },
    /// Somebody else's.
    #[error(
        "Stor did not make the volume group {group}; to use a thin pool in it beside what else is there, say so with --adopt"
    )]
    Foreign {
        /// Its name.
        group: String,
    },
    /// The name of the new one is taken.
    #[error(
        "there is a volume group {group} already, which is not this pool's; choose another name with --lvm-thin VG/POOL, or use \
             what is there without --device"
    )]
    Taken {
        /// Its name.
        group: String,
    },
    /// It is left of an earlier pool of this name.
    #[error(
        "there is a volume group {group} of an earlier pool of this name, on {disks}; choose another name with --lvm-thin VG/POOL, or use \
             what is there without --device"
    )]
    OnOtherDisks {
        /// Its name.
        group: String,
        /// Those it is on.
        disks: String,
    },
    /// Another pool's.
    #[error("{group}/{pool} is pool {used_as} of node {node}{}", cluster.as_ref().map_or_else(String::new, |id| format!(" of cluster {id}; if that cluster is gone, create the pool under the same node and pool name with --adopt")))]
    Used {
        /// The volume group.
        group: String,
        /// The thin pool.
        pool: String,
        /// The name it is used by.
        used_as: String,
        /// The node that uses it.
        node: String,
        /// The cluster, if it is another.
        cluster: Option<String>,
    },
    /// Not the one that was used.
    #[error(
        "{group}/{pool} is another thin pool than the one this node has used (id {found}, expected {expected}): are the right disks there?"
    )]
    Exchanged {
        /// The volume group.
        group: String,
        /// The thin pool.
        pool: String,
        /// In its tags.
        found: String,
        /// On record.
        expected: Uuid,
    },
    /// No such volume, or something else.
    #[error(
        "{group}/{pool} is {found}, not a thin pool; make one (`lvcreate --type thin-pool`) or name another"
    )]
    NotThin {
        /// The volume group.
        group: String,
        /// The name.
        pool: String,
        /// What it is.
        found: String,
    },
    /// Replicas would differ, and see what others had written.
    #[error("{group}/{pool} does not zero its chunks; set that: lvchange --zero y {group}/{pool}")]
    NotZeroing {
        /// The volume group.
        group: String,
        /// The thin pool.
        pool: String,
    },
    /// A disk that can't be taken.
    #[error("{path} can't be used: it {why}")]
    Disk {
        /// The disk.
        path: String,
        /// What speaks against it.
        why: String,
    },
    /// A disk that holds what nobody agreed to lose.
    #[error(
        "{path} {why}, and nobody has agreed to lose that{}; nothing on it was touched; look at it (`storctl disk list`), and to \
             choose anew, take the pool away (`storctl pool delete NAME --node NODE`) and create it again, with --wipe if it can go for good",
        shown.as_ref().map_or_else(String::new, |shown| format!(": when somebody was asked, it held something else (it {shown})"))
    )]
    Unagreed {
        /// The disk.
        path: String,
        /// What speaks against it.
        why: String,
        /// What did when somebody agreed to lose it.
        shown: Option<String>,
    },
    /// A disk that is another one now.
    #[error(
        "{path} is not the disk that was chosen: it is {found} now, and was {expected}; nothing on it was touched; to choose \
             anew, take the pool away (`storctl pool delete NAME --node NODE`) and create it again"
    )]
    OtherDisk {
        /// The path.
        path: String,
        /// What is there.
        found: String,
        /// What was.
        expected: String,
    },
    /// A disk that may be another one now.
    #[error(
        "{path} {why}, and whether it is the disk that was chosen can't be known: it has no serial number, and the machine has \
             started anew since; nothing on it was touched; look at it, and to choose anew, \
             take the pool away (`storctl pool delete NAME --node NODE`) and create it again"
    )]
    Forgotten {
        /// The path.
        path: String,
        /// What speaks against it.
        why: String,
    },
    /// It could not be overwritten.
    #[error("cannot wipe {path}: {source}")]
    Wipe {
        /// The disk.
        path: String,
        /// What the system said.
        source: std::io::Error,
    },
    /// Out of order.
    #[error(
        "the thin pool {group}/{pool} is {state}, and nothing can be written to it; stop the satellite, `lvchange -an --select pool_lv={pool} {group}`, \
             `lvchange -an {group}/{pool}`, and start the satellite: LVM checks the pool's metadata then; only if that check \
             fails: `lvconvert --repair {group}/{pool}` (lvmthin(7))"
    )]
    Broken {
        /// The volume group.
        group: String,
        /// The thin pool.
        pool: String,
        /// In the kernel's words.
        state: String,
    },
    /// The kernel does not know it.
    #[error("the thin pool {group}/{pool} is not active and can't be activated")]
    Inactive {
        /// The volume group.
        group: String,
        /// The thin pool.
        pool: String,
    },
    /// No room for maps.
    #[error(
        "the metadata of the thin pool {group}/{pool} is {percent} % full ({}); \
             grow it: `vgextend --metadatasize 64m {group} DISK` unless the volume group has room (one that Stor made has none), then \
             `lvextend --poolmetadatasize +SIZE {group}/{pool}`",
        if *read_only { "it is read-only until there is room".to_owned() } else { format!("nothing new from {METADATA_FULL_PERCENT} % on") }
    )]
    MetadataFull {
        /// The volume group.
        group: String,
        /// The thin pool.
        pool: String,
        /// How full.
        percent: u64,
        /// The kernel writes nothing any more.
        read_only: bool,
    },
    /// No room.
    #[error(
        "the thin pool {group}/{pool} is full ({free} bytes free); add a disk (`vgextend --metadatasize 64m {group} DISK`, \
             `lvextend -l +100%FREE {group}/{pool}`) or free some space"
    )]
    Full {
        /// The volume group.
        group: String,
        /// The thin pool.
        pool: String,
        /// What is left.
        free: u64,
    },
    /// It can't be given back.
    #[error(
        "the thin pool {group}/{pool} still holds {volume}{}, which nobody asked for; nothing was removed; once nobody needs what is \
             there (`lvs {group}`, `lvremove {group}/{volume}`), the pool is given back by itself",
        if *more > 0 { format!(" and {more} more volumes of Stor's") } else { String::new() }
    )]
    NotEmpty {
        /// The volume group.
        group: String,
        /// The thin pool.
        pool: String,
        /// One that is left.
        volume: String,
        /// How many others are.
        more: usize,
    },
    /// Its disks can't be given back.
    #[error(
        "the volume group {group} was made of this pool's disks, and by now holds {volume} too, which is not the pool's; nothing was removed; \
             once nobody needs that (`lvremove {group}/{volume}`), the pool is given back by itself"
    )]
    InOtherUse {
        /// The volume group.
        group: String,
        /// A volume beside the pool, or in it.
        volume: String,
    },
    /// It may hold something, and can't be looked into.
    #[error(
        "nothing was removed; if the pool is beyond help and nobody needs what is in its volume group: `vgreduce --removemissing --force {group}`, \
             `vgremove {group}`; then it is given back by itself"
    )]
    Unopened {
        /// The volume group.
        group: String,
    },
    /// /dev does not lead to it.
    #[error("{} does not lead to the volume {volume}; is /dev the machine's own?", path.display())]
    Node {
        /// The node.
        path: PathBuf,
        /// The volume.
        volume: String,
    },
    /// In another pool.
    #[error("{volume} is in the thin pool {pool}, not in this one; nothing was touched")]
    Elsewhere {
        /// The volume.
        volume: String,
        /// The pool.
        pool: String,
    },
}
