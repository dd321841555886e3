//! Devices for LINSTOR clients: the volume properties that request one, and the use that nodes report for it.
//!
//! The catalogue may hold any value for these properties, because older controllers do not validate them. They
//! are therefore checked wherever they are read.

use stor_api::name::linstor::{DRBD_NAME_PROPERTY, FILESYSTEM_PROPERTY, FILESYSTEMS, is_name_of};
use stor_catalogue::volume::Volume;
use stor_proto::satellite::DeviceUse;

use crate::observed::Observations;

/// Whether `key` is one of the properties that describe the device.
pub fn is_property(key: &str) -> bool {
    [DRBD_NAME_PROPERTY, FILESYSTEM_PROPERTY].contains(&key)
}

/// The name of the volume's DRBD link. It must name the volume, or a tenant could claim the link of another one.
pub fn name(volume: &Volume) -> Option<&str> {
    let value = volume.properties.get(DRBD_NAME_PROPERTY)?;
    is_name_of(value, &volume.name).then_some(value)
}

/// The file system to create if the volume has never been used.
pub fn filesystem(volume: &Volume) -> Option<&str> {
    let value = volume.properties.get(FILESYSTEM_PROPERTY)?.as_str();
    (name(volume).is_some() && FILESYSTEMS.contains(&value)).then_some(value)
}

/// The use of the device on `node`, if that is online.
pub fn current_use(volume: &Volume, node: &str, observed: &Observations) -> DeviceUse {
    match observed.node(node) {
        Some(_) => last_use(volume, node, observed),
        None => DeviceUse::Unspecified,
    }
}

/// The use that `node` last reported for its current attachment, however long ago.
pub fn last_use(volume: &Volume, node: &str, observed: &Observations) -> DeviceUse {
    let is_primary = volume.row.owner.as_deref() == Some(node);
    let attachment = volume.user_attachment(node);
    let engine = observed
        .last(node)
        .and_then(|report| report.engines.get(&volume.row.volume));
    let Some((attachment, engine)) = attachment.zip(engine) else {
        return DeviceUse::Unspecified;
    };
    let is_current = match engine.attachment {
        0 => is_primary && engine.epoch == volume.row.view.epoch.0,
        // A promoted secondary keeps its attachment and its device, and reports as a secondary at first.
        number => number == attachment.number,
    };
    if is_current {
        engine.device_use()
    } else {
        DeviceUse::Unspecified
    }
}

/// The attached, online nodes on which the device has this use, sorted by name.
pub(crate) fn nodes_with_use(volume: &Volume, wanted: DeviceUse, observed: &Observations) -> Vec<String> {
    let attached = volume.row.owner.iter().chain(volume.secondaries.keys());
    let matching = attached.filter(|node| current_use(volume, node, observed) == wanted);
    let mut nodes: Vec<String> = matching.cloned().collect();
    nodes.sort_unstable();
    nodes
}
