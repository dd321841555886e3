//! The life of a thin pool's disks: the kinds that servers have, their growth, their failure, and changes by hand.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, ensure};
use stor_api::objects::PoolState;
use stor_device::device_mapper;
use stor_tests::clients::run_ok;
use stor_tests::cluster::{CLIENT, Cluster};
use stor_tests::volume::Volume;
use stor_tests::{skip, wait};

use super::thin::{Disk, FIRST, MIB, POOL, SECOND, create, create_pool, delete_all, pool, wait_disk, with};

/// A device that `lsblk` and LVM take for a multipath device. Its table can be changed while it is in use.
pub(super) const LUN: &str = "/dev/mapper/lun";
const DEVICES_FILE: &str = "/etc/lvm/devices/system.devices";

pub(super) fn sh(script: &str) -> anyhow::Result<String> {
    run_ok("env", &["DM_DISABLE_UDEV=1", "sh", "-ec", script])
}

/// Creates [`LUN`] on disk B, or changes it. Unless it `works`, it fails all I/O.
fn set_lun(mebibytes: u64, works: bool) -> anyhow::Result<()> {
    let target = if works {
        format!("linear {} 0", Disk::B.path())
    } else {
        "error".to_owned()
    };
    let table = format!("--table '0 {} {target}'", mebibytes * 2048);
    if Path::new(LUN).exists() {
        sh(&format!(
            "dmsetup reload lun {table}; dmsetup resume --nolockfs lun"
        ))
        .map(drop)
    } else {
        // LVM recognizes the paths of a multipath device only among SCSI and NVMe disks.
        let filter = r#"devices { global_filter=["r|^/dev/ubdb$|", "r|^/dev/vdb$|"] }"#;
        fs::write("/etc/lvm/lvm.conf", filter)?;
        sh(&format!("dmsetup create lun --uuid mpath-1 {table}")).map(drop)
    }
}

/// Runs the first command in `advice` that starts with `start`, with `values` in place of its placeholders.
fn follow(cluster: &Cluster, advice: &str, start: &str, values: &[(&str, &str)]) -> anyhow::Result<()> {
    let command = advice.split('`').find(|part| part.starts_with(start));
    let mut command = command
        .with_context(|| format!("no `{start}` in: {advice}"))?
        .to_owned();
    for (placeholder, value) in values {
        command = command.replace(placeholder, value);
    }
    println!("following the advice: {command}");
    match command.split_once(' ').context("the command has no arguments")? {
        ("storctl", arguments) => cluster.storctl_line(arguments).map(drop),
        (program, arguments) => sh(&format!("{} {arguments}", cluster.program(program).display())).map(drop),
    }
}

pub(super) fn create_on_lun(cluster: &Cluster, name: &str) -> anyhow::Result<String> {
    cluster.storctl_line(&format!(
        "pool create {POOL} --node s1 --device {name} --lvm-thin {}",
        FIRST.2
    ))
}

pub(super) fn create_single<'a>(
    cluster: &'a Cluster,
    name: &'static str,
    size: &str,
) -> anyhow::Result<Volume<'a>> {
    cluster.storctl_line(&format!("volume create {name} {size} --pool {POOL} --replicas 1"))?;
    Ok(Volume::of(cluster, name))
}

/// Extends the pool of s1, and checks that it has gained between `least` and `least + 60` MiB.
fn extend(cluster: &Cluster, options: &str, least: u64) -> anyhow::Result<()> {
    let before = pool(cluster, "s1")?.capacity_bytes;
    cluster.storctl_line(&format!("pool extend {POOL} --node s1 {options}"))?;
    let gained = (pool(cluster, "s1")?.capacity_bytes - before) / MIB;
    ensure!(
        (least..=least + 60).contains(&gained),
        "`{options}` added {gained} MiB"
    );
    Ok(())
}

