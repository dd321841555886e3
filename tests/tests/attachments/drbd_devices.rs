//! Devices for LINSTOR's clients: the DRBD link, the report of the device's use, and the first file system.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};
use stor_api::calls;
use stor_api::objects::{AttachmentSpec, AttachmentState};
use stor_tests::clients::run_ok;
use stor_tests::cluster::{self, CLIENT, Cluster};
use stor_tests::filesystem::{FileSystem, Kind};
use stor_tests::volume::{self, Volume};
use stor_tests::{skip, wait};

/// A node whose device directory is inside the cluster's directory.
const NODE: &str = "s3";

fn with_fuse(test: impl FnOnce(&Cluster) -> anyhow::Result<()>) -> anyhow::Result<()> {
    cluster::with_failpoints(|cluster| {
        if let Some(missing) = skip::missing_transport(cluster, NODE, "fuse")? {
            skip::skipped("devices for LINSTOR's clients", &missing);
            return Ok(());
        }
        test(cluster)
    })
}

fn set(cluster: &Cluster, volume: Volume<'_>, key: &str, value: &str) -> anyhow::Result<()> {
    let property = format!("stor/{key}={value}");
    cluster
        .storctl_ok(&["volume", "set", volume.name, "--property", &property])
        .map(drop)
}

/// Creates a volume whose DRBD name is its name in upper case.
fn create<'a>(cluster: &'a Cluster, name: &'a str, size: u64) -> anyhow::Result<Volume<'a>> {
    let volume = Volume::create(cluster, name, size, &["s1", "s2"])?;
    set(cluster, volume, "drbd-name", &name.to_uppercase())?;
    Ok(volume)
}

/// Requests an attachment as the LINSTOR API does.
fn request(cluster: &Cluster, volume: Volume<'_>, node: &str, formats: bool) -> anyhow::Result<()> {
    let spec = AttachmentSpec {
        shared: true,
        formats,
        ..volume::attachment_spec(node, "fuse", false)
    };
    cluster.run(cluster.client().send(calls::attach(volume.name, &spec)))?;
    Ok(())
}

fn link(cluster: &Cluster, name: &str) -> PathBuf {
    cluster.dir().join(format!("run/dev/{NODE}/drbd/by-res/{name}/0"))
}

/// Waits for the attachment, and checks that the link then points to its device.
fn wait_linked(volume: Volume<'_>, node: &str, link: &Path) -> anyhow::Result<()> {
    let device = fs::read_link(volume.wait_attached(node)?.device)?;
    ensure!(fs::read_link(link).context("reading the DRBD link")? == device);
    Ok(())
}

fn is_gone(link: &Path) -> bool {
    !link.parent().unwrap().exists()
}

fn wait_use(cluster: &Cluster, volume: Volume<'_>, open: &[&str], idle: &[&str]) -> anyhow::Result<()> {
    wait::that(wait::LONG, &format!("open on {open:?}, idle on {idle:?}"), || {
        let shown = cluster.storctl_ok(&["volume", "show", volume.name, "-o", "json"])?;
        let shown: serde_json::Value = serde_json::from_str(&shown)?;
        let nodes = |key: &str| shown[key].as_array().cloned().unwrap_or_default();
        let found = (nodes("open_on"), nodes("idle_on"));
        let matches = found.0 == open && found.1 == idle;
        Ok(matches.then_some(()).ok_or_else(|| format!("{found:?}")))
    })
}

fn wait_state(volume: Volume<'_>, state: AttachmentState, reason: &str) -> anyhow::Result<()> {
    wait::that(wait::LONG, &format!("{state:?}: {reason}"), || {
        let found = volume.attachment(NODE)?;
        let matches = found.state == state && found.reason.contains(reason);
        Ok(matches.then_some(()).ok_or_else(|| format!("{found:?}")))
    })
}

fn wait_detached(volume: Volume<'_>) -> anyhow::Result<()> {
    wait::until(wait::LONG, "the volume is detached", || {
        Ok(volume.get()?.attachments.is_empty())
    })
}

