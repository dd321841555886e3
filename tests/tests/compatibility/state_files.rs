//! State files: each is read by the current code, which then has to write the same bytes.

use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use anyhow::{Context as _, ensure};
use prost::Message as _;
use serde_json::Value;
use stor_api::backup;
use stor_controller::settings::Settings;
use stor_replication::ids::{Epoch, VolumeId};
use stor_satellite::agent::controller_selection::Dialer;
use stor_satellite::agent::inventory::{Inventory, InventoryChange, PoolRecord};
use stor_satellite::agent::timeline::TimelinePin;
use stor_satellite::attach::process;
use stor_satellite::desired::{Store, StoreError};
use stor_satellite::state_dir::StateDir;
use stor_satellite_storage::pool::marker;
use tempfile::{TempDir, tempdir};

use super::fixture::{self, Release};
use super::messages::round_trip;

/// Bytes before the protobuf message in a `desired` file.
const DESIRED_HEADER_LEN: usize = 64;

fn released(release: Release, name: &str) -> anyhow::Result<Vec<u8>> {
    fs::read(release.path("state").join(name)).with_context(|| format!("reading fixture state/{name}"))
}

/// A temporary directory with a copy of the released file `name`.
fn directory_with(release: Release, name: &str) -> anyhow::Result<TempDir> {
    let dir = tempdir()?;
    fs::write(dir.path().join(name), released(release, name)?)?;
    Ok(dir)
}

/// Requires the file `name` in `dir` to equal the released one.
fn is_unchanged(release: Release, dir: &Path, name: &str) -> anyhow::Result<()> {
    let current = fs::read(dir.join(name)).with_context(|| format!("{name} was not written"))?;
    let released = released(release, name)?;
    ensure!(
        current == released,
        "{name} is written differently\nreleased: {}\ncurrent:  {}",
        released.escape_ascii(),
        current.escape_ascii()
    );
    Ok(())
}

#[test]
fn controller_settings() -> anyhow::Result<()> {
    fixture::for_each_release(|release| {
        let (old, new) = (directory_with(release, "controller.json")?, tempdir()?);
        Settings::load(old.path())?.complete(new.path())?;
        is_unchanged(release, new.path(), "controller.json")
    })?;
    round_trip::<Settings>("controller-restoring")
}

#[test]
fn satellite_identity() -> anyhow::Result<()> {
    fixture::for_each_release(|release| {
        let (old, new) = (directory_with(release, "satellite.json")?, tempdir()?);
        StateDir::open(old.path(), "s1")?;
        StateDir::open(new.path(), "s1")?;
        is_unchanged(release, new.path(), "satellite.json")
    })
}

#[test]
fn satellite_inventory() -> anyhow::Result<()> {
    fixture::for_each_release(|release| {
        let dir = directory_with(release, "known.json")?;
        let mut inventory = Inventory::load(&dir.path().join("known.json"))?;
        let (volume, replica) = inventory
            .created_replicas()
            .next()
            .context("no replica was read")?;
        // Only a change is written, so make one and undo it.
        inventory.change([InventoryChange::Deleted(volume, replica)])?;
        inventory.change([InventoryChange::Created(volume, replica)])?;
        is_unchanged(release, dir.path(), "known.json")
    })?;
    // The fields that only thin pools use.
    round_trip::<PoolRecord>("known-pool")
}

#[test]
fn satellite_timeline() -> anyhow::Result<()> {
    fixture::for_each_release(|release| {
        let (old, new) = (directory_with(release, "history.json")?, tempdir()?);
        let record: Value = serde_json::from_slice(&released(release, "history.json")?)?;
        let id = record
            .get("history")
            .and_then(Value::as_str)
            .context("no history")?;
        let generation = record
            .get("generation")
            .and_then(Value::as_u64)
            .context("no generation")?;

        let mut loaded = TimelinePin::load(&old.path().join("history.json"))?;
        ensure!(
            loaded.admit("another", generation).is_err(),
            "the stored timeline was not read"
        );
        loaded.admit(id, generation)?;

        TimelinePin::load(&new.path().join("history.json"))?.admit(id, generation)?;
        is_unchanged(release, new.path(), "history.json")
    })
}