/// Checks that s2 refuses to wipe each of `disks`, for `reason`.
fn check_not_wiped(cluster: &Cluster, disks: &[&str], reason: &str) -> anyhow::Result<()> {
    for disk in disks {
        wait::that(wait::LONG, &format!("{disk} {reason}"), || {
            let listed = cluster.storctl_line("disk list --node s2")?;
            let is_disk = |line: &&str| line.split_whitespace().nth(1) == Some(disk);
            let is_shown = listed.lines().filter(is_disk).any(|line| line.contains(reason));
            Ok(if is_shown { Ok(()) } else { Err(listed) })
        })?;
        let error = cluster.storctl_exits(
            &format!("pool create other --node s2 --device {disk} --wipe --yes"),
            4,
        )?;
        ensure!(error.contains(reason), "{disk}: {error}");
    }
    Ok(())
}

fn wait_failed(cluster: &Cluster, text: &str) -> anyhow::Result<String> {
    wait::that(wait::LONG, &format!("the pool has failed with {text:?}"), || {
        let pool = cluster.run(cluster.client().pool(POOL, "s1"))?;
        let has_failed = pool.state == PoolState::Failed && pool.error.contains(text);
        Ok(if has_failed {
            Ok(pool.error)
        } else {
            Err(format!("{pool:?}"))
        })
    })
}

#[test]
fn striped_pool_takes_one_disk_and_a_failed_extension_keeps_none() -> anyhow::Result<()> {
    let test = "thin_disks::striped_pool_takes_one_disk_and_a_failed_extension_keeps_none";
    let [b, c, d] = [Disk::B, Disk::C, Disk::D].map(Disk::path);
    let prepare = || {
        sh(&format!(
            "lvm vgcreate -q vga {b} {c}; lvm lvcreate -q --type thin-pool -i 2 -L 64M -n thin vga; mkfs.ext4 -q {d}"
        ))
        .map(drop)
    };
    with(test, &[200 * MIB; 3], prepare, |cluster| {
        cluster.storctl_line(&format!(
            "pool create {POOL} --node s1 --lvm-thin vga/thin --adopt"
        ))?;
        let volume = create_single(cluster, "db", "16Mi")?;
        let medium = volume.attach_socket()?;
        let mut history = volume.fill(&medium, 64)?;
        let add = format!("pool extend {POOL} --node s1 --device {d} --wipe --yes");
        let error = cluster.storctl_exits(&format!("{add} --by 10Gi"), 1)?;
        ensure!(error.contains("lower --by"), "{error}");
        ensure!(sh(&format!("blkid -p {d}"))?.contains("ext4"));

        // One disk cannot continue a RAID.
        sh(
            "modprobe dm-raid; lvm lvcreate -q --type raid1 -m 1 -L 32M --nosync -n raid vga
            lvm lvconvert -q --yes --type thin-pool vga/raid",
        )?;
        cluster.storctl_line("pool create raid --node s1 --lvm-thin vga/raid --adopt")?;
        cluster.storctl_exits(&add.replacen(POOL, "raid", 1), 1)?;
        ensure!(sh("lvm vgs --noheadings -o pv_count vga")?.trim() == "2");
        extend(cluster, &format!("--device {d} --wipe --yes"), 150)?;
        volume.verify(&medium, &mut history)?;
        volume.detach(CLIENT)
    })
}

