//! The result of a command: an outcome, or a rejection with its reason. A rejection is a regular response and
//! not a failure: every controller reaches the same one, and it changes nothing.

use std::fmt;

use serde::{Deserialize, Serialize};
use stor_replication::volume_row::{Rejection, VolumeRow};
use thiserror::Error;

/// The result of applying a command.
pub type Reply = Result<Outcome, Rejected>;

/// The result of a successful command.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Outcome {
    /// The object was created.
    Created,
    /// The requested state already existed.
    Unchanged,
    /// The object was changed or deleted, or a report was recorded.
    Changed,
    /// A volume's row was changed. Contains the new row.
    Row(Box<VolumeRow>),
}

/// A reference to a catalogue object, used in messages.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Object {
    /// The kind of object, such as `node` or `pool`.
    pub kind: Kind,
    /// The object's name.
    pub name: String,
}

/// The kind of a catalogue object.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// A machine.
    Node,
    /// Storage on one node; named `POOL on NODE`.
    Pool,
    /// A template for volumes.
    Class,
    /// A block device.
    Volume,
    /// A point-in-time image of a volume; named `VOLUME@NAME`.
    Snapshot,
    /// The use of a volume by a node.
    Attachment,
    /// The cluster itself.
    Cluster,
    /// A controller, which holds a replica of the catalogue.
    Controller,
    /// A join token; named by its public ID.
    JoinToken,
    /// An API token.
    Token,
    /// A login.
    Session,
    /// A client cluster or team.
    Tenant,
    /// A snapshot schedule.
    Schedule,
    /// A bucket or directory that holds backups.
    Remote,
    /// A backup in a remote; named `VOLUME@NAME`.
    Backup,
    /// A backup job; named by its ID.
    BackupJob,
    /// An import or an export; named by its ID.
    Transfer,
    /// An annotation; named `KIND/NAME`.
    Annotation,
    /// A source network of an API token.
    Network,
    /// A volume's export over iSCSI or NVMe/TCP.
    Target,
    /// A receiver of changes of the health checks.
    Webhook,
    /// A mirror.
    Mirror,
    /// The mirrors of the volumes that a schedule backs up at one instant.
    MirrorGroup,
    /// A volume in the trash.
    DeletedVolume,
}

impl Kind {
    /// The name of the kind, as used in event objects such as `node/s1`.
    pub fn word(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Pool => "pool",
            Self::Class => "class",
            Self::Volume => "volume",
            Self::Snapshot => "snapshot",
            Self::Attachment => "attachment",
            Self::Cluster => "cluster",
            Self::Controller => "controller",
            Self::JoinToken => "join token",
            Self::Token => "token",
            Self::Session => "session",
            Self::Tenant => "tenant",
            Self::Schedule => "schedule",
            Self::Remote => "remote",
            Self::Backup => "backup",
            Self::Transfer => "transfer",
            Self::BackupJob => "backup job",
            Self::Annotation => "annotation",
            Self::Network => "network",
            Self::Target => "target",
            Self::Webhook => "webhook",
            Self::Mirror => "mirror",
            Self::MirrorGroup => "mirror group",
            Self::DeletedVolume => "deleted volume",
        }
    }
}

impl Object {
    /// Creates a reference to an object.
    pub fn new(kind: Kind, name: impl Into<String>) -> Self {
        Self {
            kind,
            name: name.into(),
        }
    }
}

impl fmt::Display for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.kind.word(), self.name)
    }
}

/// The reason why a command was rejected. A rejected command changes nothing.
#[derive(Clone, PartialEq, Eq, Debug, Error, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Rejected {
    /// The object does not exist.
    #[error("{object} not found")]
    #[serde(rename = "no-such")]
    NotFound {
        /// The missing object.
        object: Object,
    },
    /// The object exists and differs from the request.
    #[error("{object} already exists: {difference}")]
    Exists {
        /// The existing object.
        object: Object,
        /// How it differs.
        difference: String,
    },
    /// Another object depends on the object.
    #[error("{object} is in use: {by}")]
    InUse {
        /// The object in use.
        object: Object,
        /// A description of the dependency.
        by: String,
    },
    /// The object was changed after the caller read it.
    #[error("{object} is at revision {current}, but the request expected revision {expected}")]
    Revision {
        /// The changed object.
        object: Object,
        /// The revision that the caller read.
        expected: u64,
        /// The current revision.
        current: u64,
    },
    /// The object's state does not allow the command.
    #[error("{object} {state}")]
    State {
        /// The affected object.
        object: Object,
        /// A phrase that follows the object's name, such as "is being deleted".
        state: String,
    },
    /// The command would exceed a tenant's quota or a node's volume limit.
    #[error("{object} {reason}")]
    Quota {
        /// The tenant or node.
        object: Object,
        /// A phrase that follows the object's name and gives the usage and the limit.
        #[serde(rename = "why")]
        reason: String,
    },
    /// The placement is based on assumptions that no longer hold. The caller must compute it again.
    #[error("the placement is out of date: {reason}")]
    PlacementStale {
        /// The assumption that no longer holds.
        #[serde(rename = "why")]
        reason: String,
    },
    /// The volume is possibly stale: its row may be older than its data.
    #[error("the catalogue may be older than the data of {object}")]
    #[serde(rename = "behind")]
    StaleCatalogue {
        /// The possibly stale volume.
        object: Object,
    },
    /// The command would discard the data of a protected volume.
    #[error("{object} is protected against deletion and rollback")]
    Protected {
        /// The protected volume.
        object: Object,
    },
    /// The volume's view does not allow the change.
    #[error("{rejection}")]
    View {
        /// The reason for the rejection.
        #[serde(rename = "refusal")]
        rejection: Rejection,
        /// The volume's current row.
        row: Box<VolumeRow>,
    },
}

impl Rejected {
    /// The rejection of a command that needs a newer [feature version](crate::feature_version).
    pub fn until_upgraded(object: Object) -> Self {
        let state = "cannot be changed in this way until every controller is upgraded".into();
        Self::State { object, state }
    }
}
