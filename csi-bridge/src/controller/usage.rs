//! The volume properties that record how Kubernetes uses a volume. After a site failover, they are all that is
//! known of its PersistentVolume. See [`stor_api::kubernetes`].

use std::collections::{BTreeMap, BTreeSet};

use stor_api::kubernetes::{ACCESS_MODES, BLOCK, FILE_SYSTEM, MOUNT_OPTIONS, UNKNOWN};
use stor_api::name;
use stor_api::objects::{Volume, VolumeChange};
use stor_proto::csi;
use stor_proto::csi::volume_capability::access_mode::Mode;

use super::Controller;
use crate::fields;
use crate::volume_capability::Access;

/// Describes the capabilities of a volume. An empty value stands for an absent property.
pub(super) fn properties(
    capabilities: &[csi::VolumeCapability],
    class_options: Option<&String>,
) -> BTreeMap<String, String> {
    let mount = Access::of(capabilities.first())
        .ok()
        .and_then(|access| access.mount);
    let modes = capabilities.iter().filter_map(|one| one.access_mode);
    let modes: BTreeSet<_> = modes.map(|one| access_mode(one.mode())).collect();
    let options = mount
        .iter()
        .flat_map(|mount| class_options.into_iter().chain(&mount.flags));
    let options = options.map(String::as_str).collect::<Vec<_>>().join(",");
    let mut properties = BTreeMap::from([
        (
            FILE_SYSTEM.to_owned(),
            mount.map_or(BLOCK, |mount| mount.kind).to_owned(),
        ),
        (ACCESS_MODES.to_owned(), Vec::from_iter(modes).join(",")),
        (MOUNT_OPTIONS.to_owned(), options),
    ]);
    if name::check_properties(&properties).is_err() {
        properties.insert(MOUNT_OPTIONS.to_owned(), UNKNOWN.to_owned());
    }
    properties
}

fn access_mode(mode: Mode) -> &'static str {
    match mode {
        Mode::Unknown | Mode::SingleNodeWriter | Mode::SingleNodeMultiWriter => "ReadWriteOnce",
        Mode::SingleNodeSingleWriter => "ReadWriteOncePod",
        Mode::SingleNodeReaderOnly | Mode::MultiNodeReaderOnly => "ReadOnlyMany",
        Mode::MultiNodeSingleWriter | Mode::MultiNodeMultiWriter => "ReadWriteMany",
    }
}

/// The properties in which an attach request differs from what is recorded.
fn changes(
    recorded: &BTreeMap<String, String>,
    request: &csi::ControllerPublishVolumeRequest,
) -> BTreeMap<String, String> {
    let class_options = request.volume_context.get(fields::MOUNT_OPTIONS);
    let mut changes = properties(request.volume_capability.as_slice(), class_options);
    changes.retain(|key, value| match recorded.get(key) {
        // The request has only one of the claim's modes.
        Some(modes) if key == ACCESS_MODES => !modes.split(',').any(|mode| mode == value),
        Some(old) => old != value,
        None => !value.is_empty(),
    });
    changes
}

impl Controller {
    /// Updates the properties of a volume that was bound statically or edited, or that lacks some of them. A
    /// failure does not keep the pod from starting.
    pub(super) async fn record_usage(&self, volume: &Volume, request: &csi::ControllerPublishVolumeRequest) {
        let changes = changes(&volume.properties, request);
        if changes.is_empty() {
            return;
        }
        let change = VolumeChange {
            properties: Some(changes),
            ..VolumeChange::default()
        };
        if let Err(error) = self.change(&volume.name, &change).await {
            tracing::warn!(volume = volume.name, %error, "cannot record the file system and access mode");
        }
    }
}

#[cfg(test)]
mod tests {
    use csi::volume_capability::{AccessMode, AccessType, BlockVolume, MountVolume};

    use super::*;

    fn xfs(mode: Mode) -> csi::VolumeCapability {
        let mount = MountVolume {
            fs_type: "xfs".into(),
            mount_flags: vec!["noatime".into()],
            ..MountVolume::default()
        };
        csi::VolumeCapability {
            access_mode: Some(AccessMode { mode: mode.into() }),
            access_type: Some(AccessType::Mount(mount)),
        }
    }

    #[test]
    fn attach_records_only_what_differs_from_the_creation() {
        let all = [Mode::SingleNodeMultiWriter, Mode::MultiNodeMultiWriter].map(xfs);
        let recorded = properties(&all, None);
        assert_eq!(
            recorded.values().collect::<Vec<_>>(),
            ["ReadWriteMany,ReadWriteOnce", "xfs", "noatime"]
        );
        let changed = |capability| {
            let request = csi::ControllerPublishVolumeRequest {
                volume_capability: Some(capability),
                ..Default::default()
            };
            changes(&recorded, &request).into_values().collect::<Vec<_>>()
        };
        assert_eq!(changed(xfs(Mode::MultiNodeMultiWriter)).first(), None);
        let mut block = xfs(Mode::SingleNodeSingleWriter);
        block.access_type = Some(AccessType::Block(BlockVolume {}));
        assert_eq!(changed(block), ["ReadWriteOncePod", BLOCK, ""]);
        assert_eq!(properties(&all, Some(&"o".repeat(256)))[MOUNT_OPTIONS], UNKNOWN);
    }
}
