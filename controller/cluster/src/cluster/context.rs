//! The cluster as one authorized request sees it.
//!
//! A [`Context`] carries the principal to every read and change. Its reads are restricted to the principal's
//! tenant, and its changes are checked against that tenant and recorded in the audit log. Handlers and
//! operations receive it as a parameter, so that no request can run without a principal.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use stor_catalogue::command::By;
use stor_catalogue::{Action, Reply};

use super::{Cluster, Look, Trouble};

/// A cluster and the principal that acts on it.
#[derive(Clone, Debug)]
pub struct Context {
    cluster: Arc<Cluster>,
    by: By,
}

impl Context {
    /// The context of a request that `by` is authorized to make.
    pub fn new(cluster: Arc<Cluster>, by: By) -> Self {
        Self { cluster, by }
    }

    /// The shared state, for what belongs to no tenant: Raft, sessions, credentials and policy.
    /// Do not read or change the catalogue through it.
    pub fn cluster(&self) -> &Arc<Cluster> {
        &self.cluster
    }

    /// The principal's tenant; `None` for the cluster's own users.
    pub fn tenant(&self) -> Option<&str> {
        self.by.tenant.as_deref()
    }

    /// [`Cluster::look`], restricted to the principal's tenant. Cancel-safe.
    pub async fn look(&self) -> Result<Look, Trouble> {
        let mut look = self.cluster.look().await?;
        look.tenant.clone_from(&self.by.tenant);
        Ok(look)
    }

    /// Proposes a change on behalf of the principal. Cancel-safe, but the change may still happen.
    pub fn propose(&self, action: Action) -> BoxFuture<'_, Result<Reply, Trouble>> {
        Box::pin(self.cluster.propose_by(Some(self.by.clone()), action))
    }

    /// Has something noted in the audit log that is no change of the catalogue. Before it is done: a controller that
    /// hands over the leadership can't afterwards.
    pub async fn note(&self, what: &str) -> Result<(), Trouble> {
        self.note_outcome(what, "begun".to_owned()).await
    }

    async fn note_outcome(&self, what: &str, outcome: String) -> Result<(), Trouble> {
        let (name, outcome) = (what.to_owned(), Some(outcome));
        self.propose(Action::Note { name, outcome }).await.map(drop)
    }

    /// Has it noted that something failed which was noted when it began.
    pub async fn note_failure(&self, what: &str, why: &str) {
        if let Err(error) = self.note_outcome(what, format!("failed: {why}")).await {
            tracing::warn!(what, why, %error, "something failed that the audit log has for begun");
        }
    }
}