#[test]
fn pool_grows_on_stacked_devices_and_none_of_them_can_be_wiped() -> anyhow::Result<()> {
    let test = "thin_disks::pool_grows_on_stacked_devices_and_none_of_them_can_be_wiped";
    if ["mdadm", "cryptsetup"]
        .iter()
        .any(|name| !Path::new("/usr/sbin").join(name).exists())
    {
        skip::skipped(test, "mdadm and cryptsetup-bin (Debian's packages)");
        return Ok(());
    }
    let prepare = || {
        set_lun(300, true)?;
        sh(&format!(
            "modprobe -a raid1 dm-crypt xts; mkdir -p /dev/disk/by-id; ln -s {LUN} /dev/disk/by-id/wwn-0x1
             printf ',1M\\n,200M\\n' | sfdisk -q {c}; mkfs.ext4 -q {c}2
             mdadm -q --create /dev/md0 --run --assume-clean --level 1 --metadata 1.0 -n 2 {d} missing
             printf key >/tmp/key
             cryptsetup -q luksFormat --type luks1 --pbkdf-force-iterations 1000 {e} /tmp/key
             cryptsetup open --key-file /tmp/key {e} secret",
            c = Disk::C.path(),
            d = Disk::D.path(),
            e = Disk::E.path(),
        ))
        .map(drop)
    };
    with(
        test,
        &[600, 256, 200, 200].map(|size| size * MIB),
        prepare,
        |cluster| {
            let [b, c, d, e] = [Disk::B, Disk::C, Disk::D, Disk::E].map(Disk::path);
            check_not_wiped(cluster, &[b, d, e], "is used by")?;
            check_not_wiped(cluster, &[&format!("{c}1")], "is too small")?;
            create_on_lun(cluster, "/dev/disk/by-id/wwn-0x1")?;
            let volume = create_single(cluster, "db", "16Mi")?;
            let medium = volume.attach_socket()?;
            let mut history = volume.fill(&medium, 256)?;

            let error = cluster.storctl_exits(&format!("pool extend {POOL} --node s1"), 1)?;
            ensure!(error.contains("none of its disks has grown"), "{error}");
            set_lun(500, true)?;
            extend(cluster, "", 180)?;
            cluster.storctl_exits(&format!("pool extend {POOL} --node s1 --device {c}2"), 4)?;
            extend(cluster, &format!("--device {c}2 --wipe --yes"), 170)?;
            // A new encrypted device reads as random data.
            extend(
                cluster,
                "--device /dev/md0 --device /dev/mapper/secret --wipe --yes",
                340,
            )?;
            // Repeated commands change nothing, under any name.
            extend(cluster, "--device /dev/md0", 0)?;
            create_on_lun(cluster, LUN)?;
            volume.verify(&medium, &mut history)?;
            volume.detach(CLIENT)?;
            let listed = cluster.storctl_line("disk list --node s1")?;
            let holders = listed
                .lines()
                .filter(|line| line.contains("holds pool thin of node s1"));
            ensure!(holders.count() >= 4, "{listed}");

            // The pool is inactive, its node is down, and nothing shows on the RAID member or the encrypted disk.
            cluster.kill(&["s1"])?;
            sh(
                "lvm vgchange -q -an vga; mdadm -q --stop /dev/md0; cryptsetup close secret; dmsetup remove lun",
            )?;
            check_not_wiped(
                cluster,
                &[b, c, &format!("{c}2"), d, e],
                "holds pool thin of node s1",
            )?;
            set_lun(500, true)?;
            sh(&format!(
                "mdadm -q --assemble --run /dev/md0 {d}; cryptsetup open --key-file /tmp/key {e} secret"
            ))?;
            cluster.start_again(&["s1"])?;
            volume.wait_in_sync()?;
            volume.verify(&volume.attach_socket()?, &mut history)?;
            volume.detach(CLIENT)
        },
    )
}

#[test]
fn dead_disk_is_replaced_and_damaged_metadata_is_repaired() -> anyhow::Result<()> {
    let test = "thin_disks::dead_disk_is_replaced_and_damaged_metadata_is_repaired";
    with(
        test,
        &[300 * MIB; 3],
        || set_lun(300, true),
        |cluster| {
            wait_disk(cluster, LUN, str::is_empty)?;
            create_on_lun(cluster, LUN)?;
            let only = create_single(cluster, "only", "16Mi")?;
            let mut history = only.fill_and_detach(256)?;
            cluster.kill(&["s1"])?;
            damage_space_map()?;
            cluster.start_again(&["s1"])?;
            let error = wait_failed(cluster, "--repair")?;
            follow(cluster, &error, "stor-satellite lvm lvconvert", &[])?;
            wait::until(wait::LONG, "the pool is usable", || {
                Ok(pool(cluster, "s1").is_ok())
            })?;
            only.wait_in_sync()?;
            only.verify(&only.attach_socket()?, &mut history)?;
            only.detach(CLIENT)?;
            cluster.storctl_line("volume delete only --yes")?;

            create_pool(cluster, SECOND)?;
            let volume = create(cluster, "db", "16Mi")?;
            let medium = volume.attach_socket()?;
            volume.fill(&medium, 64)?;
            set_lun(300, false)?;
            let mut history = volume.fill(&medium, 256)?;
            wait_failed(cluster, "")?;
            cluster.storctl_line(&format!(
                "pool replace {POOL} --node s1 --device {} --yes",
                Disk::D.path()
            ))?;
            volume.wait_in_sync()?;
            // Only the new disk remains to read from.
            cluster.storctl_line("replica remove db --node s2 --yes")?;
            volume.verify(&medium, &mut history)?;
            volume.detach(CLIENT)
        },
    )
}

