//! The registry of open satellite sessions, which notifies a session when its node's desired state may have
//! changed.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use stor_proto::satellite::{
    ChangedBlocks, CheckRequest, CheckResponse, ChunkRequest, ChunkResponse, FindChangedBlocks,
    FromController, ProbeRequest, ProbeResponse, RemoteRequest, RemoteResponse, from_controller,
};
use tokio::sync::{Semaphore, SemaphorePermit, mpsc, watch};

use super::pending::{MAX_PENDING, Pending};
use super::registration_limit::RegistrationLimiter;
use super::{ChangeQueue, DesiredChanges, Liveness};

/// The queue of messages to one satellite.
pub(crate) type Outgoing = mpsc::Sender<Result<FromController, tonic::Status>>;

/// The open sessions of this controller.
#[derive(Debug, Default)]
pub struct Sessions {
    open: Mutex<BTreeMap<String, OpenSession>>,
    diffs: Pending<ChangedBlocks>,
    remote_requests: Pending<RemoteResponse>,
    chunks: Pending<ChunkResponse>,
    checks: Pending<CheckResponse>,
    replica_probes: Pending<ProbeResponse>,
    probe_limit: Limit<MAX_PENDING>,
    chunk_limit: Limit<MAX_CHUNKS>,
    /// Permits for the catalogue reads of a session's admission.
    pub(crate) admissions: Limit<MAX_ADMISSIONS>,
    /// Permits to load a desired state that no client is waiting for.
    pub(crate) background_loads: Limit<MAX_BACKGROUND_LOADS>,
    /// Rate limit on the registration updates that nodes report.
    pub(crate) registration_limiter: RegistrationLimiter,
}

/// Timeout for a snapshot diff request. A node works on one for three seconds, and may also be busy.
const DIFF_TIMEOUT: Duration = Duration::from_secs(20);

/// Maximum number of chunks of imports and exports that the leader relays at a time. Each has up to 1 MiB.
const MAX_CHUNKS: usize = 16;
/// Maximum number of chunks in flight on one session. They delay its heartbeats and its other messages.
const MAX_CHUNKS_PER_SESSION: usize = 4;
/// Timeout for a chunk, including its wait for the session. A client tries the next controller after 10 s.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(7);

/// Keeps a node that hangs from using up the probes of all others.
const MAX_PROBES_PER_SESSION: usize = 8;

/// When all nodes dial a new leader, they are admitted in turn. Otherwise all would finish late and time out.
const MAX_ADMISSIONS: usize = 256;
/// Leaves three of the four database connections to admissions, requests and the reconciler.
const MAX_BACKGROUND_LOADS: usize = 1;

/// A semaphore with `N` permits.
#[derive(Debug)]
pub(crate) struct Limit<const N: usize>(pub(crate) Semaphore);

impl<const N: usize> Default for Limit<N> {
    fn default() -> Self {
        Self(Semaphore::new(N))
    }
}

#[derive(Debug)]
struct OpenSession {
    changes: Arc<ChangeQueue>,
    liveness: Arc<Liveness>,
    out: Outgoing,
    chunk_slots: Arc<Semaphore>,
    probe_slots: Arc<Semaphore>,
}

/// A session's exclusive claim on its node. Dropping it unregisters the session.
#[derive(Debug)]
pub(crate) struct Claim<'a> {
    sessions: &'a Sessions,
    node: &'a str,
    pub(crate) liveness: Arc<Liveness>,
    pub(crate) changes: Arc<ChangeQueue>,
    /// See [`Liveness::requests`].
    pub(crate) probes: watch::Receiver<u64>,
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        let mut open = self.sessions.lock();
        let is_mine = |open: &OpenSession| Arc::ptr_eq(&open.liveness, &self.liveness);
        if open.get(self.node).is_some_and(is_mine) {
            open.remove(self.node);
        }
        self.liveness.ended.cancel();
    }
}

impl Sessions {
    /// Returns the liveness state of the node's open session, if it has one.
    pub(crate) fn current(&self, node: &str) -> Option<Arc<Liveness>> {
        self.lock().get(node).map(|open| Arc::clone(&open.liveness))
    }

