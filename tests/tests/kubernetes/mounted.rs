//! Care of mounted file systems: recovery of dead ones, trimming, and freezing for snapshots.

use std::collections::HashMap;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;

use anyhow::{Context as _, ensure};
use stor_api::client::Filter;
use stor_api::objects::SnapshotFreeze;
use stor_proto::csi;
use stor_proto::csi::volume_capability::access_mode::Mode;
use stor_tests::clients::run_ok;
use stor_tests::cluster::STORAGE;
use stor_tests::kubernetes::{Access, Kubernetes, Pod, Settings};
use stor_tests::volume::Volume;
use stor_tests::wait;

use super::{SIZE, backups, encryption, tenant, with_mounts};

fn sync(pod: &Pod<'_>) -> anyhow::Result<()> {
    Ok(rustix::fs::syncfs(File::open(&pod.path)?)?)
}

fn is_abnormal(pod: &Pod<'_>) -> anyhow::Result<bool> {
    Ok(pod.stats()?.volume_condition.context("no condition")?.abnormal)
}

#[test]
fn dead_file_system_is_reported_and_mounted_again() -> anyhow::Result<()> {
    with_mounts("dead file systems", |cluster| {
        let kubernetes = Kubernetes::start(cluster, &tenant("kc1"), 1)?;
        for (name, kind, damage) in [
            ("aborted", "ext4", "mount -o remount,abort \"$0\" || true"),
            ("stopped", "ext4", "xfs_io -x -c shutdown \"$0\""),
            ("xfs", "xfs", "xfs_io -x -c shutdown \"$0\""),
        ] {
            let claim =
                kubernetes.claim(name, SIZE, Access::files(kind).mode(Mode::SingleNodeMultiWriter))?;
            let (old, new) = (claim.pod(0, "old")?, claim.pending_pod(0, "new")?);
            let staging = old.stage_request().staging_target_path;
            fs::write(old.path.join("data"), "synced")?;
            run_ok("fsfreeze", &["--freeze", &staging])?;
            let frozen = new
                .stage()
                .and_then(|()| new.publish())
                .and_then(|()| is_abnormal(&new));
            run_ok("fsfreeze", &["--unfreeze", &staging])?;
            ensure!(!frozen?, "{name}: a frozen file system is abnormal");
            for stages_again in [false, true] {
                new.unpublish()?;
                old.publish()?;
                run_ok("sh", &["-c", damage, &staging])?;
                ensure!(is_abnormal(&old)?, "{name}: a dead file system is normal");
                for result in [new.stage(), new.publish(), old.publish()] {
                    let error = result.err().context("a dead file system was accepted")?;
                    ensure!(error.to_string().contains("delete the pods"), "{name}: {error}");
                }
                old.unpublish()?;
                if stages_again {
                    new.stage()?;
                }
                new.publish()?;
                ensure!(fs::read_to_string(new.path.join("data"))? == "synced" && !is_abnormal(&new)?);
                fs::write(new.path.join("more"), "written")?;
                sync(&new)?;
            }
            new.stop()?;
        }
        Ok(())
    })
}

#[test]
fn next_pod_after_a_fence_needs_no_staging() -> anyhow::Result<()> {
    with_mounts("fenced file systems", |cluster| {
        let kubernetes = Kubernetes::start(cluster, &tenant("kc1"), 1)?;
        let claim = kubernetes.claim("db", SIZE, Access::files("ext4"))?;
        let old = claim.pod(0, "old")?;
        fs::write(old.path.join("data"), "synced")?;
        sync(&old)?;
        cluster.storctl_line(&format!("volume detach {} --force --yes", claim.id()))?;
        old.unpublish()?;
        claim.attach(0, false)?;
        let new = claim.pending_pod(0, "new")?;
        wait::that(wait::LONG, "the volume is published", || {
            Ok(new.publish().map_err(|error| error.to_string()))
        })?;
        ensure!(fs::read_to_string(new.path.join("data"))? == "synced");
        new.stop()
    })
}

