//! Tests that need drivers the host kernel may lack, and therefore run in virtual machines.

#![expect(clippy::print_stdout, reason = "tests print their measurements")]

mod device;
mod device_io;
mod filesystems;
mod growth;
mod linstor;
mod linstor_devices;
mod machine;
mod nbd;
mod nfs;
mod pods;
mod power;
mod targets;
mod thin;
mod thin_adopt;
mod thin_backup;
mod thin_changes;
mod thin_checksums;
mod thin_cleanup;
mod thin_discard;
mod thin_disks;
mod thin_full;
mod thin_life;
mod thin_repair;
mod thin_scale;
mod thin_snapshots;
mod thin_sparse;
mod thin_steps;
mod thin_upgrade;
mod ublk;
mod xfstests;
