//! Paths within the state directory, and the labels that distinguish this node's devices from those of other
//! nodes.
//!
//! Nodes can be containers on one machine, as with kind. Each then has its state directory at the same path
//! in its own mount namespace, but all see the same kernel devices. The node name is therefore part of what
//! the kernel reports about a device: either [`Paths::device_label`] or the path of a loop device's backing
//! file. Both can be read without contacting the engine, which may have crashed.

use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use stor_replication::ids::VolumeId;

use super::removal::remove_file;
use super::{MAX_SOCKET_PATH, StateDirError, create_directory, fallback_socket_directory, runtime, system};

/// Marker file in an engine's directory. Without it, release 0.5.0 looks for the volume's devices under a
/// label that lacks the node name.
const NODE_LABEL_MARKER: &str = "marked";

/// The paths within a state directory. Unlike the lock on the directory, they can be cloned.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Paths {
    pub(super) root: PathBuf,
    /// The node's name.
    pub(super) node: String,
    /// The directory for engine sockets: `STATE/engines`, or the fallback under `/run/stor`.
    pub(super) sockets: PathBuf,
}

/// The socket on which the satellite of the state directory `root` answers probes. `root` must be canonical.
pub fn probe_socket(root: &Path) -> PathBuf {
    agent_socket(root, "probe.sock")
}

fn agent_socket(root: &Path, name: &str) -> PathBuf {
    let socket = root.join(name);
    if socket.as_os_str().as_bytes().len() <= MAX_SOCKET_PATH {
        socket
    } else {
        fallback_socket_directory(root).join(name)
    }
}

impl Paths {
    /// The name of the node that the directory belongs to.
    pub fn node(&self) -> &str {
        &self.node
    }

    /// The state directory.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// The file that stores the desired state.
    pub fn desired(&self) -> PathBuf {
        self.root.join("desired")
    }

    /// The file that stores the controller addresses.
    pub fn controllers(&self) -> PathBuf {
        self.root.join("controllers.json")
    }

    /// The file that records which catalogue timeline this node follows.
    pub fn timeline(&self) -> PathBuf {
        self.inventory().with_file_name("history.json")
    }

    /// The file with the node's key and certificate.
    pub fn identity(&self) -> PathBuf {
        self.root.join("identity.pem")
    }

    /// The local inventory: the pools and replicas that this node has had.
    pub fn inventory(&self) -> PathBuf {
        self.root.join("known.json")
    }

    /// The default key directory.
    pub fn keys(&self) -> PathBuf {
        self.root.join("keys")
    }

    /// The file that holds the data key of an attached volume. It is in memory, so a stolen disk does not have it.
    pub fn data_key(&self, volume: VolumeId) -> PathBuf {
        runtime::directory().join(format!("keys/{volume}.{}", self.node))
    }

    /// Creates the directory of [`Paths::data_key`].
    pub fn create_data_key_dir(&self) -> Result<(), StateDirError> {
        let path = runtime::directory().join("keys");
        runtime::create(&path).map_err(|source| system("create directory", &path, source))
    }

    /// Removes a volume's data key, if it is stored.
    pub fn remove_data_key(&self, volume: VolumeId) -> Result<(), StateDirError> {
        let path = self.data_key(volume);
        // A satellite without root privileges may be unable to search the directory, and then has no key there.
        if path.exists() {
            fs::remove_file(&path).map_err(|error| system("remove", &path, error))?;
        }
        Ok(())
    }

    /// The parent of all engine directories.
    pub fn engines(&self) -> PathBuf {
        self.root.join("engines")
    }

    /// The directory with the copies of earlier engine binaries.
    pub fn builds(&self) -> PathBuf {
        self.root.join("builds")
    }

    /// An engine's directory.
    pub fn engine(&self, volume: VolumeId) -> PathBuf {
        self.engines().join(volume.to_string())
    }

    /// The file that names a volume's target while it may exist in the kernel.
    pub fn target(&self, volume: VolumeId) -> PathBuf {
        self.engine(volume).join("target.json")
    }

    /// The directory for an engine's sockets. It is usually the engine's directory.
    pub fn engine_sockets(&self, volume: VolumeId) -> PathBuf {
        self.sockets.join(volume.to_string())
    }

    /// An engine's control socket.
    pub fn control_socket(&self, volume: VolumeId) -> PathBuf {
        self.engine_sockets(volume).join("control.sock")
    }

    /// The socket on which an engine serves NBD.
    pub fn nbd_socket(&self, volume: VolumeId) -> PathBuf {
        self.engine_sockets(volume).join("nbd.sock")
    }

    /// The API socket for local processes that know only the state directory.
    pub fn local_socket(&self) -> PathBuf {
        agent_socket(&self.root, "local.sock")
    }

    /// The replica server's socket for the engines of this node.
    pub fn data_socket(&self) -> PathBuf {
        agent_socket(&self.root, "data.sock")
    }

    /// The directory of FUSE mount points.
    pub fn fuse(&self) -> PathBuf {
        self.root.join("fuse")
    }

    /// The FUSE mount point of a volume.
    pub fn mount_point(&self, volume: VolumeId) -> PathBuf {
        self.mount_parent(volume).join(&self.node)
    }

    /// The directory that contains the FUSE mount point of a volume.
    pub fn mount_parent(&self, volume: VolumeId) -> PathBuf {
        self.fuse().join(volume.to_string())
    }

    /// The file that identifies a volume's loop device.
    pub fn loop_record(&self, volume: VolumeId) -> PathBuf {
        self.fuse().join(format!("{volume}.loop"))
    }

    /// The ownership label that a kernel driver stores with a device. It starts with the volume ID.
    pub fn device_label(&self, volume: VolumeId) -> String {
        format!("{volume}:{}:{}", self.node, self.root.display())
    }

    /// Creates an engine's directories. Must be called before a device is created.
    pub fn create_engine_dirs(&self, volume: VolumeId) -> Result<(), StateDirError> {
        let engine = self.engine(volume);
        let marker = engine.join(NODE_LABEL_MARKER);
        if !marker.exists() {
            create_directory(&engine)?;
            File::create(&marker).map_err(|source| system("create", &marker, source))?;
        }
        create_directory(&self.engine_sockets(volume))
    }

    /// Removes an engine's directories and its mount point.
    pub fn remove_engine(&self, volume: VolumeId) -> Result<(), StateDirError> {
        self.remove_data_key(volume)?;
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

    /// Removes the mount point of a volume and the record of its loop device. Fails while a file system is mounted there.
    pub fn remove_mount_point(&self, volume: VolumeId) -> Result<(), StateDirError> {
        for path in [self.mount_point(volume), self.mount_parent(volume)] {
            match fs::remove_dir(&path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    return Err(system("remove", &path, error));
                }
                _ => {}
            }
        }
        remove_file(&self.loop_record(volume))
    }
}
