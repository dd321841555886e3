//! The names of packs and manifests. Only the canonical spelling parses, so a name maps to one key.

use std::fmt;

use uuid::Uuid;

/// The name of a pack: `ATTEMPT.NUMBER`. No name is used twice.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct PackId {
    pub(crate) attempt: Uuid,
    pub(crate) number: u32,
}

impl PackId {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (attempt, number) = text.split_once('.')?;
        let pack = Self {
            attempt: Uuid::try_parse(attempt).ok()?,
            number: number.parse().ok()?,
        };
        (pack.to_string() == text).then_some(pack)
    }
}

impl fmt::Display for PackId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.attempt, self.number)
    }
}

/// The purpose of a manifest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Role {
    /// The state of an unfinished backup. Each checkpoint has a new number.
    Checkpoint(u32),
    Complete,
    /// A copy that protects the packs of a restore or a verification.
    Hold,
}

/// The name of a manifest: `SNAPSHOT.OWNER`, followed by the number of a checkpoint or by `hold`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct ManifestName {
    pub(crate) snapshot: Uuid,
    /// The attempt that wrote the manifest, or the reader of a hold.
    pub(crate) owner: Uuid,
    pub(crate) role: Role,
}

/// Replaces the last 32 bits of a unique ID with those of a cluster's ID. They are random in both.
pub(crate) fn attempt_id(unique: Uuid, cluster: Uuid) -> Uuid {
    let mask = u128::from(u32::MAX);
    Uuid::from_u128((unique.as_u128() & !mask) | (cluster.as_u128() & mask))
}

impl ManifestName {
    /// Whether an attempt of this cluster wrote the manifest. Those of release 0.2.0 belong to no cluster.
    pub(crate) fn is_from(&self, cluster: Uuid) -> bool {
        attempt_id(self.owner, cluster) == self.owner
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        let mut parts = text.splitn(3, '.');
        let name = Self {
            snapshot: Uuid::try_parse(parts.next()?).ok()?,
            owner: Uuid::try_parse(parts.next()?).ok()?,
            role: match parts.next() {
                None => Role::Complete,
                Some("hold") => Role::Hold,
                Some(number) => Role::Checkpoint(number.parse().ok()?),
            },
        };
        (name.to_string() == text).then_some(name)
    }
}

impl fmt::Display for ManifestName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.snapshot, self.owner)?;
        match self.role {
            Role::Checkpoint(number) => write!(f, ".{number}"),
            Role::Complete => Ok(()),
            Role::Hold => f.write_str(".hold"),
        }
    }
}