fn probe(device: &Path, tag: &str) -> anyhow::Result<String> {
    let device = device.to_string_lossy();
    let value = run_ok("blkid", &["-p", "-o", "value", "-s", tag, &device])?;
    Ok(value.trim().to_owned())
}

#[test]
fn link_and_use_follow_the_attachment_and_an_open_device_is_not_detached() -> anyhow::Result<()> {
    with_fuse(|cluster| {
        let volume = create(cluster, "db1", volume::SIZE)?;
        let (first, second) = (link(cluster, "DB1"), link(cluster, "Db1"));
        request(cluster, volume, NODE, false)?;
        wait_linked(volume, NODE, &first)?;
        wait_use(cluster, volume, &[], &[NODE])?;
        let engine = volume.engine(NODE)?;

        // Like QEMU, without `O_EXCL`.
        let open = File::open(&first)?;
        wait_use(cluster, volume, &[NODE], &[])?;
        cluster.kill(&[NODE])?;
        set(cluster, volume, "drbd-name", "Db1")?;
        cluster.start_again(&[NODE])?;
        wait::until(wait::LONG, "renamed", || Ok(second.exists() && is_gone(&first)))?;
        wait_use(cluster, volume, &[NODE], &[])?;
        fs::remove_file(&second)?;
        wait::until(wait::LONG, "the link is restored", || Ok(second.exists()))?;
        set(cluster, volume, "drbd-name", "")?;
        wait::until(wait::LONG, "the link is removed", || Ok(is_gone(&second)))?;
        wait_use(cluster, volume, &[], &[])?;
        set(cluster, volume, "drbd-name", "DB1")?;
        wait_use(cluster, volume, &[NODE], &[])?;
        ensure!(volume.engine(NODE)? == engine);

        cluster.run(cluster.client().send(calls::detach(volume.name, NODE, false)))?;
        wait_state(volume, AttachmentState::Detaching, "open in")?;
        let device = fs::read_link(&first)?;
        let name = device.file_name().unwrap();
        let autoclear = fs::read_to_string(Path::new("/sys/block").join(name).join("loop/autoclear"))?;
        ensure!(autoclear == "0\n", "the refused detach has changed the device");
        open.read_exact_at(&mut [0; 4096], 1 << 20)?;
        drop(open);
        wait_detached(volume)?;
        ensure!(is_gone(&first));
        Ok(())
    })
}

#[test]
fn secondary_has_a_link_and_a_takeover_removes_the_old_one() -> anyhow::Result<()> {
    with_fuse(|cluster| {
        // Use a unique name: the diskless nodes of all clusters on a machine share /dev.
        let name = format!("t{}", std::process::id());
        let volume = create(cluster, &name, volume::SIZE)?;
        let primary = link(cluster, &name.to_uppercase());
        let secondary = PathBuf::from(format!("/dev/drbd/by-res/{}/0", name.to_uppercase()));
        for (node, link) in [(NODE, &primary), (CLIENT, &secondary)] {
            request(cluster, volume, node, false)?;
            wait_linked(volume, node, link)?;
        }
        let open = File::open(&secondary)?;
        wait_use(cluster, volume, &[CLIENT], &[NODE])?;

        // One satellite sees the takeover. The other learns of it after a restart, without the volume's name.
        cluster.kill(&[NODE])?;
        volume.attach("s1", "socket", true)?;
        wait::until(wait::LONG, "no link on the secondary", || Ok(is_gone(&secondary)))?;
        drop(open);
        cluster.start_again(&[NODE])?;
        wait::until(wait::LONG, "no link on the primary", || Ok(is_gone(&primary)))?;
        volume.detach("s1")
    })
}

