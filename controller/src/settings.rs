//! A controller's identity and addresses, stored as `controller.json` in its directory. `init` and `join`
//! write the file, and `run` reads it.

mod addresses;
mod initial_state;

use std::fs::{self, Permissions};
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use stor_cluster::credentials::Subject;
use stor_decisions::policy::Policy;
use stor_input::InvalidValue;
use stor_pki::CertificateFiles;
use stor_raft::PeerInfo;
use thiserror::Error;
use uuid::Uuid;

pub use addresses::Addresses;
pub use initial_state::InitialState;

/// Format version that this binary writes, and the newest that it reads.
const FORMAT: u32 = 1;
const FILE: &str = "controller.json";
/// Temporary name of the settings file before it is renamed into place.
const TEMP_FILE: &str = "controller.json.new";
/// Directory that exists in every new file system. The controller's directory may be the root of its own file
/// system.
const LOST_AND_FOUND: &str = "lost+found";

/// The contents of `controller.json`, plus the options that are given at each start.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Settings {
    /// Format version of the file.
    format: u32,
    /// Whether `init` or `join` has finished. If not, repeating the command resumes it.
    pub complete: bool,
    /// Identifies the backup while `init --restore` is unfinished. During that time, the directory's contents
    /// may be discarded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    restoring: Option<String>,
    /// Raft node id. It is random, so that it is never reused.
    pub id: u64,
    /// Human-readable name.
    pub name: String,
    /// Listen address for other controllers and satellites.
    pub peer_listen: SocketAddr,
    /// Listen address of the REST API.
    pub api_listen: SocketAddr,
    /// Advertised `host:port` at which other machines reach `peer_listen`.
    pub peer_address: String,
    /// Advertised `host:port` at which other machines reach `api_listen`.
    pub api_address: String,
    /// Peer addresses for finding controllers whose address has changed. Given at each start, not stored.
    #[serde(skip)]
    pub seeds: Vec<String>,
    /// Whether the API accepts plain HTTP from other machines. Given at each start, not stored.
    #[serde(skip)]
    pub api_plain: bool,
    /// The administrator's certificate for the API. Given at each start, not stored.
    #[serde(skip)]
    pub api_certificate: Option<CertificateFiles>,
    /// The automatic maintenance policy. Given at each start, not stored.
    #[serde(skip)]
    pub policy: Policy,
}

/// An error in loading, creating or validating the settings.
#[derive(Debug, Error)]
pub enum SettingsError {
    /// Neither `init` nor `join` has been run.
    #[error(
        "{} is not initialised; run `stor-controller init` (a new cluster) or `stor-controller join` first",
        dir.display()
    )]
    Missing {
        /// The controller's directory.
        dir: PathBuf,
    },
    /// `init` or `join` has already completed.
    #[error("{} is already initialised as controller {name}; start it with `stor-controller run`", dir.display())]
    Present {
        /// The controller's directory.
        dir: PathBuf,
        /// Name of the existing controller.
        name: String,
    },
    /// An unfinished setup used a different name or address.
    #[error(
        "{} contains an unfinished setup of controller {name} on {address}; repeat the command with these \
         values, or empty the directory",
        dir.display()
    )]
    Mismatch {
        /// The controller's directory.
        dir: PathBuf,
        /// The name that the unfinished setup used.
        name: String,
        /// The peer address that the unfinished setup used.
        address: String,
    },
    /// `init` or `join` was interrupted.
    #[error("the setup of {} is incomplete; repeat the interrupted `stor-controller init` or `join`", dir.display())]
    Incomplete {
        /// The controller's directory.
        dir: PathBuf,
    },
    /// The directory contains an unfinished restore.
    #[error(
        "{} contains an unfinished restore; repeat the restore with the same backup file, or empty the \
         directory",
        dir.display()
    )]
    Restoring {
        /// The controller's directory.
        dir: PathBuf,
    },
    /// The directory contains a controller's database but no settings file.
    #[error(
        "{} contains the controller file {file} but no {FILE}; use an empty directory, or restore the \
         missing file",
        dir.display()
    )]
    Occupied {
        /// The controller's directory.
        dir: PathBuf,
        /// The database file that was found.
        file: &'static str,
    },
    /// The directory contains unrelated files.
    #[error(
        "{} is not empty (it contains {found}); a controller needs its own directory: use an empty or new \
         one", dir.display()
    )]
    Foreign {
        /// The controller's directory.
        dir: PathBuf,
        /// Name of one unrelated file.
        found: String,
    },
    /// The file was written by a newer version.
    #[error(
        "{} was written by a newer version (format {found}; this version supports up to {FORMAT}); run the \
         newer version", path.display()
    )]
    Newer {
        /// Path of the settings file.
        path: PathBuf,
        /// Format version found in the file.
        found: u64,
    },
    /// The file is corrupt or is not a settings file.
    #[error("{} is corrupt: {source}; restore it from a backup", path.display())]
    Corrupt {
        /// Path of the settings file.
        path: PathBuf,
        /// The JSON error.
        source: serde_json::Error,
    },
    /// A file system operation failed.
    #[error("{action} {}: {source}", path.display())]
    Io {
        /// Description of the failed operation.
        action: &'static str,
        /// The affected file or directory.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// Others can't connect to "any address".
    #[error("other machines cannot connect to {listen_flag} {listen}; set {flag} to this machine's address")]
    NoAddress {
        /// The flag that set `listen`.
        listen_flag: &'static str,
        /// Where it listens.
        listen: SocketAddr,
        /// The flag that sets the advertised address.
        flag: &'static str,
    },
    /// An address that others can't connect to.
    #[error("{flag}: {source}")]
    Address {
        /// The flag that set the address.
        flag: &'static str,
        /// The validation error.
        source: InvalidValue,
    },
    /// Both listeners would bind the same port.
    #[error("--peer-listen and --api-listen both use port {0}; give each its own (defaults: 3369 and 3370)")]
    SamePort(u16),
}

