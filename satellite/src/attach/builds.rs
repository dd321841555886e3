//! The binaries that engines run: the satellite's own, and copies of earlier ones for a rollback.
//!
//! An upgrade deletes the old file or image, so the copy is taken from the running engine. The node has one copy of
//! each build, and each volume that may return to it has a hard link. A copy without links is deleted, so the
//! copies are bounded by the attachments and need no other bookkeeping.
//!
//! ```text
//! STATE/builds/ID                       the copy
//! STATE/engines/VOLUME/previous-ID      a hard link to it
//! ```

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use rustix::fs::{Access, MemfdFlags, memfd_create};
use serde::{Deserialize, Serialize};
use stor_host::atomic_file::sync_directory;
use stor_host::lock;
use stor_host::release;
use stor_replication::ids::VolumeId;
use stor_satellite_control::engine_control::Features;
use stor_satellite_control::failpoint;
use thiserror::Error;

use super::{build_id, control_group};
use crate::state_dir::Paths;

/// Free space that a copy must leave in the state directory, for the state files and logs.
const RESERVED_BYTES: u64 = 64 << 20;
/// How long a binary may take to print its version.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(10);
const VERIFY_POLL_INTERVAL: Duration = Duration::from_millis(5);
const LINK_PREFIX: &str = "previous-";

/// The description of a satellite binary.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Build {
    /// The build ID.
    pub id: String,
    /// The version number.
    pub version: String,
    /// What its engines support. The previous release reads this.
    pub features: Features,
}

/// An error that prevents the satellite from starting engines.
#[derive(Debug, Error)]
pub enum BuildError {
    /// The satellite's binary cannot be read.
    #[error("cannot read the satellite's binary {}: {source}; is /proc mounted?", path.display())]
    Read {
        /// The binary.
        path: PathBuf,
        /// The OS error.
        source: io::Error,
    },
    /// No process can be started in the engines' cgroup.
    #[error(
        "cannot run engines in cgroup {}: {source}; make it writable, or omit --control-group, but restarting this \
         container will then cause I/O errors on attached volumes",
        path.display()
    )]
    ControlGroup {
        /// The cgroup's directory.
        path: PathBuf,
        /// The reason.
        source: io::Error,
    },
}

/// A binary that is ready to run as an engine.
#[derive(Debug)]
pub struct Program {
    /// Its description.
    pub build: Build,
    path: PathBuf,
    is_own: bool,
    /// A test has given the binary another ID than its real one.
    has_test_id: bool,
    control_group: Option<PathBuf>,
    /// The copy in memory to which `path` refers, if the file is on a `noexec` mount.
    _in_memory: Option<File>,
}

impl Program {
    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns a command without arguments that runs the binary in the engines' cgroup.
    pub(crate) fn command(&self) -> io::Result<Command> {
        let mut command = Command::new(&self.path);
        command
            .arg0("stor-satellite")
            .stdin(Stdio::null())
            .current_dir("/");
        command.env_remove(build_id::TEST_VAR);
        if self.has_test_id {
            command.env(build_id::TEST_VAR, &self.build.id);
        }
        if !self.is_own {
            command.env_remove(failpoint::ENGINE_FAULT_VAR);
        }
        if let Some(group) = &self.control_group {
            stor_device::process::join_cgroup(&mut command, control_group::open(group)?);
        }
        Ok(command)
    }

    /// Checks that the binary starts on this machine, with its libraries. Blocks.
    pub(super) fn verify(&self) -> io::Result<()> {
        let deadline = Instant::now() + VERIFY_TIMEOUT;
        let mut command = self.command()?;
        command.arg("--version").stdout(Stdio::null());
        let mut child = loop {
            match command.spawn() {
                // A child of another thread has inherited the descriptor with which the file was just written.
                Err(error)
                    if error.kind() == io::ErrorKind::ExecutableFileBusy && Instant::now() < deadline =>
                {
                    std::thread::sleep(VERIFY_POLL_INTERVAL);
                }
                spawned => break spawned?,
            }
        };
        loop {
            match child.try_wait()? {
                Some(status) if status.success() => return Ok(()),
                Some(status) => return Err(io::Error::other(format!("`--version` failed ({status})"))),
                None if Instant::now() >= deadline => child.kill()?,
                None => {}
            }
            std::thread::sleep(VERIFY_POLL_INTERVAL);
        }
    }
}

