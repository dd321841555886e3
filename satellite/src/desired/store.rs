//! Persistent storage of the desired state.
//!
//! The state is kept on disk so that a node that boots while no controller is reachable still serves its
//! replicas and volumes. The file is replaced atomically and has a checksum:
//!
//! ```text
//!  0  magic "STORDSRD"
//!  8  version, u32 LE
//! 12  reserved, zero
//! 16  highest revision ever seen, u64 LE
//! 24  length of the message, u64 LE
//! 32  BLAKE3 of bytes 0..32 and of the message, 32 bytes
//! 64  the message: proto.Desired
//! ```
//!
//! In a large file, [journal records](crate::state_journal) may follow the message. Each is a `proto.DesiredDelta`.
//!
//! A catalogue restored from a backup has a new timeline. Objects that it does not mention are then retained,
//! as described in [`retained`].
//!
//! Within a timeline, revisions only increase. A revision below the highest that this node has seen comes
//! from a controller whose files were rolled back without a proper restore. Such a stale catalogue does not
//! know what happened after the backup, so it may add and change objects but not remove them. Until its
//! revision catches up, objects that it does not mention are kept, and its delete and stop requests are
//! ignored.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use prost::Message as _;
use stor_proto::delta::DesiredState;
use stor_proto::satellite as proto;
use stor_replication::ids::{Epoch, VolumeId};
use stor_satellite_control::state_file::ReplaceError;
use thiserror::Error;

use super::Desired;
use super::retained;
use super::stale::merge_older;
use crate::desired::volume_row::{RowError, volume_id};
use crate::state_journal::{self, JOURNAL_VERSION, Journal};

const MAGIC: &[u8; 8] = b"STORDSRD";
const HEADER_LEN: usize = 64;
const CHECKSUM_OFFSET: usize = 32;

/// An error while loading or updating the desired state.
#[derive(Debug, Error)]
pub enum StoreError {
    /// The file could not be read.
    #[error("cannot read {}: {source}", path.display())]
    Read {
        /// The desired state file.
        path: PathBuf,
        /// The OS error.
        source: io::Error,
    },
    /// The file was written by a newer release.
    #[error("{} has format version {version}, but this stor-satellite supports only up to {JOURNAL_VERSION}: install \
         the newer release", path.display())]
    Newer {
        /// The desired state file.
        path: PathBuf,
        /// The format version in the file.
        version: u32,
    },
    /// A corrupt file could not be renamed.
    #[error("cannot rename the corrupt file {}: {source}", path.display())]
    Quarantine {
        /// The desired state file.
        path: PathBuf,
        /// The OS error.
        source: io::Error,
    },
    /// The file could not be written.
    #[error(transparent)]
    Write(#[from] ReplaceError),
    /// A controller sent an invalid message.
    #[error("cannot decode the desired state from the controller: {0}; nothing was changed")]
    Message(#[from] RowError),
}

/// The result of accepting a controller's message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Accepted {
    /// The message's revision was below the highest one seen, so nothing was removed.
    pub stale: bool,
    /// Epochs that may already have been used, because this node has no reliable record of the time before
    /// the message. An engine for these volumes needs a new epoch.
    pub possibly_used: Vec<(VolumeId, Epoch)>,
}

/// The current desired state, backed by a file.
#[derive(Debug)]
pub struct Store {
    journal: Journal,
    highest: u64,
    message: Option<DesiredState>,
    /// `message` is exactly the controller's last state, so that its next delta applies.
    is_current: bool,
    desired: Option<Desired>,
}

impl Store {
    /// Returns the state in the file, if it can be read. Unlike [`Store::load`], it never changes the file.
    pub(crate) fn peek(path: &Path) -> Option<Desired> {
        decode(&fs::read(path).ok()?).ok().map(|(_, _, desired)| desired)
    }

