//! The Proxmox plugin while a host fails, shuts down or runs without its satellite.

use anyhow::{Context as _, ensure};
use rustix::process::Signal;
use serde_json::json;
use stor_api::objects::{AttachmentRole, AttachmentState, NodeState};
use stor_tests::cluster::{CLIENT, Cluster};
use stor_tests::history::History;
use stor_tests::volume::Volume;
use stor_tests::{process, wait};

use super::api::{RD, RG};
use super::guest::{Guest, SLOTS, verify};
use super::proxmox::{DISK, GROUP, OTHER_DISK, Plugin, SNAPSHOT};
use super::{by_res, check_nothing_is_left, with_devices};

/// Runs a test with a guest on s1. Both disks have replicas on s1, s2 and s3, and a device on s1.
fn with_guest(test: impl FnOnce(&Cluster, &Plugin<'_>, Guest) -> anyhow::Result<()>) -> anyhow::Result<()> {
    with_devices("the Proxmox plugin", |cluster| {
        let plugin = Plugin::new(cluster)?;
        for name in [DISK, OTHER_DISK] {
            plugin.alloc_image(name, "100", Some("s1"), "yes")?;
        }
        let change = json!({"select_filter": {"place_count": 3}});
        plugin.0.call(200, &format!("PUT {RG}/{GROUP}"), change)?;
        for name in [DISK, OTHER_DISK] {
            Volume::of(cluster, name).wait_in_sync()?;
        }
        let guest = Guest::start(plugin.activate_volume(DISK, "s1")?, History::new(0, SLOTS))?;
        plugin.0.wait_in_use(DISK, &["s1"])?;
        test(cluster, &plugin, guest)?;
        for name in [DISK, OTHER_DISK] {
            plugin.0.call(200, &format!("DELETE {RD}/{name}"), "")?;
        }
        check_nothing_is_left(cluster)
    })
}

/// Stops a satellite as its unit does when the host shuts down.
fn shut_down(cluster: &Cluster, node: &str) -> anyhow::Result<()> {
    let pid = cluster.pid(node).context("the satellite is not running")?;
    process::signal(pid, Signal::INT, &cluster.dir())?;
    wait::until(wait::LONG, "the satellite has exited", || {
        Ok(process::has_exited(pid))
    })
}

fn is_primary(cluster: &Cluster, node: &str) -> anyhow::Result<bool> {
    let attachments = Volume::of(cluster, DISK).get()?.attachments;
    Ok(attachments
        .iter()
        .any(|one| one.node == node && one.role == AttachmentRole::Serving))
}

fn check_refused<T: std::fmt::Debug>(result: &anyhow::Result<T>, cause: &str) -> anyhow::Result<()> {
    ensure!(
        result
            .as_ref()
            .is_err_and(|error| error.to_string().contains(cause)),
        "{result:?}"
    );
    Ok(())
}

#[test]
fn old_host_hands_over_when_it_shuts_down_after_a_migration() -> anyhow::Result<()> {
    with_guest(|cluster, plugin, guest| {
        let guest = guest.migrate(plugin.activate_volume(DISK, "s2")?, || Ok(()))?;
        shut_down(cluster, "s1")?;
        ensure!(!is_primary(cluster, "s1")?, "s1 has left as the primary");
        guest.wait_primary(cluster, DISK, "s2")?;
        cluster.start_again(&["s1"])?;
        Volume::of(cluster, DISK).wait_in_sync()?;
        guest
            .migrate(plugin.activate_volume(DISK, "s1")?, || Ok(()))?
            .stop()
            .map(drop)
    })
}

/// The units stop the guests before the satellite.
#[test]
fn guest_finds_its_data_after_its_host_has_rebooted() -> anyhow::Result<()> {
    with_guest(|cluster, plugin, guest| {
        let history = guest.stop()?;
        shut_down(cluster, "s1")?;
        ensure!(is_primary(cluster, "s1")?, "the only attachment has ended");
        cluster.wait_node("s1", NodeState::Offline)?;
        cluster.start_again(&["s1"])?;
        verify(plugin.activate_volume(DISK, "s1")?, &history).map(drop)
    })
}

#[test]
fn request_right_after_the_primary_has_failed_takes_over() -> anyhow::Result<()> {
    with_guest(|cluster, plugin, guest| {
        let (history, old_disk) = guest.pause()?;
        let engine = Volume::of(cluster, DISK).engine("s1")?;
        cluster.kill(&["s1"])?;
        process::kill(engine, &cluster.dir())?;
        drop(old_disk);
        Guest::start(plugin.activate_volume(DISK, "s2")?, history)?.stop()?;
        cluster.start_again(&["s1"])
    })
}

#[test]
fn host_without_its_satellite_keeps_its_guests() -> anyhow::Result<()> {
    with_guest(|cluster, plugin, guest| {
        let quiet_disk = std::fs::File::open(plugin.activate_volume(OTHER_DISK, "s1")?)?;
        plugin.0.wait_in_use(OTHER_DISK, &["s1"])?;
        cluster.terminate("s1")?;
        // The first request arrives while s1 still counts as online.
        check_refused(&plugin.path(DISK, CLIENT), "still writes")?;
        check_refused(&plugin.activate_volume(DISK, "s2"), "still writes")?;
        check_refused(&plugin.free_image(DISK), "still writes")?;
        check_refused(&plugin.path(OTHER_DISK, CLIENT), "still runs")?;
        check_refused(&plugin.free_image(OTHER_DISK), "still runs")?;
        guest.check_running()?;
        cluster.start_again(&["s1"])?;
        for name in [DISK, OTHER_DISK] {
            Volume::of(cluster, name).wait_attached("s1")?;
        }
        drop(quiet_disk);
        guest.check_running()?;
        guest.stop().map(drop)
    })
}

/// s1 is a secondary of one disk and the primary of the other. The new leader has never heard from it.
#[test]
fn idle_devices_of_a_host_that_is_down_block_nothing() -> anyhow::Result<()> {
    with_guest(|cluster, plugin, guest| {
        let api = &plugin.0;
        let device = plugin.activate_volume(DISK, "s2")?;
        let guest = guest.migrate(device.clone(), || Ok(()))?;
        guest.wait_primary(cluster, DISK, "s2")?;
        plugin.activate_volume(DISK, "s1")?;
        let saved = guest.stop()?;
        api.call(
            201,
            &format!("POST {RD}/{DISK}/snapshots"),
            json!({"name": SNAPSHOT}),
        )?;
        shut_down(cluster, "s1")?;
        cluster.wait_node("s1", NodeState::Offline)?;
        plugin.status()?;
        Guest::start(device, saved.clone())?.stop()?;

        let leader = cluster.leader()?;
        cluster.kill(&[&leader])?;
        cluster.start_again(&[&leader])?;
        wait::that(wait::LONG, "the group has a capacity", || {
            let mut results = cluster.controllers().iter().map(|_| plugin.status());
            Ok(results.try_for_each(|result| result.map_err(|error| error.to_string())))
        })?;
        api.call(200, &format!("POST {RD}/{DISK}/snapshot-rollback/{SNAPSHOT}"), "")?;
        verify(plugin.activate_volume(DISK, "s2")?, &saved)?;
        plugin.free_image(OTHER_DISK)?;
        cluster.start_again(&["s1"])?;
        api.delete(&format!("{RD}/{DISK}/snapshots/{SNAPSHOT}"))
    })
}

#[test]
fn idle_device_is_taken_for_a_change_only_if_its_engine_is_gone() -> anyhow::Result<()> {
    with_guest(|cluster, plugin, guest| {
        guest.stop()?;
        plugin.0.wait_in_use(DISK, &[])?;
        cluster.kill(&["s1"])?;
        cluster.wait_node("s1", NodeState::Offline)?;
        let deletion = plugin.0.call(200, &format!("DELETE {RD}/{OTHER_DISK}"), "");
        check_refused(&deletion, "may be using")?;

        cluster.start_again(&["s1"])?;
        cluster.wait_node("s1", NodeState::Online)?;
        shut_down(cluster, "s1")?;
        wait::until(wait::LONG, "the engines are gone", || {
            let gone = |name| {
                let volume = cluster.run(cluster.client().volume(name))?;
                anyhow::Ok(volume.offline_unused == ["s1"] && volume.offline_running.is_empty())
            };
            Ok(gone(DISK)? && gone(OTHER_DISK)?)
        })?;
        let snapshots = format!("{RD}/{DISK}/snapshots");
        plugin
            .0
            .call(201, &format!("POST {snapshots}"), json!({"name": SNAPSHOT}))?;
        let resize = format!("PUT {RD}/{OTHER_DISK}/volume-definitions/0");
        plugin.0.call(200, &resize, json!({"size_kib": 1 << 20}))?;
        cluster.start_again(&["s1"])?;
        plugin.0.delete(&format!("{snapshots}/{SNAPSHOT}"))
    })
}

#[test]
fn device_that_is_deactivated_during_a_switchover_does_not_return() -> anyhow::Result<()> {
    with_guest(|cluster, plugin, guest| {
        let (volume, dir) = (Volume::of(cluster, DISK), cluster.dir());
        let guest = guest.migrate(plugin.activate_volume(DISK, "s2")?, || Ok(()))?;
        // The paused engine holds the switchover up until s2 is offline, so that it cannot be promoted.
        let paused = [
            volume.engine("s1")?,
            cluster.pid("s2").context("s2 is not running")?,
        ];
        process::pause(paused[0], &dir)?;
        wait::until(wait::LONG, "the switchover has begun", || {
            Ok(volume.attachment("s1")?.state == AttachmentState::Detaching)
        })?;
        process::pause(paused[1], &dir)?;
        cluster.wait_node("s2", NodeState::Offline)?;
        process::resume(paused[0], &dir)?;
        wait::until(wait::LONG, "s1 is detached", || Ok(!is_primary(cluster, "s1")?))?;
        plugin
            .0
            .call(200, &format!("POST {RD}/{DISK}/resources/s1/deactivate"), "")?;
        process::resume(paused[1], &dir)?;
        guest.wait_primary(cluster, DISK, "s2")?;
        volume.wait_in_sync()?;
        let attachments = volume.get()?.attachments;
        ensure!(
            attachments.len() == 1 && !by_res(cluster, "s1", DISK).exists(),
            "{attachments:?}"
        );
        guest.stop().map(drop)
    })
}
