//! Errors of operations.

use stor_api::objects::PlacementVerdict;
use stor_catalogue::Rejected;
use stor_catalogue::outcome::{Kind, Object};
use stor_replication::ids::ReplicaId;
use thiserror::Error;

use crate::cluster::ClusterError;

/// The reason why an operation failed.
#[derive(Debug, Error)]
pub enum OperationError {
    /// The request is malformed.
    #[error("{0}")]
    Invalid(String),
    /// Like `Invalid`, with a remedy.
    #[error("{0}")]
    Malformed(Box<Explanation>),
    /// The object does not exist or is not visible to the caller.
    #[error("{0} not found")]
    NotFound(Object),
    /// The volume has no replica with this id.
    #[error("replica {replica} of volume {volume} not found")]
    NoReplica {
        /// The volume's name.
        volume: String,
        /// The requested replica.
        replica: ReplicaId,
    },
    /// The new volume would be smaller than its source.
    #[error("{0}")]
    Smaller(String),
    /// No node or pool satisfies the rules. Holds the placement decisions that the caller may see.
    #[error("{0}")]
    NoPlacement(Box<Explanation>, Vec<PlacementVerdict>),
    /// A setting or the state of an object is in the way of the change. Holds the problem code.
    #[error("{1}")]
    Conflict(&'static str, Box<Explanation>),
    /// A remote cannot be reached, or has refused the request.
    #[error("{0}")]
    Remote(Box<Explanation>),
    /// A node cannot serve the request now. A retry may succeed.
    #[error("{0}")]
    Unavailable(Box<Explanation>),
    /// The volume's data may be newer than its row.
    #[error("the catalogue may be older than the data of volume {volume}: {reason}")]
    StaleCatalogue {
        /// The volume's name.
        volume: String,
        /// What indicates newer data.
        reason: String,
    },
    /// The catalogue rejected the command.
    #[error(transparent)]
    Refused(Box<Rejected>),
    /// The cluster could not read the catalogue or commit the command.
    #[error(transparent)]
    Cluster(#[from] ClusterError),
}

/// A user-facing error in three parts: title, detail and remedy.
#[derive(Debug, Error)]
#[error("{title}: {detail}")]
pub struct Explanation {
    /// What failed.
    pub title: String,
    /// Why it failed.
    pub detail: String,
    /// What the user can do.
    pub remedy: String,
}

impl Explanation {
    pub(super) fn boxed(title: String, detail: impl Into<String>, remedy: impl Into<String>) -> Box<Self> {
        Box::new(Self {
            title,
            detail: detail.into(),
            remedy: remedy.into(),
        })
    }
}

impl OperationError {
    pub(super) fn not_found(kind: Kind, name: &str) -> Self {
        Self::NotFound(Object::new(kind, name))
    }

    pub(super) fn coded(
        code: &'static str,
        title: String,
        detail: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Self {
        Self::Conflict(code, Explanation::boxed(title, detail, remedy))
    }

    /// A conflict with the state of an object.
    pub(super) fn state(title: String, detail: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self::coded("state", title, detail, remedy)
    }

    /// The error for a malformed request.
    pub fn invalid(reason: impl std::fmt::Display) -> Self {
        Self::Invalid(reason.to_string())
    }
}

impl From<Rejected> for OperationError {
    fn from(refused: Rejected) -> Self {
        Self::Refused(Box::new(refused))
    }
}

impl From<sqlx::Error> for OperationError {
    fn from(error: sqlx::Error) -> Self {
        Self::Cluster(error.into())
    }
}