#[test]
fn link_of_a_drbd_device_is_reported_and_kept() -> anyhow::Result<()> {
    with_fuse(|cluster| {
        let volume = create(cluster, "db1", volume::SIZE)?;
        let (link, foreign) = (link(cluster, "DB1"), Path::new("../../../drbd1000"));
        fs::create_dir_all(link.parent().unwrap())?;
        symlink(foreign, &link)?;
        request(cluster, volume, NODE, false)?;
        wait_state(volume, AttachmentState::Failed, "drbdadm down")?;
        wait_use(cluster, volume, &[], &[])?;
        ensure!(fs::read_link(&link)? == foreign);
        fs::remove_file(&link)?;
        wait_linked(volume, NODE, &link)?;

        // The conflict does not disturb a device that is in use.
        let open = File::open(&link)?;
        symlink(foreign, link.with_extension("new"))?;
        fs::rename(link.with_extension("new"), &link)?;
        wait_state(volume, AttachmentState::Failed, "drbdadm down")?;
        open.read_exact_at(&mut [0; 4096], 1 << 20)?;
        drop(open);
        volume.detach(NODE)?;
        ensure!(fs::read_link(&link)? == foreign);
        Ok(())
    })
}

#[test]
fn file_system_is_created_once_even_if_the_satellite_crashes() -> anyhow::Result<()> {
    with_fuse(|cluster| {
        let volume = create(cluster, "db1", volume::SIZE)?;
        let link = link(cluster, "DB1");
        set(cluster, volume, "filesystem", "ext4")?;
        cluster.crash_at(NODE, "filesystem-created")?;
        request(cluster, volume, NODE, true)?;
        wait::until(wait::LONG, "the satellite has crashed", || {
            Ok(cluster.pid(NODE).is_none())
        })?;
        ensure!(volume.get()?.blank && is_gone(&link));
        cluster.start_again(&[NODE])?;
        wait_linked(volume, NODE, &link)?;
        ensure!(!volume.get()?.blank && probe(&link, "TYPE")? == "ext4");

        let mounted = FileSystem::mount_existing(Kind::Ext4, &link, cluster.scratch().join("mnt"))?;
        let file = mounted.mount_point().join("data");
        fs::write(&file, "kept")?;
        wait_use(cluster, volume, &[NODE], &[])?;
        mounted.unmount()?;
        wait_use(cluster, volume, &[], &[NODE])?;
        // A mount that only another namespace has. The shell exits when its input is closed.
        let mut container = Command::new("unshare")
            .args(["--mount", "sh", "-c", "mount \"$0\" \"$1\" && read line"])
            .args([&link, mounted.mount_point()])
            .stdin(Stdio::piped())
            .spawn()?;
        let seen = wait::until(wait::LONG, "mounted in the namespace", || {
            Ok(Path::new(&format!("/proc/{}/root{}", container.id(), file.display())).exists())
        });
        let seen = seen.and_then(|()| wait_use(cluster, volume, &[NODE], &[]));
        container.wait()?;
        seen?;
        volume.detach(NODE)?;

        set(cluster, volume, "filesystem", "xfs")?;
        request(cluster, volume, NODE, true)?;
        wait_linked(volume, NODE, &link)?;
        mounted.mount()?;
        let kept = fs::read_to_string(&file);
        mounted.unmount()?;
        ensure!(kept? == "kept");
        volume.detach(NODE)
    })
}

#[test]
fn failed_mkfs_is_reported_and_leaves_no_writable_blank_volume() -> anyhow::Result<()> {
    with_fuse(|cluster| {
        let too_small = |name| {
            let volume = create(cluster, name, volume::SIZE)?;
            set(cluster, volume, "filesystem", "xfs")?;
            request(cluster, volume, NODE, true)?;
            wait_state(volume, AttachmentState::Failed, "expand the volume")?;
            ensure!(volume.get()?.blank && is_gone(&link(cluster, &name.to_uppercase())));
            Ok(volume)
        };
        let expanded = too_small("db1")?;
        cluster.storctl_ok(&["volume", "resize", "db1", "300Mi"])?;
        wait_linked(expanded, NODE, &link(cluster, "DB1"))?;
        ensure!(probe(&link(cluster, "DB1"), "TYPE")? == "xfs");
        expanded.detach(NODE)?;

        // Users may write as soon as the request is withdrawn, so it must not take effect later.
        let withdrawn = too_small("db2")?;
        set(cluster, withdrawn, "drbd-name", "")?;
        withdrawn.wait_attached(NODE)?;
        ensure!(!withdrawn.get()?.blank);
        withdrawn.detach(NODE)
    })
}