#[test]
fn disk_that_returns_under_another_name_is_taken_up_again() -> anyhow::Result<()> {
    let test = "thin_disks::disk_that_returns_under_another_name_is_taken_up_again";
    let prepare = || sh("modprobe sd_mod; modprobe scsi_debug dev_size_mb=132 delay=0").map(drop);
    with(test, &[300 * MIB], prepare, |cluster| {
        wait_disk(cluster, "/dev/sda", str::is_empty)?;
        create_on_lun(cluster, "/dev/sda")?;
        let volume = create_single(cluster, "only", "16Mi")?;
        let mut history = volume.fill_and_detach(256)?;
        let medium = volume.attach_socket()?;
        sh("echo 1 >/sys/block/sda/device/delete")?;
        wait_failed(cluster, "")?;
        sh("for host in /sys/class/scsi_host/*; do echo '- - -' >$host/scan; done")?;
        wait::until(wait::LONG, "the pool is usable", || {
            Ok(pool(cluster, "s1").is_ok())
        })?;
        volume.verify(&medium, &mut history)?;
        let mut history = volume.fill(&medium, 256)?;
        volume.verify(&medium, &mut history)?;
        volume.detach(CLIENT)
    })
}

#[test]
fn autoextend_threshold_of_the_host_refuses_nothing() -> anyhow::Result<()> {
    let test = "thin_disks::autoextend_threshold_of_the_host_refuses_nothing";
    let prepare = || {
        Ok(fs::write(
            "/etc/lvm/lvm.conf",
            "activation { thin_pool_autoextend_threshold=50 }",
        )?)
    };
    with(test, &[100 * MIB; 2], prepare, |cluster| {
        create_pool(cluster, FIRST)?;
        let capacity = pool(cluster, "s1")?.capacity_bytes;
        create_single(cluster, "large", "64Mi")?
            .fill_and_detach(usize::try_from(capacity * 6 / 10 / 4096)?)?;
        cluster.storctl_line("snapshot create large@s")?;
        create_single(cluster, "next", "4Mi").map(drop)
    })
}

