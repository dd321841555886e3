//! The access type and access mode of a claim.

use stor_proto::csi;
use stor_proto::csi::volume_capability::access_mode::Mode;
use stor_proto::csi::volume_capability::{AccessMode, AccessType, BlockVolume, MountVolume};

/// A PersistentVolumeClaim's `volumeMode` and `accessModes`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Access {
    /// The file system type, or `None` for a block device.
    pub file_system: Option<&'static str>,
    /// The CSI access mode to which Kubernetes translates `accessModes`.
    pub mode: Mode,
    /// `mountOptions`.
    pub options: &'static [&'static str],
}

impl Access {
    /// ReadWriteOnce, as a file system.
    pub fn files(kind: &'static str) -> Self {
        Self {
            file_system: Some(kind),
            mode: Mode::SingleNodeMultiWriter,
            options: &[],
        }
    }

    /// ReadWriteOnce, as a block device.
    pub fn block() -> Self {
        Self {
            file_system: None,
            mode: Mode::SingleNodeMultiWriter,
            options: &[],
        }
    }

    /// Returns this access with a different mode.
    #[must_use]
    pub fn mode(self, mode: Mode) -> Self {
        Self { mode, ..self }
    }

    /// Returns this access with the given mount options.
    #[must_use]
    pub fn options(self, options: &'static [&'static str]) -> Self {
        Self { options, ..self }
    }

    /// Converts this access to a CSI volume capability.
    pub fn capability(self) -> csi::VolumeCapability {
        let access_type = match self.file_system {
            None => AccessType::Block(BlockVolume {}),
            Some(kind) => AccessType::Mount(MountVolume {
                fs_type: kind.to_owned(),
                mount_flags: self.options.iter().map(|option| (*option).to_owned()).collect(),
                ..MountVolume::default()
            }),
        };
        csi::VolumeCapability {
            access_mode: Some(AccessMode {
                mode: self.mode.into(),
            }),
            access_type: Some(access_type),
        }
    }
}