    /// Loads the file. A corrupt file is renamed and an error is logged. The controllers then resend the
    /// desired state, and nothing is stopped or deleted until they do.
    pub fn load(path: &Path) -> Result<Self, StoreError> {
        let mut store = Self {
            journal: Journal::new(path),
            is_current: false,
            highest: 0,
            message: None,
            desired: None,
        };
        let bytes = match fs::read(path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(store),
            Err(source) => {
                return Err(StoreError::Read {
                    path: path.to_owned(),
                    source,
                });
            }
        };
        match decode(&bytes) {
            Ok((highest, message, desired)) => {
                store.highest = highest;
                store.message = Some(message);
                store.desired = Some(desired);
            }
            Err(Undecodable::Newer(version)) => {
                return Err(StoreError::Newer {
                    path: path.to_owned(),
                    version,
                });
            }
            Err(Undecodable::Corrupt(reason)) => {
                let moved_to = quarantine(path)?;
                tracing::error!(
                    path = %path.display(), moved_to = %moved_to.display(), reason,
                    "the desired state file is corrupt; nothing is served until a controller is reachable"
                );
            }
        }
        Ok(store)
    }

    /// Returns the desired state, or `None` until it is known.
    pub fn desired(&self) -> Option<&Desired> {
        self.desired.as_ref()
    }

    /// Applies a controller's message. The new state is on disk when this returns. `before_save` must persist
    /// [`Accepted::possibly_used`], and runs before the message is persisted.
    pub fn accept<E: From<StoreError>>(
        &mut self,
        message: proto::Desired,
        before_save: impl FnOnce(&Accepted) -> Result<(), E>,
    ) -> Result<Accepted, E> {
        self.is_current = false;
        // Validate first, so that an invalid message changes nothing.
        let decoded = Desired::try_from(message.clone()).map_err(StoreError::from)?;
        let new_timeline = self.is_new_timeline(&message);
        let stale = !new_timeline && message.revision < self.highest;
        let current = self.message.as_ref().map(DesiredState::to_message);
        let message = match &current {
            Some(current) if stale => proto::Desired {
                retained: current.retained.clone(),
                ..merge_older(current, message)
            },
            Some(current) if new_timeline => proto::Desired {
                retained: Some(Box::new(retained::begin(&retained::merged(current), &message))),
                ..message
            },
            Some(current) if message.keep => {
                let mut remaining = current.retained.clone();
                if let Some(remaining) = &mut remaining {
                    retained::remove_mentioned(remaining, &message);
                }
                proto::Desired {
                    retained: remaining,
                    ..message
                }
            }
            // Recovery is complete: objects that the message does not mention are no longer desired.
            _ => message,
        };
        let desired = if message.retained.is_none() && !stale {
            decoded
        } else {
            Desired::try_from(retained::merged(&message)).map_err(StoreError::from)?
        };
        let accepted = Accepted {
            stale,
            possibly_used: self.possibly_used_epochs(&desired, stale || new_timeline),
        };
        let highest = if new_timeline {
            message.revision
        } else {
            self.highest.max(message.revision)
        };
        let state = DesiredState::from(message.clone());
        if self.message.as_ref() != Some(&state) || highest != self.highest {
            before_save(&accepted)?;
            self.journal
                .replace::<StoreError>(|version| Ok(encode(version, highest, &message)))?;
        }
        self.is_current = !stale && message.retained.is_none();
        self.highest = highest;
        self.message = Some(state);
        self.desired = Some(desired);
        Ok(accepted)
    }

    /// Applies a delta that changes only volumes, and returns them. The new state is on disk when this returns.
    /// With `None`, nothing has changed, and the caller must pass the whole new state to [`Store::accept`].
    pub fn accept_delta(&mut self, delta: &proto::DesiredDelta) -> Option<Vec<VolumeId>> {
        let is_current = std::mem::take(&mut self.is_current);
        let (message, desired) = self.message.as_mut().zip(self.desired.as_mut())?;
        let changed = delta.check(message.node().revision).ok()?;
        let node = proto::Desired {
            revision: delta.base_revision,
            replicas: Vec::new(),
            engines: Vec::new(),
            snapshots: Vec::new(),
            ..changed.clone()
        };
        if !is_current || changed.revision < self.highest || node != *message.node() {
            return None;
        }
        let decoded = Desired::try_from(changed.clone()).ok()?;
        let volumes: Vec<_> = delta
            .volumes
            .iter()
            .map(|id| volume_id(id).ok())
            .collect::<Option<_>>()?;
        if !self.journal.append(&delta.encode_to_vec()) {
            let mut next = message.clone();
            next.apply(delta).ok()?;
            self.journal
                .replace::<StoreError>(|version| Ok(encode(version, changed.revision, &next.to_message())))
                .ok()?;
        }
        message.apply(delta).ok()?;
        desired.copy_volumes(&decoded, &volumes);
        (self.highest, self.is_current) = (changed.revision, true);
        Some(volumes)
    }

