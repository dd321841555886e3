//! The documented upgrade of a cluster that runs the real programs of a release.

use std::env::var_os;
use std::fs;
use std::path::PathBuf;

use anyhow::ensure;
use stor_api::objects::{ChecksumState, ReplicaState};
use stor_catalogue::feature_version;
use stor_proto::Features;
use stor_tests::cluster::{self, CLIENT, CONTROLLERS, Cluster, STORAGE};
use stor_tests::volume::Volume;
use stor_tests::{maps, wait};

use super::{Load, device_name, wait_outdated};
use crate::certificate;
use crate::checksums::log;

/// Environment variable that names the directory with the programs, in a subdirectory for each version.
const RELEASES_VAR: &str = "STOR_TESTS_RELEASES";

/// What the programs of a release announce about themselves.
struct Release {
    version: &'static str,
    /// The version that they print and report.
    reported_version: &'static str,
    feature_version: u32,
    satellite_features: u64,
}

impl Release {
    /// The notices about its controllers and its satellites. This build has the version number of the last
    /// release until the next one, so there may be none.
    fn skew(&self) -> (Option<&'static str>, Option<&'static str>) {
        let is_older = self.reported_version != env!("CARGO_PKG_VERSION");
        (
            (is_older || self.feature_version != feature_version::NEWEST)
                .then_some("CONTROLLER_VERSION_SKEW"),
            (is_older || self.satellite_features != Features::SUPPORTED.bits())
                .then_some("SATELLITE_VERSION_SKEW"),
        )
    }
}

