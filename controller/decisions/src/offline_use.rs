//! The use of a volume by an attached node that is offline, as the online nodes see it.
//!
//! A node is offline without its satellite, but its engines and guests may keep running. The in-sync replicas hear
//! from the primary's engine, and that engine hears from the secondaries.

use std::time::Duration;

use stor_catalogue::volume::Volume;
use stor_proto::satellite::{DeviceUse, EngineActivity};

use crate::drbd_device::last_use;
use crate::observed::Observations;

/// What an offline node does with a volume.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OfflineUse {
    /// Its engine is gone or cut off.
    Unused,
    /// Its engine runs and writes nothing. Its device was idle, but may have been opened since.
    Idle,
    /// Its engine runs, and its device may be open.
    Running,
    /// Its engine writes to the replicas.
    Writing,
}

/// Returns `None` if the node is online or not attached, or if no online node can tell.
pub fn of(volume: &Volume, node: &str, observed: &Observations) -> Option<OfflineUse> {
    let attachment = volume.user_attachment(node).filter(|_| !observed.online(node))?;
    let row = &volume.row;
    let is_primary = row.owner.as_deref() == Some(node);
    let is_disconnected = (row.owner.as_ref())
        .and_then(|owner| observed.engine(owner, row.volume, row.view.epoch.0))
        .is_some_and(|engine| engine.disconnected_secondaries.contains(&attachment.number));
    Some(match engine_activity(volume, observed)? {
        _ if is_disconnected => OfflineUse::Unused,
        EngineActivity::Unspecified => return None,
        EngineActivity::Silent => OfflineUse::Unused,
        EngineActivity::Running if last_use(volume, node, observed) == DeviceUse::Idle => OfflineUse::Idle,
        EngineActivity::Writing if is_primary => OfflineUse::Writing,
        EngineActivity::Running | EngineActivity::Writing => OfflineUse::Running,
    })
}

/// Whether the device on an offline node may still be in use. Its engine outlives the satellite, so only a user may
/// force its detach.
pub fn may_be_in_use(volume: &Volume, node: &str, observed: &Observations) -> bool {
    observed.is_detach_blocked(node, volume.row.volume)
        || matches!(
            of(volume, node, observed),
            Some(OfflineUse::Running | OfflineUse::Writing)
        )
}

/// Whether a pending detach is completed without its node. `leader_uptime` is how long this controller has led.
pub fn is_detach_abandoned(
    volume: &Volume,
    node: &str,
    observed: &Observations,
    leader_uptime: Duration,
) -> bool {
    observed.is_lost(node, leader_uptime) && !may_be_in_use(volume, node, observed)
}

/// The most that any online, in-sync replica has lately received from an engine.
pub(crate) fn engine_activity(volume: &Volume, observed: &Observations) -> Option<EngineActivity> {
    let row = &volume.row;
    row.in_sync()
        .filter_map(|id| observed.replica(&row.replicas.get(&id)?.node, row.volume, id))
        .map(stor_proto::satellite::ReplicaStatus::engine_activity)
        .max()
}

/// The attached nodes with one of the given uses.
pub(crate) fn nodes(volume: &Volume, uses: &[OfflineUse], observed: &Observations) -> Vec<String> {
    let attached = volume.row.owner.iter().chain(volume.secondaries.keys());
    let matches = |node: &&String| of(volume, node, observed).is_some_and(|found| uses.contains(&found));
    attached.filter(matches).cloned().collect()
}