/// The binaries of a node.
#[derive(Debug)]
pub struct Builds {
    own: Arc<Program>,
    paths: Paths,
    /// Held from the creation of a copy until it has its first link.
    copying: Mutex<()>,
    /// The earlier builds that are in use, so that their volumes share a copy in memory.
    loaded: Mutex<BTreeMap<String, Weak<Program>>>,
}

impl Builds {
    /// `program` is the satellite's own binary. Engines run in `control_group`, if there is one.
    pub fn new(program: &Path, paths: Paths, control_group: Option<PathBuf>) -> Result<Self, BuildError> {
        let test_id = std::env::var(build_id::TEST_VAR)
            .ok()
            .filter(|id| build_id::is_valid(id));
        let has_test_id = test_id.is_some();
        let id = test_id.map_or_else(|| build_id::of_file(program), Ok);
        let id = id.map_err(|source| BuildError::Read {
            path: program.to_owned(),
            source,
        })?;
        let own = Program {
            build: Build {
                id,
                version: env!("CARGO_PKG_VERSION").to_owned(),
                features: Features::SUPPORTED,
            },
            path: program.to_owned(),
            is_own: true,
            has_test_id,
            control_group: control_group.and_then(control_group::usable),
            _in_memory: None,
        };
        if let Some(path) = own.control_group.clone() {
            own.verify()
                .map_err(|source| BuildError::ControlGroup { path, source })?;
        }
        let builds = Self {
            own: Arc::new(own),
            paths,
            copying: Mutex::default(),
            loaded: Mutex::default(),
        };
        builds.collect_garbage();
        Ok(builds)
    }

    /// The satellite's own binary.
    pub fn own(&self) -> &Arc<Program> {
        &self.own
    }

    fn link(&self, volume: VolumeId, id: &str) -> PathBuf {
        self.paths.engine(volume).join(format!("{LINK_PREFIX}{id}"))
    }

    /// Keeps `binary`, whose build ID is `id`, for a rollback of the volume. Blocks.
    pub(super) fn keep(&self, volume: VolumeId, id: &str, binary: &Path) -> io::Result<()> {
        let _copying = lock(&self.copying);
        let (copy, link) = (self.paths.builds().join(id), self.link(volume, id));
        let keep = || {
            if !link.try_exists()? {
                if !copy.try_exists()? {
                    self.copy(binary, &copy)?;
                }
                fs::hard_link(&copy, &link)?;
            }
            sync_directory(&self.paths.engine(volume))
        };
        let kept = keep();
        self.remove_unlinked();
        kept
    }

    fn copy(&self, binary: &Path, copy: &Path) -> io::Result<()> {
        let mut source = File::open(binary)?;
        let space = rustix::fs::statvfs(self.paths.root())?;
        let needed = source.metadata()?.len() + RESERVED_BYTES;
        if space.f_bavail.saturating_mul(space.f_frsize) < needed {
            let (root, mib) = (self.paths.root().display(), needed >> 20);
            return Err(io::Error::other(format!("{root} needs {mib} MiB of free space")));
        }
        fs::create_dir_all(self.paths.builds())?;
        let temporary = copy.with_added_extension("new");
        let mut file = File::create(&temporary)?;
        io::copy(&mut source, &mut file)?;
        file.set_permissions(fs::Permissions::from_mode(0o700))?;
        file.sync_all()?;
        fs::rename(temporary, copy)
    }

    /// Returns a build that was kept for the volume. Blocks while a file that is not executable is copied to memory.
    pub(super) fn load(&self, volume: VolumeId, build: &Build) -> io::Result<Arc<Program>> {
        if !release::is_supported(&build.version) {
            return Err(io::Error::other(format!(
                "it is of release {}, and this satellite runs no engine older than {}",
                build.version,
                release::PREVIOUS
            )));
        }
        let link = self.link(volume, &build.id);
        let has_test_id = build_id::of_file(&link)? != build.id;
        let program = |path, in_memory| Program {
            build: build.clone(),
            path,
            is_own: false,
            has_test_id,
            control_group: self.own.control_group.clone(),
            _in_memory: in_memory,
        };
        if rustix::fs::access(&link, Access::EXEC_OK).is_ok() {
            return Ok(Arc::new(program(link, None)));
        }
        let mut loaded = lock(&self.loaded);
        loaded.retain(|_, program| program.strong_count() > 0);
        if let Some(program) = loaded.get(&build.id).and_then(Weak::upgrade) {
            return Ok(program);
        }
        // Kernels before 6.3 reject the flag `EXEC`, and do not need it.
        let create = |flags| memfd_create("stor-satellite", MemfdFlags::CLOEXEC | flags);
        let mut memory = File::from(create(MemfdFlags::EXEC).or_else(|_| create(MemfdFlags::empty()))?);
        io::copy(&mut File::open(link)?, &mut memory)?;
        let path = PathBuf::from(format!("/proc/self/fd/{}", memory.as_raw_fd()));
        let program = Arc::new(program(path, Some(memory)));
        loaded.insert(build.id.clone(), Arc::downgrade(&program));
        Ok(program)
    }

