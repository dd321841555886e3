//! Where things are in a state directory, and what tells the devices of its node from others.
//!
//! Nodes may be containers of one machine, as kind makes them: each has its state directory at the same path, in mounts of its own,
//! and all see one kernel's devices. So the node's name is in what the kernel says of a device: [`Paths::mark`], or the path of a loop
//! device's file. It can be read without asking anything of an engine, which may be dead.

use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use stor_replication::ids::VolumeId;

use super::{MAX_SOCKET_PATH, StateDirError, make_directory, system};

/// In an engine's directory: marks of the volume's devices have the node's name in them.
const MARKED: &str = "marked";

/// Where things are; can be copied to where they are used.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Paths {
    pub(super) root: PathBuf,
    /// The node's name.
    pub(super) node: String,
    /// Where the sockets of engines are: `STATE/engines`, or the short place.
    pub(super) sockets: PathBuf,
}

impl Paths {
    /// The state directory.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// The desired state.
    pub fn desired(&self) -> PathBuf {
        self.root.join("desired")
    }

    /// The controllers.
    pub fn controllers(&self) -> PathBuf {
        self.root.join("controllers.json")
    }

    /// Which history of the catalogue this node follows.
    pub fn history(&self) -> PathBuf {
        self.known().with_file_name("history.json")
    }

    /// The node's key and certificate.
    pub fn identity(&self) -> PathBuf {
        self.root.join("identity.pem")
    }

    /// Pools and replicas this node has had.
    pub fn known(&self) -> PathBuf {
        self.root.join("known.json")
    }

    /// The directory of the engines' directories.
    pub fn engines(&self) -> PathBuf {
        self.root.join("engines")
    }

    /// An engine's directory.
    pub fn engine(&self, volume: VolumeId) -> PathBuf {
        self.engines().join(volume.to_string())
    }

    /// The directory of the sockets of an engine; mostly the same.
    pub fn engine_sockets(&self, volume: VolumeId) -> PathBuf {
        self.sockets.join(volume.to_string())
    }

    /// The socket an engine is controlled by.
    pub fn control_socket(&self, volume: VolumeId) -> PathBuf {
        self.engine_sockets(volume).join("control.sock")
    }

    /// The socket an engine serves NBD on.
    pub fn nbd_socket(&self, volume: VolumeId) -> PathBuf {
        self.engine_sockets(volume).join("nbd.sock")
    }

    /// Where programs of this node ask, who know the state directory only.
    pub fn local_socket(&self) -> PathBuf {
        let socket = self.root.join("local.sock");
        if socket.as_os_str().as_bytes().len() <= MAX_SOCKET_PATH {
            socket
        } else {
            self.sockets.join("local.sock")
        }
    }

    /// The directory of FUSE mount points.
    pub fn fuse(&self) -> PathBuf {
        self.root.join("fuse")
    }

    /// The FUSE mount point of a volume.
    pub fn mount_point(&self, volume: VolumeId) -> PathBuf {
        self.old_mount_point(volume).join(&self.node)
    }

    /// Where earlier versions of this program mounted it.
    pub fn old_mount_point(&self, volume: VolumeId) -> PathBuf {
        self.fuse().join(volume.to_string())
    }

    /// What a driver of the kernel keeps with a device, to say whose it is: text that begins with the volume's id.
    pub fn mark(&self, volume: VolumeId) -> String {
        let (root, engine) = (self.root.display(), self.engine(volume));
        if engine.exists() && matches!(engine.join(MARKED).try_exists(), Ok(false)) {
            // An earlier version began here, and its device may be there still: all have its marks, until the volume leaves the node.
            return format!("{volume}:{root}");
        }
        format!("{volume}:{}:{root}", self.node)
    }

    /// Makes the directories of an engine. No device is made before.
    pub fn make_engine(&self, volume: VolumeId) -> Result<(), StateDirError> {
        let engine = self.engine(volume);
        if !engine.exists() {
            make_directory(&engine)?;
            let note = engine.join(MARKED);
            File::create(&note).map_err(|source| system("make", &note, source))?;
        }
        make_directory(&self.engine_sockets(volume))
    }

    /// Removes what an engine left.
    pub fn remove_engine(&self, volume: VolumeId) -> Result<(), StateDirError> {
        for path in [self.engine_sockets(volume), self.engine(volume)] {
            match fs::remove_dir_all(&path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    return Err(system("remove", &path, error));
                }
                _ => {}
            }
        }
        self.remove_mount_point(volume)
    }

    /// Removes the mount point of a volume. Refused while something is mounted there.
    pub fn remove_mount_point(&self, volume: VolumeId) -> Result<(), StateDirError> {
        let old = self.old_mount_point(volume);
        // That one first: where it is mounted, to look for the other would be to ask an engine.
        let removed = match fs::remove_dir(&old) {
            Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => {
                fs::remove_dir(self.mount_point(volume)).and_then(|()| fs::remove_dir(&old))
            }
            removed => removed,
        };
        match removed {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(system("remove", &old, error)),
            _ => Ok(()),
        }
    }
}
