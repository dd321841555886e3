//! How a volume is to be used, as Kubernetes says it.

use stor_proto::csi;
use stor_proto::csi::volume_capability::AccessType;
use stor_proto::csi::volume_capability::access_mode::Mode;
use tonic::Status;

/// The file system where none is named.
pub(crate) const USUAL: &str = "ext4";
/// Those that can be made.
pub(crate) const FILE_SYSTEMS: [&str; 2] = ["ext4", "xfs"];

/// A use that is possible.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Access {
    /// As a file system, or as it is.
    pub(crate) mount: Option<Mount>,
    /// Nobody writes.
    pub(crate) read_only: bool,
    /// On several nodes at once.
    pub(crate) shared: bool,
    /// By several pods of one node at different places.
    pub(crate) several_places: bool,
}

/// How it is mounted.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Mount {
    /// One of [`FILE_SYSTEMS`].
    pub(crate) kind: &'static str,
    /// Mount options.
    pub(crate) flags: Vec<String>,
}

impl Mount {
    /// Whether its options say so.
    fn is_read_only(&self) -> bool {
        let mut options = self.flags.iter().flat_map(|one| one.split(','));
        options.any(|option| option == "ro")
    }
}

impl Access {
    /// Reads one; a use that no volume allows is refused.
    pub(crate) fn of(capability: Option<&csi::VolumeCapability>) -> Result<Self, Status> {
        let capability = capability.ok_or_else(|| {
            Status::invalid_argument("how the volume is to be used (volume_capability) is missing")
        })?;
        let mode = capability
            .access_mode
            .ok_or_else(|| Status::invalid_argument("the access mode is missing"))?;
        let mode = mode.mode();
        let mount = match &capability.access_type {
            None => return Err(Status::invalid_argument("neither block nor mount is asked for")),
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
        if mount.is_some() && shared && !read_only {
            return Err(Status::invalid_argument(
                "a file system is written to on one node at a time: ReadWriteMany needs volumeMode: Block, and something on \
                 it that is made for several writers",
            ));
        }
        let read_only = read_only || mount.as_ref().is_some_and(Mount::is_read_only);
        Ok(Self {
            mount,
            read_only,
            shared,
            several_places: !matches!(mode, Mode::SingleNodeWriter | Mode::SingleNodeSingleWriter),
        })
    }

    /// Reads all that a volume has to allow; there must be one.
    pub(crate) fn all(capabilities: &[csi::VolumeCapability]) -> Result<Vec<Self>, Status> {
        if capabilities.is_empty() {
            return Err(Status::invalid_argument(
                "how the volume is to be used (volume_capabilities) is missing",
            ));
        }
        capabilities.iter().map(|one| Self::of(Some(one))).collect()
    }
}

fn file_system(name: &str) -> Result<&'static str, Status> {
    if name.is_empty() {
        return Ok(USUAL);
    }
    let found = FILE_SYSTEMS.into_iter().find(|kind| *kind == name);
    found.ok_or_else(|| {
        let name: String = name.chars().take(40).collect();
        Status::invalid_argument(format!(
            "no {name:?} file systems are made; there are {}",
            FILE_SYSTEMS.join(" and ")
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn asked(block: bool, mode: Mode) -> Result<Access, Status> {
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
    fn many_writers_need_a_block_device() {
        assert!(asked(true, Mode::MultiNodeMultiWriter).unwrap().shared);
        assert!(asked(false, Mode::MultiNodeReaderOnly).unwrap().read_only);
        for mode in [
            Mode::MultiNodeMultiWriter,
            Mode::MultiNodeSingleWriter,
            Mode::Unknown,
        ] {
            assert_eq!(
                asked(false, mode).unwrap_err().code(),
                tonic::Code::InvalidArgument
            );
        }
        assert_eq!(
            asked(false, Mode::SingleNodeWriter).unwrap().mount.unwrap().kind,
            "ext4"
        );
    }
}