/// The name and addresses that are passed to `init` and `join`.
#[derive(Clone, Debug)]
pub struct SetupOptions {
    /// Name of the controller.
    pub name: String,
    /// See [`Settings::peer_listen`].
    pub peer_listen: SocketAddr,
    /// See [`Settings::api_listen`].
    pub api_listen: SocketAddr,
    /// See [`Settings::peer_address`]. Defaults to `peer_listen`.
    pub peer_address: Option<String>,
    /// See [`Settings::api_address`]. Defaults to `api_listen`.
    pub api_address: Option<String>,
}

impl SetupOptions {
    /// Returns the advertised peer and API addresses.
    pub fn addresses(&self) -> Result<(String, String), SettingsError> {
        check_listeners(self.peer_listen, self.api_listen)?;
        let peer = match &self.peer_address {
            Some(given) => peer_address(given, self.peer_listen.port())?,
            None => reachable(self.peer_listen, "--peer-listen", "--peer-address")?,
        };
        let api = match &self.api_address {
            Some(given) => api_address(given)?,
            None => reachable(self.api_listen, "--api-listen", "--api-address")?,
        };
        Ok((peer, api))
    }
}

impl Settings {
    /// The subject of this controller's certificate.
    pub fn subject(&self) -> Subject {
        let host = |address: &str| {
            let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
            host.trim_start_matches('[').trim_end_matches(']').to_owned()
        };
        let listens =
            |address: SocketAddr| (!address.ip().is_unspecified()).then(|| address.ip().to_string());
        let mut hosts = vec![
            host(&self.api_address),
            host(&self.peer_address),
            "localhost".to_owned(),
            "127.0.0.1".to_owned(),
            "::1".to_owned(),
        ];
        hosts.extend(
            [self.api_listen, self.peer_listen]
                .into_iter()
                .filter_map(listens),
        );
        hosts.sort();
        hosts.dedup();
        Subject {
            name: self.name.clone(),
            hosts,
        }
    }

    /// Loads the settings of a directory whose setup is complete.
    pub fn load(dir: &Path) -> Result<Self, SettingsError> {
        match Self::read(dir)? {
            None => Err(SettingsError::Missing { dir: dir.to_owned() }),
            Some(settings) if !settings.complete => Err(SettingsError::Incomplete { dir: dir.to_owned() }),
            Some(settings) => Ok(settings),
        }
    }

    /// Starts setting up a directory, or resumes an interrupted setup. A resumed setup keeps its id, because
    /// other controllers may already know it.
    pub fn begin(dir: &Path, setup: SetupOptions) -> Result<Self, SettingsError> {
        Self::begin_as(dir, setup, None)
    }

    /// Like [`Settings::begin`], for a restore of the backup that `backup_id` identifies.
    pub fn begin_restore(dir: &Path, setup: SetupOptions, backup_id: &str) -> Result<Self, SettingsError> {
        Self::begin_as(dir, setup, Some(backup_id.to_owned()))
    }

