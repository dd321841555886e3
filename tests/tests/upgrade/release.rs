//! The documented upgrade of a cluster that runs the real programs of the previous release.

use std::env::var_os;
use std::path::PathBuf;

use anyhow::ensure;
use stor_api::objects::ChecksumState;
use stor_tests::cluster::{self, CLIENT, CONTROLLERS, Cluster, STORAGE, Setup};
use stor_tests::volume::Volume;
use stor_tests::wait;
use stor_tests::writer::Writer;

use super::{Load, device_name, wait_outdated};
use crate::checksums::log;
use crate::security::api_certificate;

/// The release that `tests/build-release` builds.
const PREVIOUS: &str = "0.5.0";
/// Environment variable that names the directory with the programs, in a subdirectory for the version.
const RELEASES_VAR: &str = "STOR_TESTS_RELEASES";

/// The directory with the programs of the previous release.
pub(crate) fn programs() -> anyhow::Result<PathBuf> {
    let cache = || PathBuf::from(var_os("HOME").unwrap_or_default()).join(".cache/stor/releases");
    let programs = var_os(RELEASES_VAR)
        .map_or_else(cache, PathBuf::from)
        .join(PREVIOUS);
    ensure!(
        programs.join("stor-satellite").exists(),
        "the programs of release {PREVIOUS} are not in {}; run tests/build-release",
        programs.display()
    );
    Ok(programs)
}

/// The steps of a rolling upgrade, in a cluster whose diskless node has one volume attached.
pub(crate) struct Upgrade<'a> {
    cluster: &'a Cluster,
    volume: Volume<'a>,
    writer: &'a Writer,
    /// The process ID of the release's engine.
    first_engine: i32,
}

impl<'a> Upgrade<'a> {
    /// Installs this build. The daemons keep running the release.
    pub(crate) fn start(
        cluster: &'a Cluster,
        volume: Volume<'a>,
        writer: &'a Writer,
    ) -> anyhow::Result<Self> {
        cluster.install_this_build()?;
        Ok(Self {
            cluster,
            volume,
            writer,
            first_engine: volume.engine(CLIENT)?,
        })
    }

    /// Restarts daemons one at a time. The writer must make progress while each of them is down.
    pub(crate) fn restart(&self, daemons: &[&str]) -> anyhow::Result<()> {
        let cluster = self.cluster;
        for daemon in daemons {
            cluster.terminate(daemon)?;
            self.writer.wait_for(100)?;
            cluster.start_one(daemon, &[])?;
            if CONTROLLERS.contains(daemon) {
                let client = cluster.client_of(daemon)?;
                wait::until(wait::LONG, &format!("{daemon} responds"), || {
                    Ok(cluster.run(client.status()).is_ok())
                })?;
            }
            self.volume.wait_in_sync()?;
            cluster.wait_healthy()?;
        }
        Ok(())
    }

    /// Waits until the codes of the notices about version skew are exactly these.
    pub(crate) fn wait_skew(&self, expected: &[&str]) -> anyhow::Result<()> {
        wait::that(wait::LONG, &format!("the status has {expected:?}"), || {
            let status = self.cluster.status()?;
            let checks = status.map_or_default(|status| status.checks);
            let codes = checks.iter().map(|check| check.code.as_str());
            let codes: Vec<_> = codes
                .filter(|code| code.ends_with("_SKEW") || code.ends_with("_OUTDATED"))
                .collect();
            Ok(if codes == expected {
                Ok(())
            } else {
                Err(format!("{checks:?}"))
            })
        })
    }

    /// Restarts the last satellite, that of the diskless node. Then upgrades the engine, rolls it back, and
    /// upgrades it again.
    pub(crate) fn finish(self) -> anyhow::Result<()> {
        let Self { cluster, volume, .. } = self;
        self.restart(&[CLIENT])?;
        self.wait_skew(&["ENGINES_OUTDATED"])?;
        ensure!(
            volume.engine(CLIENT)? == self.first_engine,
            "the engine did not survive its satellite"
        );
        volume.wait_checksums("has kept them", |status| status.state == ChecksumState::On)?;
        for (command, outdated) in [
            ("upgrade --soak 1s", 0),
            ("rollback", 1),
            ("upgrade --soak 1s", 0),
        ] {
            wait_outdated(cluster, 1 - outdated)?;
            cluster.storctl_line("engine list")?;
            cluster.storctl_line(&format!("engine {command}"))?;
            wait_outdated(cluster, outdated)?;
            self.writer.wait_for(100)?;
        }
        self.wait_skew(&[])?;
        cluster.wait_healthy()?;
        volume.check_scrub_is_clean()
    }
}

#[test]
fn cluster_is_upgraded_without_a_failed_request() -> anyhow::Result<()> {
    cluster::with_programs(Setup::THREE_CONTROLLERS, &programs()?, |cluster| {
        let name = device_name();
        let Some(load) = Load::start(cluster, &name)? else {
            return Ok(());
        };
        let upgrade = Upgrade::start(cluster, load.volume, &load.writer)?;
        let freeze = format!("snapshot create {name} --freeze");
        cluster.storctl_line(&freeze)?;

        upgrade.restart(&["c1"])?;
        cluster.storctl_line("controller transfer-leader c1")?;
        upgrade.wait_skew(&["CONTROLLER_VERSION_SKEW", "SATELLITE_VERSION_SKEW"])?;
        cluster.wait_healthy()?;
        cluster.storctl_line("status")?;
        cluster.storctl_line(&format!(
            "schedule create daily --cron @daily --keep 1 --volume {name} --freeze"
        ))?;
        upgrade.restart(&["c2", "c3"])?;
        upgrade.wait_skew(&["SATELLITE_VERSION_SKEW"])?;

        upgrade.restart(&STORAGE)?;
        cluster.storctl_line(&freeze)?;
        upgrade.finish()?;
        load.finish()
    })
}

#[test]
fn released_clients_work_beside_an_api_certificate() -> anyhow::Result<()> {
    let programs = programs()?;
    cluster::with(|cluster| {
        api_certificate::install(cluster)?;
        api_certificate::check_pinning_client(cluster, &programs)
    })
}

#[test]
fn downgraded_satellite_opens_a_replica_with_a_checksum_log() -> anyhow::Result<()> {
    let programs = programs()?;
    cluster::with(|cluster| {
        let volume = Volume::create(cluster, "db1", log::SIZE, &["s1"])?;
        ensure!(log::write_scattered(volume, 1)?, "no log was written");
        cluster.terminate("s1")?;
        cluster.install(&programs)?;
        cluster.start_again(&["s1"])?;
        wait::until(wait::LONG, "the leader knows its version", || {
            let version = cluster.run(cluster.client().node("s1"))?.version;
            Ok(version.is_some_and(|version| version == PREVIOUS))
        })?;
        // Only now has the start script surely run the program.
        cluster.install_this_build()?;
        volume.wait_in_sync()?;
        ensure!(log::unreadable(volume, 1)?.is_empty());
        volume.check_scrub_is_clean()
    })
}