    /// Registers a session, replacing the session `dead` if given. Returns `None` if the node has any other
    /// session.
    pub(crate) fn claim<'a>(
        &'a self,
        node: &'a str,
        out: &Outgoing,
        dead: Option<&Arc<Liveness>>,
    ) -> Option<Claim<'a>> {
        let mut all = self.lock();
        if let Some(old) = all.get(node) {
            dead.filter(|dead| Arc::ptr_eq(dead, &old.liveness))?
                .ended
                .cancel();
        }
        let changes = Arc::new(ChangeQueue::default());
        let liveness = Arc::new(Liveness::new());
        let claim = Claim {
            sessions: self,
            node,
            changes: Arc::clone(&changes),
            probes: liveness.requests(),
            liveness: Arc::clone(&liveness),
        };
        let open = OpenSession {
            changes,
            liveness,
            out: out.clone(),
            probe_slots: Arc::new(Semaphore::new(MAX_PROBES_PER_SESSION)),
            chunk_slots: Arc::new(Semaphore::new(MAX_CHUNKS_PER_SESSION)),
        };
        all.insert(node.to_owned(), open);
        Some(claim)
    }

    /// Notifies sessions that their node's desired state may have changed.
    pub(crate) fn notify(&self, changes: BTreeMap<String, DesiredChanges>) {
        let open = self.lock();
        for (node, changes) in changes {
            if let Some(open) = open.get(&node) {
                open.changes.add(changes);
            }
        }
    }

    /// Ends the session of a deleted node.
    pub fn close(&self, node: &str) {
        if let Some(open) = self.lock().remove(node) {
            open.liveness.ended.cancel();
        }
    }

    /// Whether a node is connected.
    pub fn is_open(&self, node: &str) -> bool {
        self.lock().contains_key(node)
    }

    /// Sends a satellite a message that is not part of its desired state. Returns whether the message was
    /// queued.
    pub fn send(&self, node: &str, kind: from_controller::Kind) -> bool {
        let message = FromController { kind: Some(kind) };
        let open = self.lock();
        open.get(node)
            .is_some_and(|open| open.out.try_send(Ok(message)).is_ok())
    }

    /// Asks a node for the changed blocks between its snapshot replicas. The error is a human-readable
    /// message. Cancel-safe.
    pub async fn find_changes(
        &self,
        node: &str,
        mut request: FindChangedBlocks,
    ) -> Result<ChangedBlocks, String> {
        let pending = self.diffs.register(node);
        let (id, response) = pending.ok_or("too many concurrent snapshot diff requests; retry later")?;
        request.id = id;
        if !self.send(node, from_controller::Kind::FindChangedBlocks(request)) {
            return Err(format!("node {node} is not connected"));
        }
        match tokio::time::timeout(DIFF_TIMEOUT, response).await {
            Ok(Ok(changed)) if changed.error.is_empty() => Ok(changed),
            Ok(Ok(changed)) => Err(changed.error),
            Ok(Err(_)) | Err(_) => Err(format!("node {node} did not respond")),
        }
    }

    /// Delivers a node's snapshot diff response to the waiting request.
    pub(crate) fn complete_diff(&self, node: &str, changed: ChangedBlocks) {
        self.diffs.complete(node, changed.id, changed);
    }

    /// Has a node perform a request to a remote, and returns the encoded response. The error is a human-readable
    /// message. Cancel-safe; the caller sets the deadline.
    pub(crate) async fn ask_remote(&self, node: &str, request: Vec<u8>) -> Result<Vec<u8>, String> {
        let pending = self.remote_requests.register(node);
        let (id, response) = pending.ok_or("too many concurrent requests to remotes")?;
        if !self.send(
            node,
            from_controller::Kind::RemoteRequest(RemoteRequest { id, request }),
        ) {
            return Err(format!("node {node} is not connected"));
        }
        let response = response
            .await
            .map_err(|_| format!("node {node} did not respond"))?;
        Ok(response.response)
    }

    /// Delivers a node's response to the waiting request to a remote.
    pub(crate) fn complete_remote_request(&self, node: &str, response: RemoteResponse) {
        self.remote_requests.complete(node, response.id, response);
    }

    /// Has a node check itself. The error is a human-readable message. Cancel-safe; the caller sets the deadline.
    pub(crate) async fn check_node(
        &self,
        node: &str,
        mut request: CheckRequest,
    ) -> Result<CheckResponse, &'static str> {
        let pending = self.checks.register(node);
        let (id, response) = pending.ok_or("too many nodes are being checked")?;
        request.id = id;
        if !self.send(node, from_controller::Kind::CheckRequest(request)) {
            return Err("the node's session is congested");
        }
        response.await.map_err(|_| "the satellite did not respond")
    }

    /// Delivers a node's response to the waiting check.
    pub(crate) fn complete_check(&self, node: &str, response: CheckResponse) {
        self.checks.complete(node, response.id, response);
    }

    /// Has a node look at its replicas of a volume now. Cancel-safe; the caller sets the deadline.
    pub(crate) async fn probe_replicas(&self, node: &str, volume_id: String) -> Option<ProbeResponse> {
        let session = |open: &OpenSession| {
            (
                Arc::clone(&open.probe_slots),
                Arc::clone(&open.liveness),
                open.out.clone(),
            )
        };
        let (slots, liveness, out) = self.lock().get(node).map(session)?;
        let exchange = async {
            let _slots = (slots.acquire().await, self.probe_limit.0.acquire().await);
            let (id, response) = self.replica_probes.register(node)?;
            let kind = Some(from_controller::Kind::ProbeRequest(ProbeRequest {
                id,
                volume_id,
            }));
            out.send(Ok(FromController { kind })).await.ok()?;
            response.await.ok()
        };
        liveness.ended.run_until_cancelled(exchange).await?
    }

    /// Delivers a node's response to the waiting probe.
    pub(crate) fn complete_probe(&self, node: &str, response: ProbeResponse) {
        self.replica_probes.complete(node, response.id, response);
    }

    /// Returns the permit to relay one chunk of an import or export, or `None` at the limit.
    pub(crate) fn admit_chunk(&self) -> Option<SemaphorePermit<'_>> {
        self.chunk_limit.0.try_acquire().ok()
    }

    /// Has a node write or read a chunk. The error is a human-readable message. Cancel-safe.
    pub(crate) async fn exchange_chunk(
        &self,
        node: &str,
        mut request: ChunkRequest,
    ) -> Result<ChunkResponse, &'static str> {
        const DISCONNECTED: &str = "the node is not connected";
        let session = |open: &OpenSession| {
            (
                Arc::clone(&open.chunk_slots),
                Arc::clone(&open.liveness),
                open.out.clone(),
            )
        };
        let (slots, liveness, out) = self.lock().get(node).map(session).ok_or(DISCONNECTED)?;
        let exchange = async {
            let _slot = slots.acquire().await;
            // Abandoned chunks stay in the queue, and must not fill it.
            if out.max_capacity() - out.capacity() >= 2 * MAX_CHUNKS_PER_SESSION {
                return Err("the node's session is congested");
            }
            let (id, response) = self
                .chunks
                .register(node)
                .ok_or("too many chunks are in flight")?;
            request.id = id;
            let kind = Some(from_controller::Kind::ChunkRequest(request));
            out.try_send(Ok(FromController { kind }))
                .map_err(|_| DISCONNECTED)?;
            response.await.map_err(|_| DISCONNECTED)
        };
        tokio::select! {
            response = exchange => response,
            () = liveness.ended.cancelled() => Err(DISCONNECTED),
            () = tokio::time::sleep(CHUNK_TIMEOUT) => Err("the node did not respond"),
        }
    }

    /// Delivers a node's response to the waiting chunk.
    pub(crate) fn complete_chunk(&self, node: &str, response: ChunkResponse) {
        self.chunks.complete(node, response.id, response);
    }

    /// Number of open sessions.
    pub fn count(&self) -> usize {
        self.lock().len()
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, BTreeMap<String, OpenSession>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
