//! Why an operation was not carried out.

use stor_api::objects::PlacementVerdict;
use stor_catalogue::Refused;
use thiserror::Error;

use crate::cluster::Trouble;

/// Why an operation was not carried out.
#[derive(Debug, Error)]
pub enum OperationError {
    /// The request is malformed.
    #[error("{0}")]
    Invalid(String),
    /// The object, given as kind and name, does not exist or is not visible to the caller.
    #[error("there is no {0}")]
    NotFound(String),
    /// The new volume would be smaller than its source.
    #[error("{0}")]
    Smaller(String),
    /// No node or pool satisfies the rules. Holds the verdicts that the caller may see.
    #[error("{0}")]
    NoPlacement(Box<Explanation>, Vec<PlacementVerdict>),
    /// The replica is already being moved to another place.
    #[error("{0}")]
    AlreadyMoving(Box<Explanation>),
    /// The change would remove the last usable replica.
    #[error("{0}")]
    LastReplica(Box<Explanation>),
    /// The catalogue rejected the command.
    #[error(transparent)]
    Refused(Box<Refused>),
    /// The cluster could not read or commit.
    #[error(transparent)]
    Cluster(#[from] Trouble),
}

/// An error in three parts, for the user.
#[derive(Debug, Error)]
#[error("{title}: {detail}")]
pub struct Explanation {
    /// What failed.
    pub title: String,
    /// Why.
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
    pub(super) fn invalid(why: impl std::fmt::Display) -> Self {
        Self::Invalid(why.to_string())
    }
}

impl From<Refused> for OperationError {
    fn from(refused: Refused) -> Self {
        Self::Refused(Box::new(refused))
    }
}

impl From<sqlx::Error> for OperationError {
    fn from(error: sqlx::Error) -> Self {
        Self::Cluster(error.into())
    }
}
