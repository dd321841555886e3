//! What LVM commands leave behind that were killed midway, made by hand: satellites mend it and say so.

use std::fs;

use anyhow::{Context as _, ensure};
use stor_tests::clients::run_ok;
use stor_tests::cluster::Cluster;
use stor_tests::medium::Open;
use stor_tests::volume::Volume;
use stor_tests::wait;

use super::thin::{FIRST, MIB, POOL, replica};

/// Waits until an event of the first pool says that something was mended.
fn told(cluster: &Cluster, what: &str) -> anyhow::Result<()> {
    let object = format!("pool/{POOL} on {}", FIRST.0);
    wait::that(wait::LONG, &format!("an event says {what:?}"), || {
        let events = cluster.run(cluster.client().events(0))?;
        let mended: Vec<_> = events
            .into_iter()
            .filter(|event| event.kind == "pool-mended")
            .collect();
        let is_told = mended
            .iter()
            .any(|event| event.object == object && event.message.contains(what));
        Ok(if is_told {
            Ok(())
        } else {
            Err(format!("{mended:?}"))
        })
    })
}

/// A command that changes a volume, or the pool below all of them, suspends it first; killed then, it leaves it so.
pub(crate) fn what_waits_goes_on(
    cluster: &Cluster,
    volume: Volume<'_>,
    open: &mut Open,
) -> anyhow::Result<()> {
    let group = FIRST.group();
    let name = replica(volume, FIRST)?;
    for (device, of) in [
        (format!("{group}-{name}"), name.as_str()),
        (format!("{group}-thin-tpool"), "thin"),
    ] {
        run_ok("dmsetup", &["suspend", &device])?;
        // It waits for the replica, or goes on without it.
        open.write(102 * MIB, &[0x3c; 4096])?;
        open.flush()?;
        told(cluster, &format!("had left {group}/{of} suspended"))?;
        let state = run_ok(
            "dmsetup",
            &["info", "-c", "--noheadings", "-o", "suspended", &device],
        )?;
        ensure!(state.trim() == "Active", "{device} is {state}");
        volume.wait_in_sync()?;
    }
    Ok(())
}

/// As `lvcreate --snapshot` leaves it that was killed between its last two steps: the volume is suspended, the kernel has the snapshot,
/// and LVM begins each further change with making it.
pub(crate) fn a_snapshot_is_not_in_the_way(
    cluster: &Cluster,
    volume: Volume<'_>,
    open: &mut Open,
    stray: &str,
) -> anyhow::Result<()> {
    let group = FIRST.group();
    let name = replica(volume, FIRST)?;
    let of = format!("{group}/{name}");
    let make = [
        "lvcreate",
        "-q",
        "-y",
        "--snapshot",
        "--addtag",
        "stor",
        "-n",
        stray,
        &of,
    ];
    run_ok("lvm", &make)?;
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
    told(
        cluster,
        &format!("while it made {group}/{stray} kept every other one from changing"),
    )?;
    volume.wait_in_sync().map(drop)
}
