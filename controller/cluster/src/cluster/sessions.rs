//! The registry of open satellite sessions, which notifies a session when its node's desired state may have
//! changed.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use futures_util::future::BoxFuture;
use stor_host::lock;
use stor_proto::satellite::{ChangedBlocks, FindChangedBlocks, FromController, from_controller};
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{Semaphore, SemaphorePermit, mpsc, watch};
use tokio::time::timeout;

use super::pending::MAX_PENDING;
use super::registration_limit::RegistrationLimiter;
use super::request::{FlowControl, Request, RequestError, Requests};
use super::{ChangeQueue, DesiredChanges, Liveness};

/// The queue of messages to one satellite.
pub(crate) type Outgoing = mpsc::Sender<Result<FromController, tonic::Status>>;
type QueuePlace<'a> = mpsc::Permit<'a, Result<FromController, tonic::Status>>;

/// The open sessions of this controller.
#[derive(Debug, Default)]
pub struct Sessions {
    open: Mutex<BTreeMap<String, OpenSession>>,
    requests: Requests,
    probe_limit: Limit<MAX_PENDING>,
    chunk_limit: Limit<MAX_CHUNKS>,
    /// Permits for the catalogue reads of a session's admission.
    pub(crate) admissions: Limit<MAX_ADMISSIONS>,
    /// Permits to load a desired state that no client is waiting for.
    pub(crate) background_loads: Limit<MAX_BACKGROUND_LOADS>,
    /// Rate limit on the registration updates that nodes report.
    pub(crate) registration_limiter: RegistrationLimiter,
}

/// Maximum number of chunks of imports and exports that the leader relays at a time. Each has up to 1 MiB.
const MAX_CHUNKS: usize = 16;
/// Maximum number of chunks in flight on one session. They delay its heartbeats and its other messages.
const MAX_CHUNKS_PER_SESSION: usize = 4;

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

#[derive(Clone, Debug)]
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

    /// Returns the revision under which a node gets its desired state of `revision`. It is lower if nothing has changed
    /// for the node since.
    pub fn revision_on_node(&self, node: &str, revision: u64) -> u64 {
        let open = self.lock();
        open.get(node)
            .map_or(revision, |open| open.changes.revision_on_node(revision))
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

    /// Sends a request to a node and waits for its response, at most until the session ends. Cancel-safe.
    pub(crate) async fn request<R: Request>(
        &self,
        node: &str,
        request: R,
    ) -> Result<R::Response, RequestError> {
        let session = self.lock().get(node).cloned().ok_or(RequestError::Disconnected)?;
        let exchange = session.liveness.ended.run_until_cancelled(async {
            let (_slots, place) = self.reserve(&session, R::FLOW_CONTROL).await?;
            let (id, response) = R::pending(&self.requests)
                .register(node)
                .ok_or(RequestError::TooMany)?;
            let kind = Some(request.into_message(id));
            place.send(Ok(FromController { kind }));
            response.await.map_err(|_| RequestError::Disconnected)
        });
        let response = match R::TIMEOUT {
            Some(limit) => timeout(limit, exchange)
                .await
                .map_err(|_| RequestError::TimedOut)?,
            None => exchange.await,
        };
        response.ok_or(RequestError::Disconnected)?
    }

    /// Returns the slots that a request holds until its response, and its place in the session's queue.
    async fn reserve<'a>(
        &'a self,
        session: &'a OpenSession,
        flow_control: FlowControl,
    ) -> Result<(Vec<SemaphorePermit<'a>>, QueuePlace<'a>), RequestError> {
        let (out, mut slots) = (&session.out, Vec::new());
        let place = match flow_control {
            FlowControl::None => out.try_reserve(),
            FlowControl::Probe => {
                slots.extend(session.probe_slots.acquire().await);
                slots.extend(self.probe_limit.0.acquire().await);
                out.reserve().await.map_err(TrySendError::from)
            }
            FlowControl::Chunk => {
                slots.extend(session.chunk_slots.acquire().await);
                // Abandoned chunks stay in the queue, and must not fill it.
                if out.max_capacity() - out.capacity() >= 2 * MAX_CHUNKS_PER_SESSION {
                    return Err(RequestError::Congested);
                }
                out.try_reserve()
            }
        };
        match place {
            Ok(place) => Ok((slots, place)),
            Err(TrySendError::Full(())) => Err(RequestError::Congested),
            Err(TrySendError::Closed(())) => Err(RequestError::Disconnected),
        }
    }

    /// Delivers a node's response to the waiting request.
    pub(crate) fn complete<R: Request>(&self, node: &str, id: u64, response: R::Response) {
        R::pending(&self.requests).complete(node, id, response);
    }

    /// Asks a node for the changed blocks between its snapshot replicas. The error is a human-readable
    /// message. Cancel-safe.
    pub fn find_changes<'a>(
        &'a self,
        node: &'a str,
        request: FindChangedBlocks,
    ) -> BoxFuture<'a, Result<ChangedBlocks, String>> {
        Box::pin(async move {
            let changed = self.request(node, request).await.map_err(RequestError::reason)?;
            if changed.error.is_empty() {
                Ok(changed)
            } else {
                Err(changed.error)
            }
        })
    }

    /// Returns the permit to relay one chunk of an import or export, or `None` at the limit.
    pub(crate) fn admit_chunk(&self) -> Option<SemaphorePermit<'_>> {
        self.chunk_limit.0.try_acquire().ok()
    }

    /// Number of open sessions.
    pub fn count(&self) -> usize {
        self.lock().len()
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, BTreeMap<String, OpenSession>> {
        lock(&self.open)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use stor_proto::satellite::{CheckRequest, CheckResponse};

    use super::*;

    #[test]
    fn request_ends_with_the_response_of_its_node_or_with_the_session() {
        let (sessions, (out, _queue)) = (Sessions::default(), mpsc::channel(2));
        let request = || Box::pin(sessions.request("s1", CheckRequest::default()));
        assert_eq!(request().now_or_never(), Some(Err(RequestError::Disconnected)));

        let claim = sessions.claim("s1", &out, None);
        let (mut first, mut second) = (request(), request());
        assert_eq!(first.as_mut().now_or_never(), None);
        assert_eq!(second.as_mut().now_or_never(), None);
        assert_eq!(request().now_or_never(), Some(Err(RequestError::Congested)));

        sessions.complete::<CheckRequest>("s1", 0, CheckResponse::default());
        sessions.complete::<CheckRequest>("s2", 1, CheckResponse::default());
        assert_eq!(first.now_or_never(), Some(Ok(CheckResponse::default())));
        assert_eq!(second.as_mut().now_or_never(), None);
        drop(claim);
        assert_eq!(second.now_or_never(), Some(Err(RequestError::Disconnected)));
    }
}
