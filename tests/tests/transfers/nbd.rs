//! Imports from NBD exports, which `qemu-nbd` serves.

use std::fs::{self, File};
use std::net::TcpStream;
use std::process::Child;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use stor_tests::block::{self, BLOCK};
use stor_tests::cluster::{self, CLIENT, Cluster};
use stor_tests::history::History;
use stor_tests::relay::Relay;
use stor_tests::volume::Volume;
use stor_tests::writer::{OnLoss, Writer};
use stor_tests::{skip, wait};

use super::{command, create_image, refused, shell};
use crate::backups::{MIB, check_replicas, digest, wait_until_done};

const SLOTS: usize = 8192;

pub(crate) struct Server(Child);

impl Server {
    /// Serves `disk.raw` at `rate` bytes per second, where 0 is no limit.
    pub(crate) fn start(cluster: &Cluster, rate: u64) -> anyhow::Result<Self> {
        let arguments = format!(
            "--read-only --persistent --shared=0 --bind 127.0.0.1 --port {} --object throttle-group,id=slow,x-bps-total={rate} \
             --image-opts driver=throttle,throttle-group=slow,file.driver=raw,file.file.filename=disk.raw",
            cluster.spare_port(0)
        );
        let server = Self(command(cluster, "qemu-nbd").args(arguments.split(' ')).spawn()?);
        wait::until(wait::LONG, "qemu-nbd listens", || {
            Ok(TcpStream::connect(address(cluster)).is_ok())
        })?;
        Ok(server)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        _ = self.0.kill();
        _ = self.0.wait();
    }
}

pub(crate) fn address(cluster: &Cluster) -> String {
    format!("127.0.0.1:{}", cluster.spare_port(0))
}

pub(crate) fn with_qemu(test: fn(&Cluster) -> anyhow::Result<()>) -> anyhow::Result<()> {
    if std::process::Command::new("qemu-nbd")
        .arg("--version")
        .output()
        .is_err()
    {
        skip::skipped("imports from NBD", "qemu-nbd is not installed");
        return Ok(());
    }
    cluster::with(|cluster| test(cluster))
}

#[test]
fn sparse_export_is_imported_byte_for_byte_and_bad_urls_change_nothing() -> anyhow::Result<()> {
    with_qemu(|cluster| {
        let import = format!("storctl volume import db nbd://{}", address(cluster));
        refused(cluster, &import, "refused")?;
        create_image(cluster, "disk.raw", 200 * MIB)?;
        let _server = Server::start(cluster, 0)?;
        refused(cluster, &format!("{import}/other"), "other")?;
        refused(cluster, &format!("{import} --size 100Mi"), "larger")?;
        refused(cluster, &import.replace("nbd:", "nbds:"), "TLS")?;
        shell(cluster, "storctl token create op --role operator --file op")?;
        refused(
            cluster,
            &format!("{import} --token-file op"),
            "requires the role admin",
        )?;
        ensure!(cluster.storctl_line("volume list -o name")?.is_empty());

        shell(cluster, &import)?;
        check_replicas(cluster, "db", digest(&cluster.scratch().join("disk.raw"))?)?;
        let replicas = Volume::of(cluster, "db").get()?.replicas;
        ensure!(
            replicas.iter().all(|replica| replica.allocated_bytes < 8 * MIB),
            "{replicas:?}"
        );
        Ok(())
    })
}

#[test]
fn writer_loses_nothing_while_the_export_hangs_vanishes_and_shrinks() -> anyhow::Result<()> {
    with_qemu(|cluster| {
        let (path, mut history, mut image) = (
            cluster.scratch().join("disk.raw"),
            History::new(0, SLOTS),
            Vec::new(),
        );
        for slot in history.slots() {
            let number = history.send(slot)?;
            image.extend(block::fill(slot, number));
            history.acknowledged(slot, number)?;
        }
        fs::write(&path, &image)?;
        let server = Server::start(cluster, MIB)?;
        let relay = Relay::start(address(cluster).parse()?)?;
        shell(
            cluster,
            &format!("storctl volume import db nbd://{} --background", relay.address()),
        )?;
        let volume = Volume::of(cluster, "db");
        let job = volume.get()?.fill.context("the volume is already full")?.job;
        let medium = volume.attach_socket()?;
        let writer = Writer::resume(&medium, OnLoss::Fail, history)?;
        writer.wait_for(20)?;
        let wait_for_reason = |expected| {
            wait::that(wait::LONG, expected, || {
                let status = cluster.storctl_line("status -o json")?;
                Ok(if status.contains(expected) {
                    Ok(())
                } else {
                    Err(status)
                })
            })
        };

        relay.set_hung(true);
        wait_for_reason("does not respond")?;
        writer.check_suspended(Duration::from_secs(3))?;
        drop(server);
        File::options()
            .write(true)
            .open(&path)?
            .set_len((SLOTS * BLOCK / 2) as u64)?;
        let server = Server::start(cluster, 0)?;
        relay.set_hung(false);
        wait_for_reason("when the import began")?;
        drop(server);

        fs::write(&path, &image)?;
        let _server = Server::start(cluster, 0)?;
        wait_until_done(cluster, &job)?;
        writer.wait_for(20)?;
        volume.verify_and_detach(CLIENT, &medium, writer.stop()?)
    })
}