#[test]
fn next_pod_works_after_the_storage_has_lost_its_power() -> anyhow::Result<()> {
    with_mounts("failed devices", |cluster| {
        let kubernetes = Kubernetes::start(cluster, &tenant("kc1"), 1)?;
        let claim = kubernetes.claim("db", SIZE, Access::files("ext4"))?;
        for (boot, stages_again) in [("second", false), ("third", true)] {
            let old = claim.pod(0, "old")?;
            fs::write(old.path.join("data"), boot)?;
            sync(&old)?;
            let unflushed = format!("of={}", old.path.join("unflushed").display());
            run_ok(
                "dd",
                &["if=/dev/urandom", &unflushed, "bs=4k", "count=1", "oflag=direct"],
            )?;
            cluster.kill(&STORAGE)?;
            STORAGE
                .iter()
                .try_for_each(|node| cluster.start_without_cache(node, boot))?;
            let remedy = cluster.wait_check("VOLUME_FAILED")?.remedy;
            ensure!(remedy.contains("delete its pods"), "{remedy}");
            ensure!(sync(&old).is_err(), "the pod got no error for its lost write");
            old.unpublish()?;
            if stages_again {
                old.unstage()?;
            }
            let new = claim.pending_pod(0, "new")?;
            wait::that(wait::LONG, "the volume is published", || {
                let staged = if stages_again { new.stage() } else { Ok(()) };
                Ok(staged
                    .and_then(|()| new.publish())
                    .map_err(|error| error.to_string()))
            })?;
            ensure!(fs::read_to_string(new.path.join("data"))? == boot);
            new.stop()?;
            cluster.wait_healthy()?;
        }
        Ok(())
    })
}

#[test]
fn trimming_frees_deleted_files_despite_driver_restarts() -> anyhow::Result<()> {
    with_mounts("trimming", |cluster| {
        let settings = Settings {
            trim_interval: Some("3s"),
            ..Settings::default()
        };
        let kubernetes = Kubernetes::start_with(cluster, &tenant("kc1"), 1, settings)?;
        let plain = kubernetes.claim("plain", SIZE, Access::files("xfs"))?;
        let secret = kubernetes
            .claim_from_request(encryption::request("secret", true, None), Access::files("ext4"))?;
        for pod in [plain.pod(0, "app")?, encryption::start_pod(&secret)?] {
            let volume = Volume::of(cluster, pod.claim().id());
            let (data, _) = volume.files(&volume.get()?.replicas[0].node)?;
            let allocated = || anyhow::Ok(data.metadata()?.blocks() * 512);
            fs::write(pod.path.join("kept"), vec![1; 1 << 20])?;
            // XFS puts a new directory into another allocation group, and so the last file beyond the first range.
            fs::create_dir_all(pod.path.join("a/b"))?;
            fs::write(pod.path.join("a/b/deleted"), vec![2; 6 << 20])?;
            sync(&pod)?;
            let before = allocated()?;
            fs::remove_file(pod.path.join("a/b/deleted"))?;
            wait::until(wait::LONG, "the space is freed", || {
                sync(&pod)?;
                kubernetes.restart_driver(0)?;
                kubernetes.ready()?;
                std::thread::sleep(std::time::Duration::from_millis(500));
                Ok(allocated()? + (5 << 20) < before)
            })?;
            pod.unpublish()?;
            pod.unstage()?;
            pod.stage()?;
            pod.publish()?;
            ensure!(fs::read(pod.path.join("kept"))? == vec![1; 1 << 20]);
            pod.stop()?;
        }
        Ok(())
    })
}

#[test]
fn class_parameter_freezes_snapshots_groups_and_backups() -> anyhow::Result<()> {
    with_mounts("freezing", |cluster| {
        let kubernetes = Kubernetes::start(cluster, &tenant("kc1"), 1)?;
        let remote = cluster.scratch().join("remote");
        fs::create_dir_all(&remote)?;
        backups::create_remote(cluster, "offsite", &remote)?;
        let claim = kubernetes.claim("data", 16 << 20, Access::files("ext4"))?;
        let pod = claim.pod(0, "app")?;
        let class = |freeze: &str, remote: Option<&str>| -> HashMap<_, _> {
            let pairs = remote
                .map(|name| ("remote", name))
                .into_iter()
                .chain([("freeze", freeze)]);
            pairs
                .map(|(key, value)| (key.to_owned(), value.to_owned()))
                .collect()
        };
        let mut client = kubernetes.controller();
        for (name, parameters, is_valid) in [
            ("local", class("true", None), true),
            ("backup", class("true", Some("offsite")), true),
            ("misspelt", class("ture", None), false),
            ("nowhere", class("true", Some("absent")), false),
        ] {
            let result = cluster.run(client.create_snapshot(csi::CreateSnapshotRequest {
                source_volume_id: claim.id().to_owned(),
                name: name.to_owned(),
                parameters,
                ..Default::default()
            }));
            ensure!(result.is_ok() == is_valid, "{name}: {result:?}");
        }
        cluster.run(kubernetes.groups().create_volume_group_snapshot(
            csi::CreateVolumeGroupSnapshotRequest {
                name: "group".to_owned(),
                source_volume_ids: vec![claim.id().to_owned()],
                parameters: class("true", None),
                ..Default::default()
            },
        ))?;
        let all = cluster.run(cluster.client().snapshots(&Filter::default()))?;
        ensure!(
            all.iter()
                .map(|one| one.freeze)
                .eq([Some(SnapshotFreeze::Frozen); 3]),
            "{all:?}"
        );
        pod.stop()
    })
}