    fn begin_as(dir: &Path, setup: SetupOptions, restoring: Option<String>) -> Result<Self, SettingsError> {
        let (peer_address, api_address) = setup.addresses()?;
        if let Some(existing) = Self::read(dir)? {
            if existing.complete {
                return Err(SettingsError::Present {
                    dir: dir.to_owned(),
                    name: existing.name,
                });
            }
            if existing.restoring != restoring {
                return Err(SettingsError::Restoring { dir: dir.to_owned() });
            }
            if existing.name != setup.name || existing.peer_address != peer_address {
                return Err(SettingsError::Mismatch {
                    dir: dir.to_owned(),
                    name: existing.name,
                    address: existing.peer_address,
                });
            }
            return Ok(existing);
        }
        fs::create_dir_all(dir).map_err(io_error("cannot create", dir))?;
        for file in ["log.db", "catalogue.db"] {
            if dir.join(file).exists() {
                let dir = dir.to_owned();
                return Err(SettingsError::Occupied { dir, file });
            }
        }
        if let Some(found) = find_foreign_entry(dir).map_err(io_error("cannot list", dir))? {
            let dir = dir.to_owned();
            return Err(SettingsError::Foreign { dir, found });
        }
        // The directory is private: the catalogue shows who owns each volume, and the log contains every
        // change.
        fs::set_permissions(dir, Permissions::from_mode(0o700))
            .map_err(io_error("cannot restrict the permissions of", dir))?;
        let settings = Self {
            format: FORMAT,
            complete: false,
            restoring,
            id: random_id(),
            name: setup.name,
            peer_listen: setup.peer_listen,
            api_listen: setup.api_listen,
            peer_address,
            api_address,
            seeds: Vec::new(),
            api_plain: false,
            api_certificate: None,
            policy: Policy::default(),
        };
        settings.store(dir)?;
        Ok(settings)
    }

    /// Marks the setup of the directory as complete.
    pub fn complete(mut self, dir: &Path) -> Result<Self, SettingsError> {
        self.complete = true;
        self.restoring = None;
        self.store(dir)?;
        Ok(self)
    }

    /// Returns this controller's peer information for the other controllers.
    pub fn peer(&self) -> PeerInfo {
        PeerInfo {
            id: self.id,
            name: self.name.clone(),
            peer_address: self.peer_address.clone(),
            api_address: self.api_address.clone(),
        }
    }

    fn read(dir: &Path) -> Result<Option<Self>, SettingsError> {
        let path = dir.join(FILE);
        let text = match fs::read(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(source) => {
                return Err(SettingsError::Io {
                    action: "cannot read",
                    path,
                    source,
                });
            }
        };
        let corrupt = |source| SettingsError::Corrupt {
            path: path.clone(),
            source,
        };
        let value: serde_json::Value = serde_json::from_slice(&text).map_err(corrupt)?;
        let found = value
            .get("format")
            .and_then(serde_json::Value::as_u64)
            .unwrap_or(0);
        if found > u64::from(FORMAT) {
            return Err(SettingsError::Newer { path, found });
        }
        serde_json::from_value(value).map(Some).map_err(corrupt)
    }

    /// Writes the file atomically: after a crash, it has either the old or the new content.
    fn store(&self, dir: &Path) -> Result<(), SettingsError> {
        let path = dir.join(FILE);
        let mut text = serde_json::to_vec_pretty(self).map_err(|source| SettingsError::Corrupt {
            path: path.clone(),
            source,
        })?;
        text.push(b'\n');
        stor_host::atomic_file::replace(&path, &text, 0o666).map_err(io_error("cannot write", &path))
    }
}

/// Returns the name of a directory entry other than `lost+found` and the temporary settings file.
fn find_foreign_entry(dir: &Path) -> io::Result<Option<String>> {
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name();
        if name != LOST_AND_FOUND && name != TEMP_FILE {
            return Ok(Some(name.to_string_lossy().into_owned()));
        }
    }
    Ok(None)
}

fn io_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> SettingsError {
    let path = path.to_owned();
    move |source| SettingsError::Io { action, path, source }
}

/// The advertised peer address. Without a port of its own, it has the port of the listener.
fn peer_address(given: &str, listen_port: u16) -> Result<String, SettingsError> {
    let flag = "--peer-address";
    stor_input::address::remote(stor_pki::host_and_port(given), listen_port)
        .map_err(|source| SettingsError::Address { flag, source })
}

/// The advertised API address. Without a port it stays as it is, because it may be a proxy on port 443.
fn api_address(given: &str) -> Result<String, SettingsError> {
    let (address, flag) = (stor_pki::host_and_port(given), "--api-address");
    stor_input::address::host_and_port(address).map_err(|source| SettingsError::Address { flag, source })?;
    Ok(address.to_owned())
}

