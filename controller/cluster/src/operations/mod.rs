//! Operations that take more than one catalogue command or need a placement.
//!
//! Each drafts commands from a view of the catalogue, and [`run`] proposes them or ends a dry run with their plan.
//! Nothing here knows HTTP: REST handlers and reconcilers call the same functions.

pub mod adoption;
pub mod backups;
mod consequences;
mod differences;
mod driver;
mod error;
pub mod expendable;
pub mod group;
pub mod io;
pub mod lookup;
pub mod mirror;
pub mod nodes;
mod placing;
pub mod pools;
pub mod replicas;
pub mod snapshots;
pub mod target;
pub mod transfer;
pub mod usage;
pub mod volumes;
pub mod webhook;

use futures_util::future::BoxFuture;
use stor_api::objects::Plan;
use stor_catalogue::{Action, Outcome, Rejected};

pub use differences::differences;
pub use driver::{Attempt, Draft, Drafting, ensure_confirmed, run, submit};
pub use error::{Explanation, OperationError};

use crate::cluster::Context;

/// Maximum number of attempts for an operation whose placement or view turns out to be stale.
const MAX_ATTEMPTS: u32 = 8;

/// The result of a step of an operation.
pub type Result<T> = std::result::Result<T, OperationError>;

/// An operation in progress. It is boxed so that it is compiled here, and not again in each crate that awaits it.
pub type Running<'a> = BoxFuture<'a, Result<Done>>;

/// The result of a successful operation.
#[derive(Debug)]
pub enum Done {
    /// A dry run: what the operation would do.
    Planned(Plan),
    /// The change is committed.
    Applied(Outcome),
}

/// How to run an operation.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Only describe the change.
    pub dry_run: bool,
    /// Skip the checks that protect against data loss.
    pub force: bool,
}

/// A plan without a placement.
fn plan(steps: Vec<String>) -> Plan {
    Plan::new(steps, Vec::new())
}

/// Proposes `action`. Returns `None` if its placement was stale.
async fn propose_placed(ctx: &Context, action: Action) -> Result<Option<Outcome>> {
    match ctx.propose(action).await? {
        Ok(outcome) => Ok(Some(outcome)),
        Err(Rejected::PlacementStale { .. }) => Ok(None),
        Err(refused) => Err(refused.into()),
    }
}

/// The error after [`MAX_ATTEMPTS`] stale placements.
fn contended() -> OperationError {
    let reason = "too many conflicts with other changes at the same time".into();
    Rejected::PlacementStale { reason }.into()
}