    /// Removes the volume's links to all builds but `kept`.
    pub(super) fn release(&self, volume: VolumeId, kept: Option<&str>) {
        remove_files(&self.paths.engine(volume), |file| {
            let name = file.file_name();
            let id = name.to_str().and_then(|name| name.strip_prefix(LINK_PREFIX));
            id.is_some() && id != kept
        });
        self.collect_garbage();
    }

    /// Deletes the copies that no volume links to. A copy in progress does that when it ends.
    pub(super) fn collect_garbage(&self) {
        if let Ok(_copying) = self.copying.try_lock() {
            self.remove_unlinked();
        }
    }

    fn remove_unlinked(&self) {
        remove_files(&self.paths.builds(), |file| {
            file.metadata().is_ok_and(|file| file.nlink() == 1)
        });
    }
}

fn remove_files(directory: &Path, is_obsolete: impl Fn(&fs::DirEntry) -> bool) {
    for file in fs::read_dir(directory)
        .into_iter()
        .flatten()
        .flatten()
        .filter(is_obsolete)
    {
        if let Err(error) = fs::remove_file(file.path()) {
            tracing::warn!(path = %file.path().display(), %error, "cannot remove an earlier engine binary");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state_dir::StateDir;

    const BINARY: &str = "/bin/true";

    fn builds(dir: &Path, volumes: &[VolumeId]) -> Builds {
        let paths = StateDir::open(dir, "k1").unwrap().paths().clone();
        for volume in volumes {
            paths.create_engine_dirs(*volume).unwrap();
        }
        Builds::new(Path::new(BINARY), paths, None).unwrap()
    }

    #[test]
    fn volumes_share_a_copy_until_the_last_one_releases_it() {
        let dir = tempfile::tempdir().unwrap();
        let [one, two] = [1, 2].map(|id| VolumeId(uuid::Uuid::from_u128(id)));
        let builds = builds(dir.path(), &[one, two]);
        let copies = || fs::read_dir(builds.paths.builds()).unwrap().count();
        builds.keep(one, "a", Path::new(BINARY)).unwrap();
        builds.keep(two, "a", Path::new("/deleted")).unwrap();
        builds.keep(one, "b", Path::new(BINARY)).unwrap();
        assert!(builds.keep(one, "c", Path::new("/deleted")).is_err());
        builds.release(one, Some("b"));
        assert_eq!(copies(), 2);
        builds.paths.remove_engine(two).unwrap();
        builds.collect_garbage();
        assert_eq!(copies(), 1);
        builds.release(one, None);
        assert_eq!(copies(), 0);
    }

    #[test]
    fn build_of_an_old_release_is_not_loaded() {
        let dir = tempfile::tempdir().unwrap();
        let volume = VolumeId::default();
        let builds = builds(dir.path(), &[volume]);
        let of_release = |version: &str| Build {
            version: version.to_owned(),
            ..builds.own().build.clone()
        };
        builds
            .keep(volume, &builds.own().build.id, Path::new(BINARY))
            .unwrap();
        builds.load(volume, &of_release("0.5.0")).unwrap();
        let refusal = builds.load(volume, &of_release("0.4.0")).unwrap_err().to_string();
        assert!(refusal.contains("release 0.4.0"), "{refusal}");
    }

    #[test]
    fn copy_that_may_not_be_executed_runs_from_memory() {
        let dir = tempfile::tempdir().unwrap();
        let volume = VolumeId::default();
        let builds = builds(dir.path(), &[volume]);
        let build = &builds.own().build;
        builds.keep(volume, &build.id, Path::new(BINARY)).unwrap();
        builds.load(volume, build).unwrap().verify().unwrap();
        fs::set_permissions(builds.link(volume, &build.id), fs::Permissions::from_mode(0o600)).unwrap();
        let program = builds.load(volume, build).unwrap();
        assert!(program.path.starts_with("/proc/self/fd"));
        assert!(Arc::ptr_eq(&program, &builds.load(volume, build).unwrap()));
        program.verify().unwrap();
    }
}