/// Waits until the codes of the notices about version skew are exactly these.
fn wait_skew(cluster: &Cluster, expected: &[&str]) -> anyhow::Result<()> {
    wait::that(wait::LONG, &format!("the status has {expected:?}"), || {
        let checks = cluster.status()?.map(|status| status.checks).unwrap_or_default();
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

#[test]
fn cluster_of_0_1_0_is_upgraded_without_a_failed_request() -> anyhow::Result<()> {
    upgrade(&Release {
        version: "0.1.0",
        reported_version: "0.1.0",
        feature_version: feature_version::PERSISTENT_MISMATCHES,
        satellite_features: 0,
    })
}

#[test]
fn cluster_of_0_2_0_is_upgraded_without_a_failed_request() -> anyhow::Result<()> {
    upgrade(&Release {
        version: "0.2.0",
        reported_version: "0.2.0",
        feature_version: feature_version::ANNOTATIONS,
        satellite_features: 0x3_ff01,
    })
}

#[test]
fn cluster_of_0_3_0_is_upgraded_without_a_failed_request() -> anyhow::Result<()> {
    upgrade(&Release {
        version: "0.3.0",
        reported_version: "0.2.0",
        feature_version: feature_version::TEAMS,
        satellite_features: 0x70f_ff01,
    })
}

#[test]
fn cluster_of_0_4_0_is_upgraded_without_a_failed_request() -> anyhow::Result<()> {
    upgrade(&Release {
        version: "0.4.0",
        reported_version: "0.4.0",
        feature_version: feature_version::ADOPTED_KEYS,
        satellite_features: 0xf0f_ff01,
    })
}

#[test]
fn released_clients_work_beside_an_api_certificate() -> anyhow::Result<()> {
    let releases = [
        programs("0.1.0")?,
        programs("0.2.0")?,
        programs("0.3.0")?,
        programs("0.4.0")?,
    ];
    cluster::with(|cluster| {
        certificate::install(cluster)?;
        releases
            .iter()
            .try_for_each(|programs| certificate::check_pinning_client(cluster, programs))
    })
}

fn upgrade(release: &Release) -> anyhow::Result<()> {
    let version = release.version;
    let (controller_skew, satellite_skew) = release.skew();
    let features = Features::shared_with(release.satellite_features);
    let can_upgrade_engines = features.contains(Features::ENGINE_CHANGES);
    let programs = programs(version)?;
    // Until the satellite changes after a release, it may be the same file, and no engine would be outdated.
    let is_same_build =
        fs::read(programs.join("stor-satellite"))? == fs::read(cluster::built("stor-satellite")?)?;
    let build_id = is_same_build.then_some(("STOR_TEST_BUILD_ID", "new"));
    cluster::with_programs(&programs, |cluster| {
        let name = device_name();
        let Some(load) = Load::start(cluster, &name)? else {
            return Ok(());
        };
        let first_engine = load.volume.engine(CLIENT)?;
        let restart = |daemon: &str| {
            cluster.terminate(daemon)?;
            load.writer.wait_for(100)?;
            cluster.start_one(daemon, build_id.as_slice())?;
            if CONTROLLERS.contains(&daemon) {
                let client = cluster.client_of(daemon)?;
                wait::until(wait::LONG, &format!("{daemon} responds"), || {
                    Ok(cluster.run(client.status()).is_ok())
                })?;
            }
            load.volume.wait_in_sync()?;
            cluster.wait_healthy()
        };
        // A release that can freeze must do so at every step. An older one must refuse.
        let try_freeze = |line: &str, status, refusal: &str| {
            if features.contains(Features::FREEZE) {
                cluster.storctl_line(line)?;
            } else {
                ensure!(cluster.storctl_exits(line, status)?.contains(refusal));
            }
            anyhow::Ok(())
        };
        cluster.install_this_build()?;
        let freeze = format!("snapshot create {name} --freeze");
        try_freeze(&freeze, 2, "freeze")?;

        restart("c1")?;
        cluster.storctl_line("controller transfer-leader c1")?;
        wait_skew(
            cluster,
            &[controller_skew.as_slice(), satellite_skew.as_slice()].concat(),
        )?;
        cluster.wait_healthy()?;
        cluster.storctl_line("status")?;
        if !can_upgrade_engines {
            ensure!(
                cluster
                    .storctl_exits("engine upgrade", 4)?
                    .contains("until every controller is upgraded")
            );
        }
        let schedule = format!("schedule create daily --cron @daily --keep 1 --volume {name} --freeze");
        try_freeze(&schedule, 4, "until every controller is upgraded")?;
        CONTROLLERS.into_iter().skip(1).try_for_each(restart)?;
        wait_skew(cluster, satellite_skew.as_slice())?;

        STORAGE.into_iter().try_for_each(restart)?;
        if !can_upgrade_engines {
            ensure!(
                cluster
                    .storctl_exits("engine upgrade", 0)?
                    .contains("the satellite of node k1 is too old")
            );
        }
        try_freeze(&freeze, 4, "too old to freeze")?;
        restart(CLIENT)?;
        wait_skew(cluster, &["ENGINES_OUTDATED"])?;
        ensure!(
            load.volume.engine(CLIENT)? == first_engine,
            "the engine did not survive its satellite"
        );

        if features.contains(Features::CHECKSUMS) {
            load.volume
                .wait_checksums("has kept them", |status| status.state == ChecksumState::On)?;
        } else {
            cluster.storctl_line(&format!("volume set {name} --checksums on"))?;
            load.volume.wait_checksums("waits for its engine", |status| {
                status.reason.contains("engine on node k1 is too old")
            })?;
        }
        for (command, outdated) in [
            ("upgrade --soak 1s", 0),
            ("rollback", 1),
            ("upgrade --soak 1s", 0),
        ] {
            wait_outdated(cluster, 1 - outdated)?;
            cluster.storctl_line("engine list")?;
            cluster.storctl_line(&format!("engine {command}"))?;
            wait_outdated(cluster, outdated)?;
            load.writer.wait_for(100)?;
        }
        wait_skew(cluster, &[])?;
        cluster.wait_healthy()?;
        load.volume.check_scrub_is_clean()?;
        load.finish()
    })
}

/// The directory with the programs of a release.
pub(super) fn programs(version: &str) -> anyhow::Result<PathBuf> {
    let cache = || PathBuf::from(var_os("HOME").unwrap_or_default()).join(".cache/stor/releases");
    let programs = var_os(RELEASES_VAR)
        .map_or_else(cache, PathBuf::from)
        .join(version);
    ensure!(
        programs.join("stor-satellite").exists(),
        "the programs of release {version} are not in {}; run tests/build-release",
        programs.display()
    );
    Ok(programs)
}

fn wait_refused(volume: Volume<'_>) -> anyhow::Result<()> {
    wait::until(wait::LONG, "the replica is refused", || {
        let replicas = volume.get()?.replicas;
        Ok(replicas
            .iter()
            .any(|one| one.state == ReplicaState::Failed && one.reason.contains("version")))
    })
}

#[test]
fn checksum_log_waits_for_the_last_satellite_and_0_4_0_opens_it_only_when_it_is_merged() -> anyhow::Result<()>
{
    let programs = programs("0.4.0")?;
    cluster::with(|cluster| {
        let volume = Volume::create(cluster, "db1", log::SIZE, &["s1"])?;
        let restart = |node: &str, is_old: bool| {
            cluster.terminate(node)?;
            if is_old {
                cluster.install(&programs)?;
            }
            cluster.start_again(&[node])?;
            wait::until(wait::LONG, "the leader knows its version", || {
                let version = cluster.run(cluster.client().node(node))?.version;
                Ok(version.is_some_and(|version| (version == "0.4.0") == is_old))
            })?;
            // Only now has the start script surely run the program.
            cluster.install_this_build()
        };
        restart("s2", true)?;
        ensure!(
            !log::write_scattered(volume, 1)?,
            "a log was written beside an old satellite"
        );
        restart("s2", false)?;
        ensure!(log::write_scattered(volume, 2)?, "no log was written");
        restart("s1", true)?;
        wait_refused(volume)?;
        restart("s1", false)?;
        let metadata = volume.files("s1")?.1;
        wait::until(wait::LONG, "the log is merged", || {
            Ok(maps::log_records(&metadata)?.is_empty())
        })?;
        restart("s1", true)?;
        volume.wait_in_sync()?;
        ensure!(log::unreadable(volume, 2)?.is_empty());
        volume.check_scrub_is_clean()
    })
}

#[test]
fn satellite_of_0_2_0_refuses_a_replica_with_checksums() -> anyhow::Result<()> {
    let programs = programs("0.2.0")?;
    cluster::with(|cluster| {
        let volume = Volume::create(cluster, "db1", 8 << 20, &["s1"])?;
        let history = volume.fill_and_detach(64)?;
        cluster.terminate("s1")?;
        cluster.install(&programs)?;
        cluster.start_again(&["s1"])?;
        wait_refused(volume)?;
        cluster.install_this_build()?;
        ensure!(
            cluster
                .storctl_exits("volume create db2 8Mi --checksums on", 4)?
                .contains("node s1 is too old")
        );
        Volume::create(cluster, "db2", 8 << 20, &["s2", "s3"])?
            .wait_checksums("has none", |status| status.state == ChecksumState::Off)?;
        cluster.terminate("s1")?;
        cluster.start_again(&["s1"])?;
        volume.wait_in_sync()?;
        volume.verify_and_detach(CLIENT, &volume.attach_socket()?, history)
    })
}