/// Deactivates the pool of s1, and overwrites the index of its data blocks. `thin_check` finds that, and the mappings
/// from which it can be rebuilt stay intact.
fn damage_space_map() -> anyhow::Result<()> {
    // The superblock has the number of that block at this offset.
    sh("lvm vgchange -q -an vga
        lvm lvchange -q -y -ay vga/thin_tmeta
        metadata=$(dmsetup table vga-thin_tmeta)
        lvm lvchange -q -an vga/thin_tmeta
        dmsetup create metadata --table \"$metadata\"
        block=$(od -An -tu8 -j80 -N8 /dev/mapper/metadata)
        dd if=/dev/urandom of=/dev/mapper/metadata bs=4k seek=$((block)) count=1 conv=fsync status=none
        dmsetup remove --retry metadata")
    .map(drop)
}

#[test]
fn own_pool_is_registered_watched_and_grows_its_metadata() -> anyhow::Result<()> {
    let test = "thin_disks::own_pool_is_registered_watched_and_grows_its_metadata";
    // As on RHEL 9, the host sees only the disks in its devices file.
    let prepare = || {
        let config = "echo 'devices { use_devicesfile=1 }' >/etc/lvm/lvm.conf";
        sh(&format!(
            "{config}; mkdir -p /etc/lvm/devices; echo VERSION=1.1.1 >{DEVICES_FILE}"
        ))
        .map(drop)
    };
    with(test, &[1024 * MIB, 256 * MIB], prepare, |cluster| {
        create_pool(cluster, FIRST)?;
        extend(cluster, &format!("--device {}", Disk::C.path()), 220)?;
        let seen = sh("lvm vgs --noheadings -o pv_count,vg_missing_pv_count vga")?;
        ensure!(seen.split_whitespace().eq(["2", "0"]), "the host sees {seen}");
        let volume = create_single(cluster, "db", "16Mi")?;
        let mut history = volume.fill_and_detach(256)?;

        for change in ["--zero n", "--errorwhenfull n"] {
            sh(&format!("lvm lvchange -q {change} {}", FIRST.2))?;
            let check = cluster.wait_check("POOL_CHANGED")?;
            follow(cluster, &check.remedy, "stor-satellite lvm", &[])?;
            cluster.wait_healthy()?;
        }

        // Each empty thin device uses one block of metadata. These ids are above the range that LVM assigns.
        let before = pool(cluster, "s1")?;
        let blocks = (before.metadata_capacity_bytes * 72 / 100 - before.metadata_used_bytes) / 4096;
        for id in 100_000..100_000 + blocks {
            device_mapper::message("vga-thin-tpool", &format!("create_thin {id}"))?;
        }
        wait::until(wait::LONG, "the metadata has grown", || {
            Ok(pool(cluster, "s1")?.metadata_capacity_bytes > before.metadata_capacity_bytes)
        })?;

        // After a reinstallation, the file does not list the pool.
        cluster.kill(&["s1"])?;
        sh(&format!(
            "lvm vgchange -q -an vga; echo VERSION=1.1.1 >{DEVICES_FILE}"
        ))?;
        cluster.start_again(&["s1"])?;
        volume.wait_in_sync()?;
        volume.verify(&volume.attach_socket()?, &mut history)?;
        volume.detach(CLIENT)?;
        sh("lvm vgs vga")?;
        delete_all(cluster, &["db"], &[FIRST])?;
        wait_disk(cluster, Disk::C.path(), str::is_empty)?;
        let listed = fs::read_to_string(DEVICES_FILE)?;
        ensure!(!listed.contains("PVID="), "{listed}");
        Ok(())
    })
}

#[test]
fn adopted_pool_follows_its_policy_and_is_extended_while_its_device_hangs() -> anyhow::Result<()> {
    let test = "thin_disks::adopted_pool_follows_its_policy_and_is_extended_while_its_device_hangs";
    let prepare = || {
        let group = format!("lvm vgcreate -q vga {}", Disk::B.path());
        sh(&format!(
            "modprobe nbd; {group}; lvm lvcreate -q --type thin-pool -L 24M -n thin vga"
        ))
        .map(drop)
    };
    with(test, &[300 * MIB], prepare, |cluster| {
        cluster.storctl_line(&format!(
            "pool create {POOL} --node s1 --lvm-thin vga/thin --adopt"
        ))?;
        let volume = create_single(cluster, "db", "64Mi")?;
        volume.attach(CLIENT, "nbd", false)?;
        sh("head -c 28M /dev/urandom >/var/tmp/data")?;
        let device = volume.attachment(CLIENT)?.device;
        let write = |offset: u64| {
            sh(&format!(
                "dd if=/var/tmp/data of={device} bs=1M seek={offset} oflag=direct status=none"
            ))
        };
        let compare = |offset: u64| {
            sh(&format!(
                "dd if={device} bs=1M skip={offset} count=28 iflag=direct status=none | cmp - /var/tmp/data"
            ))
        };
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| write(0));
            wait::until(wait::LONG, "the write waits for space", || {
                Ok(volume.get()?.reason.contains("no-space"))
            })?;
            let check = cluster.wait_check("POOL_FAILED")?;
            follow(cluster, &check.remedy, "storctl pool extend", &[("SIZE", "24Mi")])?;
            writer
                .join()
                .map_err(|_| anyhow::anyhow!("the writer panicked"))?
        })?;
        compare(0)?;
        ensure!(pool(cluster, "s1")?.capacity_bytes == 48 * MIB);

        // No dmeventd runs here, and the pool is too small for the second write.
        let policy = "activation { thin_pool_autoextend_threshold=70 thin_pool_autoextend_percent=100 }";
        fs::write("/etc/lvm/lvm.conf", policy)?;
        write(32)?;
        compare(32)?;
        volume.detach(CLIENT)
    })
}
