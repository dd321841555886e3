//! Parsing and validation of CSI volume capabilities (access type and access mode).

use std::collections::HashMap;

use stor_proto::csi;
use stor_proto::csi::volume_capability::AccessType;
use stor_proto::csi::volume_capability::access_mode::Mode;
use tonic::Status;

use crate::fields::MOUNT_OPTIONS;

/// The file system used when the request names none.
pub(crate) const DEFAULT_FILE_SYSTEM: &str = "ext4";
/// The file systems that the driver can create.
pub(crate) const FILE_SYSTEMS: [&str; 2] = ["ext4", "xfs"];

/// A validated volume capability.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Access {
    /// The file system to mount, or `None` for a raw block volume.
    pub(crate) mount: Option<Mount>,
    /// The volume is used read-only.
    pub(crate) read_only: bool,
    /// The volume may be attached on several nodes at once.
    pub(crate) shared: bool,
    /// Several nodes write to the file system, so they mount it over NFS.
    pub(crate) exported: bool,
    /// The volume may be published at several target paths on one node.
    pub(crate) multiple_targets: bool,
}

/// The file system type and mount options of a volume.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Mount {
    /// One of [`FILE_SYSTEMS`].
    pub(crate) kind: &'static str,
    /// Mount options.
    pub(crate) flags: Vec<String>,
}

impl Mount {
    /// Whether the mount options include `ro`.
    fn is_read_only(&self) -> bool {
        let mut options = self.flags.iter().flat_map(|one| one.split(','));
        options.any(|option| option == "ro")
    }
}

impl Access {
    /// Parses a capability and rejects it if Stor does not support it.
    pub(crate) fn of(capability: Option<&csi::VolumeCapability>) -> Result<Self, Status> {
        let capability =
            capability.ok_or_else(|| Status::invalid_argument("volume_capability is missing"))?;
        let mode = capability
            .access_mode
            .ok_or_else(|| Status::invalid_argument("the access mode is missing"))?;
        let mode = mode.mode();
        let mount = match &capability.access_type {
            None => {
                return Err(Status::invalid_argument(
                    "volume_capability specifies neither block nor mount access",
                ));
            }
            Some(AccessType::Block(_)) => None,
            Some(AccessType::Mount(mount)) => Some(Mount {
                kind: file_system(&mount.fs_type)?,
                flags: mount.mount_flags.clone(),
            }),
        };
        let (read_only, shared) = match mode {
            Mode::Unknown => return Err(Status::invalid_argument("the access mode is unknown")),
            Mode::SingleNodeWriter | Mode::SingleNodeSingleWriter | Mode::SingleNodeMultiWriter => {
                (false, false)
            }
            Mode::SingleNodeReaderOnly => (true, false),
            Mode::MultiNodeReaderOnly => (true, true),
            Mode::MultiNodeSingleWriter | Mode::MultiNodeMultiWriter => (false, true),
        };
        let exported = mount.is_some() && shared && !read_only;
        let read_only = read_only || mount.as_ref().is_some_and(Mount::is_read_only);
        Ok(Self {
            mount,
            read_only,
            shared,
            exported,
            multiple_targets: !matches!(mode, Mode::SingleNodeWriter | Mode::SingleNodeSingleWriter),
        })
    }

    /// The file system, if it is mounted over NFS.
    pub(crate) fn exported_mount(&self) -> Option<&Mount> {
        self.mount.as_ref().filter(|_| self.exported)
    }

    /// Adds the mount options in the volume context. Those of the capability come last and so take precedence.
    pub(crate) fn with_context(mut self, context: &HashMap<String, String>) -> Self {
        if let (Some(mount), Some(options)) = (&mut self.mount, context.get(MOUNT_OPTIONS)) {
            mount.flags.insert(0, options.clone());
            self.read_only |= mount.is_read_only();
        }
        self
    }

    /// Parses all capabilities that a volume must support. At least one is required.
    pub(crate) fn all(capabilities: &[csi::VolumeCapability]) -> Result<Vec<Self>, Status> {
        if capabilities.is_empty() {
            return Err(Status::invalid_argument("volume_capabilities is missing"));
        }
        capabilities.iter().map(|one| Self::of(Some(one))).collect()
    }
}

fn file_system(name: &str) -> Result<&'static str, Status> {
    if name.is_empty() {
        return Ok(DEFAULT_FILE_SYSTEM);
    }
    let found = FILE_SYSTEMS.into_iter().find(|kind| *kind == name);
    found.ok_or_else(|| {
        let name: String = name.chars().take(40).collect();
        Status::invalid_argument(format!(
            "unsupported file system {name:?}; the supported file systems are {}",
            FILE_SYSTEMS.join(" and ")
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_access(block: bool, mode: Mode) -> Result<Access, Status> {
        let access_type = if block {
            AccessType::Block(csi::volume_capability::BlockVolume {})
        } else {
            AccessType::Mount(csi::volume_capability::MountVolume::default())
        };
        Access::of(Some(&csi::VolumeCapability {
            access_mode: Some(csi::volume_capability::AccessMode { mode: mode.into() }),
            access_type: Some(access_type),
        }))
    }

    #[test]
    fn only_file_systems_with_multi_node_writers_are_exported() {
        assert!(parse_access(true, Mode::MultiNodeMultiWriter).unwrap().shared);
        assert!(parse_access(false, Mode::MultiNodeReaderOnly).unwrap().read_only);
        for mode in [Mode::MultiNodeMultiWriter, Mode::MultiNodeSingleWriter] {
            assert!(parse_access(false, mode).unwrap().exported);
            assert!(!parse_access(true, mode).unwrap().exported);
        }
        assert!(!parse_access(false, Mode::MultiNodeReaderOnly).unwrap().exported);
        assert_eq!(
            parse_access(false, Mode::Unknown).unwrap_err().code(),
            tonic::Code::InvalidArgument
        );
        assert_eq!(
            parse_access(false, Mode::SingleNodeWriter)
                .unwrap()
                .mount
                .unwrap()
                .kind,
            "ext4"
        );
    }
}
