//! Reset of a diskless node: removal of its idle engines, its devices and its state.
//!
//! The state of a node with pools is never removed, because it records which replicas must not be created
//! again. Neither is that of a node with a volume in use.

use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;

use thiserror::Error;

use super::inventory::{Inventory, InventoryError};
use crate::attach::device::DeviceError;
use crate::attach::idle;
use crate::attach::kernel::KernelDevices;
use crate::state_dir::{Paths, StateDir, StateDirError};

/// Time limit for inspecting or removing all devices. A call on a device whose engine hangs never returns.
const DEVICE_TIMEOUT: Duration = Duration::from_mins(2);

/// Why a node's state was not removed.
#[derive(Debug, Error)]
pub enum ResetError {
    /// A satellite runs on the directory.
    #[error("a satellite is running on {}; stop it first", .0.display())]
    Running(PathBuf),
    /// The node has pools.
    #[error(
        "cannot discard the state of node {node}, because it has pool {pool}; delete the pool first, while the \
         satellite is connected to its cluster: storctl pool delete {pool} --node {node}"
    )]
    Pool {
        /// The node's name.
        node: String,
        /// One of its pools.
        pool: String,
    },
    /// A volume is in use.
    #[error("cannot discard the state of node {node} while a volume is in use ({users}); stop its users")]
    InUse {
        /// The node's name.
        node: String,
        /// The device and its users.
        users: String,
    },
    /// A device or an engine cannot be inspected or removed.
    #[error("cannot remove the node's devices: {0}; if this persists, reboot the machine")]
    Device(String),
    /// See [`InventoryError`].
    #[error(transparent)]
    Inventory(#[from] InventoryError),
    /// See [`StateDirError`].
    #[error(transparent)]
    StateDir(#[from] StateDirError),
}

impl ResetError {
    /// Whether a later attempt succeeds once the satellite or a user has stopped.
    pub fn is_busy(&self) -> bool {
        matches!(self, Self::Running(_) | Self::InUse { .. })
    }
}

/// Removes the state in `state_dir`, and the directory if it is then empty. Returns the name of the node, or
/// `None` if the directory holds no state. Blocks.
pub fn reset(state_dir: &Path, device_dir: &Path) -> Result<Option<String>, ResetError> {
    let state = match StateDir::open_existing(state_dir) {
        Ok(Some(state)) => state,
        Ok(None) => return Ok(None),
        Err(StateDirError::InUse { path, .. }) => return Err(ResetError::Running(path)),
        Err(error) => return Err(error.into()),
    };
    let paths = state.paths().clone();
    remove_devices(&paths, device_dir)?;
    state.remove()?;
    // A directory that holds other files, or is a mount point, stays.
    drop(std::fs::remove_dir(paths.root()));
    Ok(Some(paths.node().to_owned()))
}

/// Checks that the state could be removed now. Blocks.
pub(super) fn check(paths: &Paths, device_dir: &Path) -> Result<(), ResetError> {
    on_devices(paths, device_dir, idle::check)
}

/// Removes the engines and devices, after which the state may be removed. Blocks.
pub(super) fn remove_devices(paths: &Paths, device_dir: &Path) -> Result<(), ResetError> {
    on_devices(paths, device_dir, idle::remove)
}

/// Runs `work` with a time limit, unless the node has pools.
fn on_devices(
    paths: &Paths,
    device_dir: &Path,
    work: fn(&Paths, &KernelDevices) -> Result<(), DeviceError>,
) -> Result<(), ResetError> {
    let node = paths.node().to_owned();
    if let Some((pool, _)) = Inventory::load(&paths.inventory())?.pools().next() {
        let pool = pool.clone();
        return Err(ResetError::Pool { node, pool });
    }
    let (sender, result) = mpsc::sync_channel(1);
    let (paths, device_dir) = (paths.clone(), device_dir.to_owned());
    std::thread::Builder::new()
        .spawn(move || sender.send(work(&paths, &KernelDevices::new(paths.clone(), device_dir))))
        .map_err(|error| ResetError::Device(error.to_string()))?;
    match result.recv_timeout(DEVICE_TIMEOUT) {
        Ok(Ok(())) => Ok(()),
        Ok(Err(DeviceError::Busy(users))) => Err(ResetError::InUse { node, users }),
        Ok(Err(error)) => Err(ResetError::Device(error.to_string())),
        Err(_) => Err(ResetError::Device(format!(
            "no result within {} s",
            DEVICE_TIMEOUT.as_secs()
        ))),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use stor_satellite_storage::pool::{Kind, PoolSpec};

    use super::*;
    use crate::agent::inventory::{InventoryChange, PoolRecord};

    #[test]
    fn reset_removes_only_the_state_of_a_stopped_node() {
        let dir = tempfile::tempdir().unwrap();
        let (root, devices) = (dir.path().join("state"), dir.path().join("dev"));
        assert_eq!(reset(&root, &devices).unwrap(), None);
        assert!(!root.exists());

        let state = StateDir::open(&root, "k1").unwrap();
        let paths = state.paths().clone();
        paths
            .create_engine_dirs(stor_replication::ids::VolumeId::default())
            .unwrap();
        fs::create_dir(paths.keys()).unwrap();
        let key = paths.keys().join("db.key");
        let orphan = paths.loop_record(stor_replication::ids::VolumeId(uuid::Uuid::from_u128(1)));
        for file in [
            &key,
            &orphan,
            &paths.identity(),
            &paths.desired(),
            &paths.timeline(),
        ] {
            fs::write(file, "x").unwrap();
        }
        std::assert_matches!(reset(&root, &devices), Err(ResetError::Running(_)));
        drop(state);
        assert_eq!(reset(&root, &devices).unwrap().as_deref(), Some("k1"));
        assert!(key.exists());
        assert_eq!(fs::read_dir(&root).unwrap().count(), 1);
    }

    #[test]
    fn state_with_a_pool_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let paths = StateDir::open(dir.path(), "s1").unwrap().paths().clone();
        let pool = PoolSpec {
            name: "main".into(),
            path: dir.path().join("pool"),
            kind: Kind::File,
        };
        let change = InventoryChange::Pool("main".into(), PoolRecord::from_spec(&pool, 1));
        let mut inventory = Inventory::load(&paths.inventory()).unwrap();
        inventory.change([change]).unwrap();
        let error = reset(dir.path(), &dir.path().join("dev")).unwrap_err();
        assert!(matches!(error, ResetError::Pool { .. }) && !error.is_busy());
        assert!(paths.inventory().exists());
    }
}