#[test]
fn satellite_controller_list() -> anyhow::Result<()> {
    fixture::for_each_release(|release| {
        let (old, new) = (directory_with(release, "controllers.json")?, tempdir()?);
        let address = Dialer::new(Vec::new(), old.path().join("controllers.json"))
            .choose()
            .route
            .address;
        let mut empty = Dialer::new(Vec::new(), new.path().join("controllers.json"));
        empty
            .session_started(vec![address])
            .context("no address was read")?
            .write();
        is_unchanged(release, new.path(), "controllers.json")
    })
}

#[test]
fn satellite_desired_state() -> anyhow::Result<()> {
    fixture::for_each_release(|release| {
        let gateway = (release >= Release::V0_3).then_some("desired-gateway");
        for name in ["desired-storage", "desired-diskless"].into_iter().chain(gateway) {
            let (old, new) = (directory_with(release, name)?, tempdir()?);
            let loaded = Store::load(&old.path().join(name))?;
            ensure!(loaded.desired().is_some(), "{name} was rejected as damaged");

            let bytes = released(release, name)?;
            let message = bytes.get(DESIRED_HEADER_LEN..).context("the file is truncated")?;
            let message = stor_proto::satellite::Desired::decode(message)?;
            Store::load(&new.path().join(name))?.accept(message, |_| Ok::<(), StoreError>(()))?;
            is_unchanged(release, new.path(), name)?;
        }
        Ok(())
    })
}

/// A restarted satellite reads these about the engines that kept running.
#[test]
fn satellite_engine_files() -> anyhow::Result<()> {
    fixture::for_each_release(|release| {
        let dir = tempdir()?;
        let state = StateDir::open(dir.path(), "k1")?;
        let (paths, volume) = (state.paths(), VolumeId::default());
        let engine = paths.engine(volume);
        fs::create_dir(&engine)?;
        for entry in fs::read_dir(release.path("state/engine"))? {
            let entry = entry?;
            fs::copy(entry.path(), engine.join(entry.file_name()))?;
        }
        ensure!(process::used_epoch(paths, volume) == Epoch(7));
        ensure!(process::is_fenced(paths, volume));
        ensure!(paths.device_label(volume) == format!("{volume}:k1:{}", paths.root().display()));
        let attachment = process::secondary_record(paths, volume).context("the attachment was not read")?;
        ensure!(
            attachment.attachment == 3 && attachment.session > 0,
            "{attachment:?}"
        );

        fs::remove_file(engine.join("epoch"))?;
        process::record_epoch(paths, volume, Epoch(7))?;
        ensure!(fs::read(engine.join("epoch"))? == released(release, "engine/epoch")?);
        Ok(())
    })
}

#[test]
fn fuse_session() -> anyhow::Result<()> {
    round_trip::<stor_transport::fuse::Session>("fuse-session")
}

#[test]
fn pool_marker() -> anyhow::Result<()> {
    fixture::for_each_release(|release| {
        let (old, new) = (directory_with(release, "stor-pool.json")?, tempdir()?);
        let marker = marker::read(old.path())?.context("the marker was not found")?;
        marker::write(new.path(), &marker)?;
        is_unchanged(release, new.path(), "stor-pool.json")
    })
}

#[test]
fn catalogue_backup() -> anyhow::Result<()> {
    fixture::for_each_release(|release| {
        let dir = tempdir()?;
        let (file, database) = (release.path("catalogue.backup"), dir.path().join("catalogue.db"));
        let description = backup::extract(&file, &database)?;
        let mut current = backup::head(&description, &database)?;
        current.extend(fs::read(&database)?);
        ensure!(
            current == fs::read(&file)?,
            "the backup of {description:?} is written differently"
        );
        Ok(())
    })
}

/// sqlx stores the checksum of each applied migration, and a controller does not start if one differs.
#[test]
fn migrations() -> anyhow::Result<()> {
    let mut current = fixture::Names::new();
    for migration in stor_catalogue::MIGRATOR.iter() {
        let mut checksum = String::new();
        for byte in migration.checksum.iter() {
            write!(checksum, "{byte:02x}")?;
        }
        current.insert(format!(
            "{:04} {checksum} {}",
            migration.version, migration.description
        ));
    }
    fixture::for_each_release(|release| release.require_lines("migrations.txt", &current))
}
