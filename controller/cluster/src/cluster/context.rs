//! The view of the cluster for one authorized request.
//!
//! A [`Context`] carries the principal to every read and change. Its reads are restricted to the principal's
//! tenant, and its changes are checked against that tenant and recorded in the audit log. Handlers and
//! operations receive it as a parameter, so that no request can run without a principal.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::future::BoxFuture;
use stor_catalogue::audit::DENIED_REQUEST;
use stor_catalogue::command::{By, Note};
use stor_catalogue::{Action, Outcome, Reply};

use super::{Cluster, ClusterError, ReadView};

/// A cluster and the principal that acts on it.
#[derive(Clone, Debug)]
pub struct Context {
    cluster: Arc<Cluster>,
    principal: By,
    has_committed: Arc<AtomicBool>,
    confirmed: Option<Arc<str>>,
}

impl Context {
    /// Creates the context of a request that `principal` is authorized to make.
    pub fn new(cluster: Arc<Cluster>, principal: By) -> Self {
        Self {
            cluster,
            principal,
            has_committed: Arc::default(),
            confirmed: None,
        }
    }

    /// Binds the request to the consequences that its user has seen; see [`stor_api::objects::CONFIRMED_HEADER`].
    pub fn confirm(&mut self, ids: &str) {
        self.confirmed = Some(ids.into());
    }

    /// The IDs of those consequences, if the request is bound.
    pub fn confirmed(&self) -> Option<&str> {
        self.confirmed.as_deref()
    }

    /// Returns the shared state that belongs to no tenant: Raft, sessions, credentials and policy. Do not
    /// read or change the catalogue through it.
    pub fn cluster(&self) -> &Arc<Cluster> {
        &self.cluster
    }

    /// Returns the principal's tenant, or `None` for a cluster-wide principal.
    pub fn tenant(&self) -> Option<&str> {
        self.principal.tenant.as_deref()
    }

    /// Like [`Cluster::read_view`], restricted to the principal's tenant. Cancel-safe.
    pub async fn read_view(&self) -> Result<ReadView, ClusterError> {
        if let Some(last) = self
            .cluster
            .loses_leader_after_commit
            .as_ref()
            .filter(|_| self.has_committed())
            && std::mem::replace(&mut *stor_host::lock(last), self.principal.request.clone())
                != self.principal.request
        {
            return Err(ClusterError::NotLeader);
        }
        let mut view = self.cluster.read_view().await?;
        view.principal = Some(self.principal.clone());
        Ok(view)
    }

    /// Proposes a change on behalf of the principal. Cancel-safe, but the change may still be applied.
    pub fn propose(&self, action: Action) -> BoxFuture<'_, Result<Reply, ClusterError>> {
        Box::pin(async move {
            let is_note = matches!(action, Action::Note(_));
            let reply = self
                .cluster
                .propose_by(Some(self.principal.clone()), action)
                .await?;
            if !is_note && reply.as_ref().is_ok_and(|outcome| *outcome != Outcome::Unchanged) {
                self.has_committed.store(true, Ordering::Relaxed);
            }
            Ok(reply)
        })
    }

    /// Whether the request has changed the catalogue.
    pub fn has_committed(&self) -> bool {
        self.has_committed.load(Ordering::Relaxed)
    }

    /// Records an operation that does not change the catalogue in the audit log. Call it before the
    /// operation: a controller that has transferred its leadership can no longer write the record.
    pub async fn audit(&self, operation: &str) -> Result<(), ClusterError> {
        self.audit_outcome(operation, "begun".to_owned()).await
    }

    /// Records in the audit log that the principal's request was denied. The caller limits the rate.
    pub async fn audit_denial(&self, reason: &str) -> Result<(), ClusterError> {
        self.audit_outcome(DENIED_REQUEST, format!("denied: {reason}"))
            .await
    }

    async fn audit_outcome(&self, operation: &str, outcome: String) -> Result<(), ClusterError> {
        let (name, outcome) = (operation.to_owned(), Some(outcome));
        self.propose(Action::Note(Note { name, outcome })).await.map(drop)
    }

    /// Records in the audit log that an operation failed whose start was recorded with [`Context::audit`].
    pub async fn audit_failure(&self, operation: &str, reason: &str) {
        if let Err(error) = self.audit_outcome(operation, format!("failed: {reason}")).await {
            tracing::warn!(operation, reason, %error, "cannot record a failed operation in the audit log; it remains listed as begun");
        }
    }
}
