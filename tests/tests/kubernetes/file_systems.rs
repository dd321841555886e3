//! File system preparation before a pod gets a volume. The driver formats the volume with the options of its
//! StorageClass, repairs the file system if that cannot lose data, and rejects it otherwise. Also tests
//! read-only use on several nodes.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, ensure};
use stor_proto::csi::volume_capability::access_mode::Mode;
use stor_tests::kubernetes::{Access, Claim, Kubernetes, Pod};
use tonic::{Code, Status};

use super::SIZE;

/// Expects `NodeStageVolume` to fail, and returns its error.
fn stage_error(pod: &Pod<'_>) -> anyhow::Result<Status> {
    let kubernetes = pod.claim().kubernetes();
    let mut kubelet = kubernetes.kubelet(pod.node())?;
    let staged = kubernetes
        .cluster()
        .run(kubelet.node_stage_volume(pod.stage_request()));
    staged.err().context("the volume was staged unexpectedly")
}

/// Two nodes read a ReadOnlyMany claim at the same time. If the claim has never been written, staging fails
/// on both nodes with an error that says what to do.
pub(super) fn readers_on_two_nodes(kubernetes: &Kubernetes<'_>) -> anyhow::Result<()> {
    let readers = Access::files("ext4").mode(Mode::MultiNodeReaderOnly);
    let mut claim = kubernetes.claim("pvc-many", SIZE, readers)?;
    for node in [0, 1] {
        claim.attach(node, true)?;
        let rejection = stage_error(&claim.pending_pod(node, "early")?)?;
        ensure!(
            rejection.code() == Code::FailedPrecondition
                && rejection.message().contains("use it read-write once"),
            "node {node}: {rejection:?}"
        );
    }
    for node in [0, 1] {
        claim.detach(node)?;
    }
    claim.access = Access::files("ext4");
    let pod = claim.pod(0, "writer")?;
    fs::write(pod.path.join("data"), "for all")?;
    pod.stop()?;
    claim.access = readers;
    let pods = [
        claim.pod_with(0, "reader", true)?,
        claim.pod_with(1, "reader", true)?,
    ];
    for pod in &pods {
        ensure!(fs::read_to_string(pod.path.join("data"))? == "for all");
        ensure!(
            fs::write(pod.path.join("data"), "mine").is_err(),
            "a read-only pod was able to write"
        );
    }
    for pod in pods {
        pod.stop()?;
    }
    claim.delete()
}

/// The device path of the first attachment of the claim's volume.
fn device(claim: &Claim<'_>) -> anyhow::Result<PathBuf> {
    let cluster = claim.kubernetes().cluster();
    let volume = cluster.run(cluster.client().volume(claim.id()))?;
    let attachment = volume.attachments.first().context("the volume is not attached")?;
    Ok(PathBuf::from(&attachment.device))
}

/// Runs one `debugfs` command on the ext4 file system of a claim that no pod uses.
fn debugfs(claim: &Claim<'_>, command: &str) -> anyhow::Result<()> {
    run("debugfs", &["-w", "-R", command], claim)
}

/// Runs a tool that modifies the device of a claim that no pod uses.
fn run(program: &str, arguments: &[&str], claim: &Claim<'_>) -> anyhow::Result<()> {
    let output = Command::new(program)
        .args(arguments)
        .arg(device(claim)?)
        .output()
        .context(program.to_owned())?;
    ensure!(output.status.success(), "{program} {arguments:?}: {output:?}");
    Ok(())
}

/// Checks that staging fails with an error that tells the administrator to run `program` manually.
fn check_needs_manual_repair(claim: &Claim<'_>, program: &str) -> anyhow::Result<()> {
    let rejection = stage_error(&claim.pending_pod(0, "app")?)?;
    let remedy = format!("run {program} manually");
    ensure!(
        rejection.code() == Code::FailedPrecondition && rejection.message().contains(&remedy),
        "{rejection:?}"
    );
    Ok(())
}

/// Whether the error flag is set in the ext4 superblock (`s_state`).
fn has_errors(claim: &Claim<'_>) -> anyhow::Result<bool> {
    let mut state = [0; 2];
    File::open(device(claim)?)?.read_exact_at(&mut state, 1024 + 58)?;
    Ok(state[0] & 2 != 0)
}

/// `mkfsOptions` are passed to mkfs. File system errors are repaired before the mount, unless the repair
/// could lose data.
pub(super) fn format_and_repair(kubernetes: &Kubernetes<'_>) -> anyhow::Result<()> {
    let access = Access::files("ext4");
    let mut request = Kubernetes::request("pvc-mended", SIZE, access);
    let options = ("mkfsOptions".to_owned(), "-N 1024".to_owned());
    request.parameters.extend([options]);
    let claim = kubernetes.claim_from_request(request, access)?;
    let pod = claim.pod(0, "app")?;
    let files = rustix::fs::statvfs(&pod.path)?.f_files;
    ensure!(
        files < 2048,
        "the file system has {files} inodes, but 1024 were requested"
    );
    fs::write(pod.path.join("data"), "kept")?;
    pod.stop()?;

    claim.attach(0, false)?;
    debugfs(&claim, "set_super_value state 3")?;
    ensure!(has_errors(&claim)?);
    let pod = claim.pod(0, "app")?;
    ensure!(
        !has_errors(&claim)?,
        "the file system was mounted without being repaired"
    );
    ensure!(fs::read_to_string(pod.path.join("data"))? == "kept");
    pod.stop()?;

    // Turn the root directory into a regular file.
    claim.attach(0, false)?;
    debugfs(&claim, "set_inode_field <2> mode 0100644")?;
    debugfs(&claim, "set_super_value state 3")?;
    check_needs_manual_repair(&claim, "e2fsck")?;
    // Mark the file system as clean, so that it gets no full check before the mount.
    debugfs(&claim, "set_super_value state 1")?;
    check_needs_manual_repair(&claim, "e2fsck")?;
    claim.detach(0)?;
    claim.delete()?;

    let claim = kubernetes.claim("pvc-damaged", SIZE, Access::files("xfs"))?;
    claim.pod(0, "app")?.stop()?;
    claim.attach(0, false)?;
    let root = [
        "-x",
        "-c",
        "sb 0",
        "-c",
        "addr rootino",
        "-c",
        "write -d core.mode 0100644",
    ];
    run("xfs_db", &root, &claim)?;
    check_needs_manual_repair(&claim, "xfs_repair")?;
    claim.detach(0)?;
    claim.delete()
}
