//! The context in which one command is applied, and the ways in which that can fail.

use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use sqlx::SqliteConnection;

use crate::Time;
use crate::db::{Arguments, Query, query};
use crate::feature_version::{NEWEST, OLDEST};
use crate::outcome::{Object, Outcome, Rejected};

/// The reason why a command was not applied.
pub(crate) enum ApplyError {
    Rejected(Box<Rejected>),
    Database(sqlx::Error),
}

impl From<Rejected> for ApplyError {
    fn from(rejected: Rejected) -> Self {
        Self::Rejected(Box::new(rejected))
    }
}

impl From<sqlx::Error> for ApplyError {
    fn from(error: sqlx::Error) -> Self {
        Self::Database(error)
    }
}

/// The rejections of a command for this object; see [`Rejected`].
impl Object {
    pub(crate) fn not_found(&self) -> ApplyError {
        let object = self.clone();
        Rejected::NotFound { object }.into()
    }

    pub(crate) fn exists(&self, difference: impl Into<String>) -> ApplyError {
        let (object, difference) = (self.clone(), difference.into());
        Rejected::Exists { object, difference }.into()
    }

    pub(crate) fn in_use(&self, by: impl Into<String>) -> ApplyError {
        let (object, by) = (self.clone(), by.into());
        Rejected::InUse { object, by }.into()
    }

    pub(crate) fn wrong_state(&self, state: impl Into<String>) -> ApplyError {
        let (object, state) = (self.clone(), state.into());
        Rejected::State { object, state }.into()
    }

    pub(crate) fn over_quota(&self, reason: String) -> ApplyError {
        let object = self.clone();
        Rejected::Quota { object, reason }.into()
    }
}

pub(crate) type ApplyResult<T = Outcome> = Result<T, ApplyError>;

/// The client on whose behalf a command is proposed. It is stored in the log.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct By {
    /// The client's identity.
    #[serde(rename = "who")]
    pub actor: String,
    /// The origin of the request.
    pub origin: String,
    /// Method and path of the request, or the join token that a node or controller presented.
    pub request: String,
    /// The client's tenant, if any. Only that tenant's objects are visible to the command.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
}

/// The context in which one command is applied.
pub(crate) struct Apply<'a> {
    pub conn: &'a mut SqliteConnection,
    /// The cluster feature version; see [`crate::feature_version`].
    pub feature_version: u32,
    pub index: u64,
    pub at: &'a Time,
    /// The tenant that issued the command, if any. Only its objects are visible.
    pub tenant: Option<&'a str>,
    /// The client that issued the command.
    pub principal: Option<&'a By>,
}

impl<'a> Apply<'a> {
    /// The client as the audit log names it.
    pub(crate) fn actor(&self) -> Option<&'a str> {
        self.principal.map(|principal| &*principal.actor)
    }

    /// Starts writes that [`Self::end_trial`] may undo.
    pub(crate) async fn begin_trial(&mut self) -> ApplyResult<()> {
        self.run("SAVEPOINT trial", ()).await
    }

    /// Keeps or undoes the writes since [`Self::begin_trial`].
    pub(crate) async fn end_trial(&mut self, keep: bool) -> ApplyResult<()> {
        if !keep {
            self.run("ROLLBACK TO trial", ()).await?;
        }
        self.run("RELEASE trial", ()).await
    }

    /// Runs a statement that changes rows.
    pub(crate) fn run(
        &mut self,
        statement: &'static str,
        arguments: impl Arguments,
    ) -> BoxFuture<'_, ApplyResult<()>> {
        self.execute(query(statement, arguments))
    }

    /// The part of [`Self::run`] that is compiled only once.
    fn execute(&mut self, query: Query) -> BoxFuture<'_, ApplyResult<()>> {
        Box::pin(async move { Ok(query.execute(self.conn).await.map(drop)?) })
    }
}

/// Formats a count with its noun: "1 pool", "3 pools".
pub(crate) fn count(number: u64, noun: &str) -> String {
    if number == 1 {
        format!("1 {noun}")
    } else {
        format!("{number} {noun}s")
    }
}

/// The error for an unsupported feature version. It stops the controller, which would otherwise apply
/// commands differently from the others.
pub(crate) fn unsupported_version(version: u32) -> sqlx::Error {
    let message = if version < OLDEST {
        format!(
            "the log has commands of feature version {version}, and this controller only has the rules since {OLDEST}: \
             start it again, so that it takes the catalogue from another controller"
        )
    } else {
        format!(
            "the cluster uses feature version {version}, but this controller only supports up to {NEWEST}: \
             upgrade this controller"
        )
    };
    sqlx::Error::Decode(message.into())
}

pub(crate) fn stale_placement(reason: impl Into<String>) -> ApplyError {
    let reason = reason.into();
    Rejected::PlacementStale { reason }.into()
}

/// Optimistic concurrency control: rejects the command if the object's revision is not the expected one.
pub(crate) fn expect_revision(object: &Object, expect: Option<u64>, current: u64) -> ApplyResult<()> {
    match expect {
        Some(expected) if expected != current => Err(Rejected::Revision {
            object: object.clone(),
            expected,
            current,
        }
        .into()),
        _ => Ok(()),
    }
}
