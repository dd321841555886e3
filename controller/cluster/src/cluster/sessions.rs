//! The open sessions, and how they learn that what their node should hold may have changed.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use stor_proto::satellite::{Changed, FindChanges, FromController, from_controller};
use tokio::sync::{mpsc, oneshot, watch};

use super::Liveness;
use super::registration_limit::News;

/// The queue of messages to one satellite.
pub(crate) type Outgoing = mpsc::Sender<Result<FromController, tonic::Status>>;

/// The open sessions of this controller.
#[derive(Debug, Default)]
pub struct Sessions {
    open: Mutex<BTreeMap<String, Open>>,
    asked: Mutex<Asked>,
    /// What nodes say of themselves and is written.
    pub(crate) news: News,
}

/// Looks into snapshots that were asked for, and who waits for them.
#[derive(Debug, Default)]
struct Asked {
    next: u64,
    waiting: BTreeMap<u64, (String, oneshot::Sender<Changed>)>,
}

/// A node takes three seconds, and may be busy.
const LOOK: Duration = Duration::from_secs(20);
/// Looks that are waited for at once.
const MOST_LOOKS: usize = 64;

#[derive(Debug)]
struct Open {
    /// Entry of the log that last touched what the node should hold.
    desired: watch::Sender<u64>,
    liveness: Arc<Liveness>,
    out: Outgoing,
}

/// A session's exclusive hold on its node. Dropping it ends the registration.
#[derive(Debug)]
pub(crate) struct Claim<'a> {
    sessions: &'a Sessions,
    node: &'a str,
    pub(crate) liveness: Arc<Liveness>,
    /// Changes when the node's desired state may have changed.
    pub(crate) touched: watch::Receiver<u64>,
    /// See [`Liveness::requests`].
    pub(crate) probes: watch::Receiver<u64>,
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        let mut open = self.sessions.lock();
        let is_mine = |open: &Open| Arc::ptr_eq(&open.liveness, &self.liveness);
        if open.get(self.node).is_some_and(is_mine) {
            open.remove(self.node);
        }
        self.liveness.ended.cancel();
    }
}

impl Sessions {
    /// The node's open session.
    pub(crate) fn current(&self, node: &str) -> Option<Arc<Liveness>> {
        self.lock().get(node).map(|open| Arc::clone(&open.liveness))
    }

    /// Registers a session in place of `dead`. `None` if the node has any other session.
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
        let (desired, touched) = watch::channel(0);
        let liveness = Arc::new(Liveness::new());
        let claim = Claim {
            sessions: self,
            node,
            touched,
            probes: liveness.requests(),
            liveness: Arc::clone(&liveness),
        };
        let open = Open {
            desired,
            liveness,
            out: out.clone(),
        };
        all.insert(node.to_owned(), open);
        Some(claim)
    }

    /// Tells sessions that their node's desired state may have changed.
    pub fn touch(&self, touched: &[(String, u64)]) {
        let open = self.lock();
        for (node, index) in touched {
            if let Some(open) = open.get(node) {
                open.desired.send_if_modified(|at| {
                    let newer = *index > *at;
                    *at = (*at).max(*index);
                    newer
                });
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

    /// Tells a node's satellite something that is no state. Whether it could be handed over.
    pub fn tell(&self, node: &str, kind: from_controller::Kind) -> bool {
        let message = FromController { kind: Some(kind) };
        let open = self.lock();
        open.get(node)
            .is_some_and(|open| open.out.try_send(Ok(message)).is_ok())
    }

    /// Has a node look into copies of snapshots. The error is for people. Cancel-safe.
    pub async fn find_changes(&self, node: &str, mut ask: FindChanges) -> Result<Changed, String> {
        let (tell, told) = oneshot::channel();
        {
            let mut asked = self.asked();
            asked.waiting.retain(|_, (_, waits)| !waits.is_closed());
            if asked.waiting.len() >= MOST_LOOKS {
                return Err("too many are looked into at once; ask again".to_owned());
            }
            ask.id = asked.next;
            asked.next += 1;
            asked.waiting.insert(ask.id, (node.to_owned(), tell));
        }
        if !self.tell(node, from_controller::Kind::FindChanges(ask)) {
            return Err(format!("node {node} is not connected"));
        }
        match tokio::time::timeout(LOOK, told).await {
            Ok(Ok(changed)) if changed.error.is_empty() => Ok(changed),
            Ok(Ok(changed)) => Err(changed.error),
            Ok(Err(_)) | Err(_) => Err(format!("node {node} does not answer")),
        }
    }

    /// What a node found.
    pub(crate) fn changed(&self, node: &str, changed: Changed) {
        let mut asked = self.asked();
        if asked.waiting.get(&changed.id).is_some_and(|(of, _)| of == node)
            && let Some((_, waits)) = asked.waiting.remove(&changed.id)
        {
            // Nobody may wait any more.
            drop(waits.send(changed));
        }
    }

    fn asked(&self) -> std::sync::MutexGuard<'_, Asked> {
        self.asked.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Number of open sessions.
    pub fn count(&self) -> usize {
        self.lock().len()
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, BTreeMap<String, Open>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