    /// Whether the message belongs to a different timeline than the previous one.
    fn is_new_timeline(&self, message: &proto::Desired) -> bool {
        let before = self
            .message
            .as_ref()
            .map_or("", |known| known.node().timeline.as_str());
        !before.is_empty() && !message.timeline.is_empty() && before != message.timeline
    }

    fn possibly_used_epochs(&self, desired: &Desired, stale: bool) -> Vec<(VolumeId, Epoch)> {
        let is_known = |volume: &VolumeId| {
            self.desired
                .as_ref()
                .is_some_and(|known| known.engines.contains_key(volume))
        };
        let no_record = self.desired.is_none() || stale;
        desired
            .engines
            .iter()
            .filter(|(volume, _)| no_record && !is_known(volume))
            .map(|(volume, engine)| (*volume, engine.volume.row.view.epoch))
            .collect()
    }
}

fn encode(version: u32, highest: u64, message: &proto::Desired) -> Vec<u8> {
    let message = message.encode_to_vec();
    let mut bytes = Vec::with_capacity(HEADER_LEN + message.len());
    bytes.extend_from_slice(MAGIC);
    bytes.extend_from_slice(&version.to_le_bytes());
    bytes.extend_from_slice(&[0; 4]);
    bytes.extend_from_slice(&highest.to_le_bytes());
    bytes.extend_from_slice(&(message.len() as u64).to_le_bytes());
    let checksum = checksum(&bytes, &message);
    bytes.extend_from_slice(&checksum);
    bytes.extend_from_slice(&message);
    bytes
}

fn checksum(header: &[u8], message: &[u8]) -> [u8; 32] {
    *blake3::Hasher::new()
        .update(header)
        .update(message)
        .finalize()
        .as_bytes()
}

enum Undecodable {
    Newer(u32),
    Corrupt(&'static str),
}

/// Returns the highest revision, and the stored and the effective state.
fn decode(bytes: &[u8]) -> Result<(u64, DesiredState, Desired), Undecodable> {
    use Undecodable::{Corrupt, Newer};
    let (header, rest) = bytes
        .split_at_checked(HEADER_LEN)
        .ok_or(Corrupt("the file is too short"))?;
    let (checked, sum) = header
        .split_at_checked(CHECKSUM_OFFSET)
        .ok_or(Corrupt("the file is too short"))?;
    let field = |from: usize| {
        let bytes = checked.get(from..from + 8)?;
        Some(u64::from_le_bytes(bytes.try_into().ok()?))
    };
    if !checked.starts_with(MAGIC) {
        return Err(Corrupt("wrong magic number"));
    }
    // Check the version before the checksum, because a later release may compute the checksum differently.
    let version = field(8)
        .and_then(|word| u32::try_from(word & 0xffff_ffff).ok())
        .unwrap_or(0);
    if version > JOURNAL_VERSION {
        return Err(Newer(version));
    }
    let (message, tail) = field(24)
        .and_then(|length| rest.split_at_checked(usize::try_from(length).ok()?))
        .ok_or(Corrupt("length mismatch"))?;
    if checksum(checked, message) != sum {
        return Err(Corrupt("checksum mismatch"));
    }
    let content = bytes.get(..HEADER_LEN + message.len()).unwrap_or_default();
    let message = proto::Desired::decode(message).map_err(|_| Corrupt("the message cannot be decoded"))?;
    let (mut highest, mut state) = (field(16).unwrap_or(0), DesiredState::from(message));
    for record in state_journal::records(content, tail).ok_or(Corrupt("a journal record is damaged"))? {
        let delta = proto::DesiredDelta::decode(record).ok();
        delta
            .and_then(|delta| state.apply(&delta).ok())
            .ok_or(Corrupt("a journal record is invalid"))?;
        highest = highest.max(state.node().revision);
    }
    let desired = Desired::try_from(retained::merged(&state.to_message()));
    let desired = desired.map_err(|_| Corrupt("the message is invalid"))?;
    Ok((highest, state, desired))
}

fn quarantine(path: &Path) -> Result<PathBuf, StoreError> {
    let mut target = path.as_os_str().to_owned();
    target.push(".damaged");
    let target = PathBuf::from(target);
    fs::rename(path, &target).map_err(|source| StoreError::Quarantine {
        path: path.to_owned(),
        source,
    })?;
    Ok(target)
}
