//! Repair after interrupted LVM commands. The tests create the leftover state manually; the satellites must
//! repair it and record an event.

use std::fs;

use anyhow::{Context as _, ensure};
use stor_tests::clients::run_ok;
use stor_tests::cluster::Cluster;
use stor_tests::medium::VolumeHandle;
use stor_tests::volume::Volume;
use stor_tests::wait;

use super::thin::{FIRST, MIB, POOL, data_lv_name};

/// Waits for a repair event of the first pool whose message contains `text`.
fn wait_repair_event(cluster: &Cluster, text: &str) -> anyhow::Result<()> {
    let object = format!("pool/{POOL} on {}", FIRST.0);
    wait::that(wait::LONG, &format!("an event contains {text:?}"), || {
        let events = cluster.run(cluster.client().events(0))?;
        let repairs: Vec<_> = events
            .into_iter()
            .filter(|event| event.kind == "pool-mended")
            .collect();
        let reported = repairs
            .iter()
            .any(|event| event.object == object && event.message.contains(text));
        Ok(if reported {
            Ok(())
        } else {
            Err(format!("{repairs:?}"))
        })
    })
}

/// An LVM command suspends a volume, or the whole pool, before changing it, and leaves it suspended if it is
/// killed. Checks that the satellite resumes the device.
pub(crate) fn check_suspended_device_is_resumed(
    cluster: &Cluster,
    volume: Volume<'_>,
    open: &mut VolumeHandle,
) -> anyhow::Result<()> {
    let group = FIRST.group();
    let name = data_lv_name(volume, FIRST)?;
    for (device, lv_name) in [
        (format!("{group}-{name}"), name.as_str()),
        (format!("{group}-thin-tpool"), "thin"),
    ] {
        run_ok("dmsetup", &["suspend", &device])?;
        // The write either waits for the replica or completes without it.
        open.write(102 * MIB, &[0x3c; 4096])?;
        open.flush()?;
        wait_repair_event(cluster, &format!("command left {group}/{lv_name} suspended"))?;
        let state = run_ok(
            "dmsetup",
            &["info", "-c", "--noheadings", "-o", "suspended", &device],
        )?;
        ensure!(state.trim() == "Active", "{device} is {state}");
        volume.wait_in_sync()?;
    }
    Ok(())
}

/// Reproduces an `lvcreate --snapshot` that was killed between its last two steps, and checks that the
/// satellite repairs the pool. In that state the volume is suspended, the kernel already has the snapshot,
/// and LVM starts every further change by trying to create it again.
pub(crate) fn check_interrupted_snapshot_is_repaired(
    cluster: &Cluster,
    volume: Volume<'_>,
    open: &mut VolumeHandle,
    stray: &str,
) -> anyhow::Result<()> {
    let group = FIRST.group();
    let name = data_lv_name(volume, FIRST)?;
    let origin = format!("{group}/{name}");
    let lvcreate = [
        "lvcreate",
        "-q",
        "-y",
        "--snapshot",
        "--addtag",
        "stor",
        "-n",
        stray,
        &origin,
    ];
    run_ok("lvm", &lvcreate)?;
    let file = "/tmp/stor-test-group";
    run_ok("lvm", &["vgcfgbackup", "-q", "-f", file, group])?;
    let text = fs::read_to_string(file)?;
    let last = "zero_new_blocks = 1\n";
    ensure!(text.matches(last).count() == 1, "{text}");
    let begun = format!("{last}message1 {{\ncreate = \"{stray}\"\n}}\n");
    fs::write(file, text.replace(last, &begun))?;

    let (pool, device) = (format!("{group}-thin-tpool"), format!("{group}-{name}"));
    let status = run_ok("dmsetup", &["status", "--noflush", &pool])?;
    let done: u64 = status
        .split_ascii_whitespace()
        .nth(3)
        .context("no status")?
        .parse()?;
    run_ok("lvm", &["vgcfgrestore", "-q", "-y", "--force", "-f", file, group])?;
    let back = format!("set_transaction_id {done} {}", done - 1);
    run_ok("dmsetup", &["message", &pool, "0", &back])?;
    run_ok("dmsetup", &["suspend", &device])?;

    open.write(103 * MIB, &[0x3d; 4096])?;
    open.flush()?;
    wait_repair_event(
        cluster,
        &format!("while creating {group}/{stray} and blocked all changes"),
    )?;
    volume.wait_in_sync().map(drop)
}