/// The listening address as the advertised one, unless it is a wildcard.
fn reachable(
    listen: SocketAddr,
    listen_flag: &'static str,
    flag: &'static str,
) -> Result<String, SettingsError> {
    if listen.ip().is_unspecified() {
        return Err(SettingsError::NoAddress {
            listen_flag,
            listen,
            flag,
        });
    }
    Ok(listen.to_string())
}

fn check_listeners(peer: SocketAddr, api: SocketAddr) -> Result<(), SettingsError> {
    let wildcard =
        peer.is_ipv4() == api.is_ipv4() && (peer.ip().is_unspecified() || api.ip().is_unspecified());
    if peer.port() == api.port() && peer.port() != 0 && (wildcard || peer.ip() == api.ip()) {
        return Err(SettingsError::SamePort(peer.port()));
    }
    Ok(())
}

/// Returns a random 48-bit id: small enough for JSON readers to keep it exact, and large enough not to
/// collide in one cluster.
fn random_id() -> u64 {
    let random = Uuid::new_v4().as_u64_pair().1;
    (random & ((1 << 48) - 1)).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn setup_options(name: &str) -> SetupOptions {
        SetupOptions {
            name: name.into(),
            peer_listen: ([127, 0, 0, 1], 3369).into(),
            api_listen: ([127, 0, 0, 1], 3370).into(),
            peer_address: None,
            api_address: Some("http://c1.example:3370/".into()),
        }
    }

    #[test]
    fn interrupted_setup_resumes_with_the_same_id() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().join("new/c1");
        std::assert_matches!(Settings::load(&dir), Err(SettingsError::Missing { .. }));
        let started = Settings::begin(&dir, setup_options("c1")).unwrap();
        assert_eq!(fs::metadata(&dir).unwrap().permissions().mode() & 0o777, 0o700);
        assert_eq!(
            (started.peer_address.as_str(), started.api_address.as_str()),
            ("127.0.0.1:3369", "c1.example:3370")
        );
        std::assert_matches!(Settings::load(&dir), Err(SettingsError::Incomplete { .. }));
        std::assert_matches!(
            Settings::begin(&dir, setup_options("c2")),
            Err(SettingsError::Mismatch { .. })
        );
        let again = Settings::begin(&dir, setup_options("c1")).unwrap();
        assert_eq!(again, started);
        let complete = again.complete(&dir).unwrap();
        assert_eq!(Settings::load(&dir).unwrap(), complete);
        std::assert_matches!(
            Settings::begin(&dir, setup_options("c1")),
            Err(SettingsError::Present { .. })
        );
    }

    #[test]
    fn non_empty_directory_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        fs::create_dir(dir.join(LOST_AND_FOUND)).unwrap();
        fs::write(dir.join(TEMP_FILE), "of an attempt that was cut off").unwrap();
        fs::write(dir.join("letters.txt"), "dear").unwrap();
        let error = Settings::begin(dir, setup_options("c1")).unwrap_err();
        assert!(error.to_string().contains("letters.txt"), "{error}");
        assert!(!dir.join(FILE).exists(), "no settings file was created");
        fs::rename(dir.join("letters.txt"), dir.join("log.db")).unwrap();
        let error = Settings::begin(dir, setup_options("c1")).unwrap_err();
        assert!(matches!(error, SettingsError::Occupied { .. }), "{error}");
        fs::remove_file(dir.join("log.db")).unwrap();
        Settings::begin(dir, setup_options("c1")).unwrap();
    }

    #[test]
    fn wildcard_listen_address_requires_an_advertised_address() {
        let dir = tempfile::tempdir().unwrap();
        let listen_anywhere = SetupOptions {
            peer_listen: ([0, 0, 0, 0], 3369).into(),
            ..setup_options("c1")
        };
        let error = Settings::begin(dir.path(), listen_anywhere).unwrap_err();
        assert!(error.to_string().contains("--peer-address"), "{error}");
    }

    #[test]
    fn corrupt_and_newer_files_give_different_errors() {
        let dir = tempfile::tempdir().unwrap();
        for (text, newer) in [("{\"format\":2}", true), ("{\"format\":1}", false), ("{", false)] {
            fs::write(dir.path().join(FILE), text).unwrap();
            let error = Settings::load(dir.path()).unwrap_err();
            assert_eq!(matches!(error, SettingsError::Newer { .. }), newer, "{error}");
            assert_eq!(matches!(error, SettingsError::Corrupt { .. }), !newer, "{error}");
        }
    }
}
