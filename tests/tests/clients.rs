//! Real clients on a replicated volume of a real cluster: NBD clients on the socket, and file systems on the
//! device.
//!
//! Every client runs even if an earlier one failed. Each has its own volume, whose replicas must be
//! byte-for-byte identical at the end.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic
)]

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use stor_api::calls;
use stor_api::objects::AttachmentSpec;
use stor_tests::clients::{self, Export};
use stor_tests::cluster::{self, CLIENT, Cluster};
use stor_tests::medium::Medium;
use stor_tests::volume::{self, SIZE, Volume};

const NODES: [&str; 2] = ["s1", "s2"];

/// A client's name, which is also the name of its volume, and its check function.
type Client = (&'static str, fn(&Export, &Path) -> anyhow::Result<()>);

const CLIENTS: [Client; 6] = [
    ("nbdinfo", |export, _| {
        clients::check_info(export)?;
        clients::check_unknown_export(export)?;
        clients::check_map(export).map(drop)
    }),
    ("nbdcopy", clients::check_nbdcopy),
    ("qemu-img", clients::check_qemu_img),
    ("qemu-io", |export, _| clients::check_qemu_io(export)),
    ("fio-1", |export, scratch| clients::check_fio(export, 1, scratch)),
    ("fio-32", |export, scratch| {
        clients::check_fio(export, 32, scratch)
    }),
];

fn export_of(name: &str, medium: Medium) -> anyhow::Result<Export> {
    match medium {
        Medium::Socket { path, export } => Ok(Export {
            socket: path,
            name: export,
            size: SIZE,
        }),
        Medium::Device(path) => bail!(
            "{name} was attached as device {} instead of a socket",
            path.display()
        ),
    }
}

fn run_client(cluster: &Cluster, (name, check): Client) -> anyhow::Result<()> {
    let volume = Volume::create(cluster, name, SIZE, &NODES)?;
    let export = export_of(name, volume.attach_socket()?)?;
    check(&export, &cluster.scratch())?;
    volume.detach(CLIENT)?;
    volume.check_replicas_identical()
}

/// Runs `each` on every item of `work` and reports all failures together.
fn run_all<T>(
    work: impl IntoIterator<Item = T>,
    each: impl Fn(T) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let failures: Vec<String> = work
        .into_iter()
        .filter_map(|one| each(one).err())
        .map(|error| format!("{error:#}"))
        .collect();
    ensure!(
        failures.is_empty(),
        "{} failed:\n{}",
        failures.len(),
        failures.join("\n\n")
    );
    Ok(())
}

#[test]
fn nbd_clients_work_on_a_replicated_volume() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        run_all(CLIENTS, |client| {
            run_client(cluster, client).with_context(|| client.0.to_owned())
        })
    })
}

/// Holes are reported to clients, so copying a mostly empty volume reads little data.
#[test]
fn holes_are_reported_and_skipped_by_sparse_copy() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let volume = Volume::create(cluster, "sparse", SIZE, &NODES)?;
        let export = export_of("sparse", volume.attach_socket()?)?;
        let written = clients::check_holes(&export)?;
        let read = || -> anyhow::Result<u64> {
            // Counters are reported once per second.
            std::thread::sleep(Duration::from_secs(3));
            Ok(volume.attachment(CLIENT)?.counters.read_bytes)
        };
        let before = read()?;
        clients::copy_sparse(&export, &cluster.scratch())?;
        let copied = read()? - before;
        println!("{written} bytes written, {copied} read to copy {SIZE}");
        ensure!(
            (written..SIZE / 16).contains(&copied),
            "{copied} bytes were read to copy {written} of {SIZE}"
        );
        volume.detach(CLIENT)?;
        volume.check_replicas_identical()
    })
}

#[test]
fn read_only_attachment_reads_earlier_data_and_rejects_writes() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let volume = Volume::create(cluster, "image", SIZE, &NODES)?;
        let export = export_of("image", volume.attach_socket()?)?;
        let pattern = ["-f", "raw", "-c", "write -P 0x42 1M 64k", "-c", "flush"];
        clients::run_ok("qemu-io", &[&pattern[..], &[&export.uri()]].concat())?;
        volume.detach(CLIENT)?;

        // Attach on a storage node that has no replica of the volume.
        let spec = AttachmentSpec {
            read_only: true,
            ..volume::attachment_spec("s3", "socket", false)
        };
        cluster.run(cluster.client().send(calls::attach("image", &spec)))?;
        let export = export_of("image", volume.medium(&volume.wait_attached("s3")?)?)?;
        let pattern = ["-r", "-f", "raw", "-c", "read -P 0x42 1M 64k"];
        clients::run_ok("qemu-io", &[&pattern[..], &[&export.uri()]].concat())?;
        clients::check_read_only(&export)?;
        volume.detach("s3")?;
        volume.check_replicas_identical()
    })
}

/// Checks that every replica releases the space that is discarded on the device.
fn check_discard(volume: Volume<'_>, device: &str) -> anyhow::Result<()> {
    let target = format!("of={device}");
    clients::run_ok(
        "dd",
        &["if=/dev/urandom", &target, "bs=1M", "count=64", "oflag=direct"],
    )?;
    let used = || -> anyhow::Result<Vec<u64>> {
        let of = |node: &&str| Ok(fs::metadata(volume.files(node)?.0)?.blocks() * 512);
        NODES.iter().map(of).collect()
    };
    let before = used()?;
    ensure!(
        before.iter().all(|bytes| *bytes >= 64 << 20),
        "64 MiB were written, but the replicas use {before:?} bytes"
    );
    clients::check_discard(device)?;
    let after = used()?;
    ensure!(
        after.iter().all(|bytes| *bytes < 1 << 20),
        "the whole device was discarded, but the replicas still use {after:?} bytes"
    );
    Ok(())
}

#[test]
fn file_systems_work_on_replicated_volume_device() -> anyhow::Result<()> {
    if let Err(reason) = clients::has_devices() {
        stor_tests::skip::skipped("file_systems_work_on_replicated_volume_device", reason);
        return Ok(());
    }
    cluster::with(|cluster| {
        run_all(["ext4", "xfs", "fio", "discard"], |name| {
            // XFS needs at least 300 MiB.
            let volume = Volume::create(cluster, name, 5 * SIZE, &NODES)?;
            let device = volume.attach(CLIENT, "fuse", false)?.device;
            let scratch = cluster.scratch();
            match name {
                "fio" => clients::check_device_fio(&device, 32, &scratch),
                "discard" => check_discard(volume, &device),
                kind => clients::check_file_system(kind, &device, &scratch),
            }
            .with_context(|| name.to_owned())?;
            volume.detach(CLIENT)?;
            volume.check_replicas_identical()
        })
    })
}
