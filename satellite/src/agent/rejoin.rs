//! Detection of obsolete state on a diskless node, and its replacement with `--rejoin`.
//!
//! The state is obsolete if it belongs to another node name, to another cluster than the join token, or to a
//! deleted node. Without `--rejoin`, the satellite only logs the remedy. With it, the state is discarded if
//!
//! * the leader of the token's cluster has answered and accepts the token, and
//! * the node has no pools and no volume in use (see [`super::reset`]).
//!
//! Unreachable controllers therefore never cause a discard. Neither does a restored catalogue: it keeps its
//! cluster ID, and has not revoked the key of a node that it does not know. A machine whose name another
//! machine has taken does not rejoin with the same token, or the two would displace each other for ever.

use std::path::Path;
use std::time::Duration;

use stor_pki::{Identity, JoinError, JoinToken, PrivateKey, PublicKey, Trust};
use stor_proto::trust::{EnrollmentStatus, KeyState};
use thiserror::Error;
use tokio::sync::watch;
use tokio::time::Instant;

use super::enrollment::{CredentialFiles, EnrollmentError};
use super::probe::ProbeListener;
use super::reset::{self, ResetError};
use super::{AgentError, Options, ShutdownMode};
use crate::attach::engine_release;
use crate::state_dir::{Paths, StateDir, StateDirError};

/// Timeout for asking the leader. Certificate renewal does not wait for it.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between checks. It doubles up to the maximum while the node has no session.
const MIN_CHECK_INTERVAL: Duration = Duration::from_secs(2);
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// Why the state is obsolete.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum Obsolete {
    /// The join token is for another cluster.
    #[error("the state directory belongs to another cluster than the join token")]
    OtherCluster,
    /// The node's key is revoked, and no other key has taken its place.
    #[error("this node was deleted from the cluster")]
    Deleted,
}

/// What the leader's answer means for a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Verdict {
    Keep,
    /// Join with a new key, and keep the state.
    Join,
    Discard(Obsolete),
    /// Another machine has joined under this node's name.
    Displaced,
    TokenRejected,
}

/// `cluster` is the ID in the stored desired state, if there is one.
fn verdict(status: &EnrollmentStatus, cluster: &str, is_token_new: bool) -> Verdict {
    let unchanged = if is_token_new {
        Verdict::Join
    } else {
        Verdict::Keep
    };
    match status.key() {
        _ if !status.token_error.is_empty() => Verdict::TokenRejected,
        _ if !cluster.is_empty() && cluster != status.cluster => Verdict::Discard(Obsolete::OtherCluster),
        KeyState::Revoked => Verdict::Discard(Obsolete::Deleted),
        KeyState::Replaced if !is_token_new => Verdict::Displaced,
        // The node expired long ago, or joined after the backup of a restored catalogue.
        KeyState::Unknown => Verdict::Join,
        KeyState::Unspecified | KeyState::Current | KeyState::Replaced => unchanged,
    }
}

/// What a node with `--rejoin` must do.
#[derive(Debug)]
pub(super) enum Action {
    Join(JoinToken),
    Discard(Obsolete),
}

/// Watches whether the state of a running diskless node is obsolete.
#[derive(Debug)]
pub(super) struct StateWatch {
    paths: Paths,
    /// The cluster ID in the desired state.
    cluster: watch::Receiver<String>,
    has_session: watch::Receiver<bool>,
    next_check: Instant,
    interval: Duration,
    log: RepeatFilter,
}

impl StateWatch {
    pub(super) fn new(
        paths: Paths,
        cluster: watch::Receiver<String>,
        has_session: watch::Receiver<bool>,
    ) -> Self {
        Self {
            paths,
            cluster,
            has_session,
            next_check: Instant::now() + MIN_CHECK_INTERVAL,
            interval: MIN_CHECK_INTERVAL,
            log: RepeatFilter::default(),
        }
    }

    /// Returns when the node must act, and never without `--rejoin`. Cancel-safe.
    pub(super) async fn next_action(&mut self, options: &Options, trust: &Trust) -> Action {
        if options.data_listen.is_some() {
            return std::future::pending().await;
        }
        loop {
            tokio::time::sleep_until(self.next_check).await;
            let token = JoinToken::load(options.join_token_file.as_deref()).ok().flatten();
            let is_new = token.is_some_and(|token| !CredentialFiles::in_dir(&self.paths).was_used(&token));
            // A node can have a session with its old cluster while its token is for a new one.
            let is_settled = *self.has_session.borrow() && !(options.rejoin && is_new);
            let action = match token.filter(|_| !is_settled) {
                Some(token) => self.check(options, trust, token, is_new).await,
                None => None,
            };
            if is_settled {
                (self.interval, self.log) = (MIN_CHECK_INTERVAL, RepeatFilter::default());
            }
            self.next_check = Instant::now() + self.interval;
            self.interval = (self.interval * 2).min(MAX_CHECK_INTERVAL);
            if let Some(action) = action {
                return action;
            }
        }
    }

    async fn check(
        &mut self,
        options: &Options,
        trust: &Trust,
        token: JoinToken,
        is_new: bool,
    ) -> Option<Action> {
        let key = trust.credentials().public_key().ok()?;
        let status = match ask(options, &token, &key).await {
            Ok(status) => status,
            Err(error) => {
                // The session already reports unreachable controllers.
                if options.rejoin && is_new {
                    self.log
                        .warn(format!("cannot join with the new token yet: {error}"));
                }
                return None;
            }
        };
        let verdict = verdict(&status, &self.cluster.borrow(), is_new);
        let remedy = token_remedy(&options.node);
        let problem = match verdict {
            Verdict::Join if options.rejoin => return Some(Action::Join(token)),
            Verdict::Discard(reason) if options.rejoin => {
                match blocking(reset::check, &self.paths, &options.device_dir).await {
                    Ok(()) => return Some(Action::Discard(reason)),
                    Err(error) => format!("{reason}; {error}; retrying"),
                }
            }
            Verdict::Discard(reason) => format!(
                "{reason}; to join again, start the satellite with --rejoin, or stop it and run: stor-satellite \
                 reset --state-dir {}",
                self.paths.root().display()
            ),
            Verdict::Displaced => format!("another machine has joined under this node's name; {remedy}"),
            Verdict::TokenRejected if status.key() == KeyState::Revoked => {
                format!(
                    "this node was deleted or replaced, and {}; {remedy}",
                    status.token_error
                )
            }
            Verdict::TokenRejected if options.rejoin && is_new => format!("{}; {remedy}", status.token_error),
            Verdict::Keep | Verdict::Join | Verdict::TokenRejected => return None,
        };
        self.log.warn(problem);
        None
    }
}

fn token_remedy(node: &str) -> String {
    format!(
        "to let this machine join, give it a new token from `storctl tenant join-token TENANT`, or from `storctl \
         node token {node}` if the node is registered"
    )
}

async fn ask(options: &Options, token: &JoinToken, key: &PublicKey) -> Result<EnrollmentStatus, JoinError> {
    let identity = Identity::node(&options.node);
    stor_pki::enrollment_status(&options.controllers, token, &identity, key, REQUEST_TIMEOUT).await
}

async fn blocking(
    work: fn(&Paths, &Path) -> Result<(), ResetError>,
    paths: &Paths,
    device_dir: &Path,
) -> Result<(), ResetError> {
    let (paths, device_dir) = (paths.clone(), device_dir.to_owned());
    let done = tokio::task::spawn_blocking(move || work(&paths, &device_dir)).await;
    done.map_err(|error| ResetError::Device(error.to_string()))?
}

/// Logs a warning unless it repeats the previous one.
#[derive(Debug, Default)]
struct RepeatFilter(String);

impl RepeatFilter {
    fn warn(&mut self, message: String) {
        if message != self.0 {
            tracing::warn!("{message}");
            self.0 = message;
        }
    }
}

/// Locks the state directory, checks the releases of its engines, and discards state that is known to be obsolete.
/// Returns `None` if a shutdown is requested first. Not cancel-safe.
pub(super) async fn open_state(
    options: &Options,
    shutdown: &mut watch::Receiver<Option<ShutdownMode>>,
) -> Result<Option<StateDir>, AgentError> {
    let open = || StateDir::open(&options.state_dir, &options.node);
    let (old, is_obsolete) = match open() {
        Err(error @ StateDirError::OtherNode { .. }) if options.rejoin => {
            (StateDir::open_existing(&options.state_dir)?.ok_or(error)?, true)
        }
        opened => (opened?, options.rejoin && options.discard_state),
    };
    // This precedes every change, so that the satellite of a refused engine finds the node as it left it.
    engine_release::check(old.paths()).await?;
    if !is_obsolete {
        return Ok(Some(old));
    }
    let is_renamed = old.paths().node() != options.node;
    let removal = async {
        if is_renamed {
            return remove_devices_of_other_node(options, old.paths()).await;
        }
        Ok(blocking(reset::remove_devices, old.paths(), &options.device_dir).await?)
    };
    let probes = ProbeListener::bind(old.paths());
    let answer_probes = async {
        loop {
            probes.answer().await;
        }
    };
    let removed = tokio::select! {
        removed = removal => removed,
        _ = shutdown.wait_for(Option::is_some) => return Ok(None),
        () = answer_probes => return Ok(None),
    };
    if let Err(AgentError::Reset(error @ ResetError::InUse { .. })) = &removed {
        // A user has appeared since the check. Serve it under the old identity, and check again later.
        tracing::warn!("{error}; retrying");
        return Ok(Some(old));
    }
    removed?;
    tracing::info!(node = old.paths().node(), "discarding the node's obsolete state");
    old.remove()?;
    Ok(Some(open()?))
}

/// Waits until the join token is accepted and no volume of the old node is in use. No agent runs meanwhile: the
/// CSI driver would register the old name with Kubernetes. Running engines keep serving.
async fn remove_devices_of_other_node(options: &Options, old: &Paths) -> Result<(), AgentError> {
    let key = PrivateKey::generate().and_then(|key| key.public());
    let key = key.map_err(EnrollmentError::from)?;
    let (mut log, mut interval) = (RepeatFilter::default(), MIN_CHECK_INTERVAL);
    loop {
        let token = CredentialFiles::require_token(options)?;
        let problem = match ask(options, &token, &key).await {
            Err(error) => error.to_string(),
            Ok(status) if !status.token_error.is_empty() => {
                format!("{}; {}", status.token_error, token_remedy(&options.node))
            }
            Ok(_) => match blocking(reset::remove_devices, old, &options.device_dir).await {
                Err(error) if error.is_busy() => error.to_string(),
                removed => return Ok(removed?),
            },
        };
        log.warn(format!(
            "the state directory belongs to node {}; {problem}; retrying",
            old.node()
        ));
        tokio::time::sleep(interval).await;
        interval = (interval * 2).min(MAX_CHECK_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(key: KeyState, token_error: &str) -> EnrollmentStatus {
        EnrollmentStatus {
            cluster: "a".into(),
            key: key.into(),
            token_error: token_error.into(),
        }
    }

    #[test]
    fn state_is_discarded_only_for_another_cluster_or_a_deleted_node() {
        let (other, deleted) = (
            Verdict::Discard(Obsolete::OtherCluster),
            Verdict::Discard(Obsolete::Deleted),
        );
        for (key, cluster, with_used_token, with_new_token) in [
            (KeyState::Current, "a", Verdict::Keep, Verdict::Join),
            (KeyState::Current, "", Verdict::Keep, Verdict::Join),
            // A restored catalogue does not know the node.
            (KeyState::Unknown, "a", Verdict::Join, Verdict::Join),
            (KeyState::Replaced, "a", Verdict::Displaced, Verdict::Join),
            (KeyState::Revoked, "a", deleted, deleted),
            (KeyState::Unknown, "b", other, other),
            // The node has joined the new cluster and kept the state of the old one.
            (KeyState::Current, "b", other, other),
        ] {
            let verdicts = |error| [false, true].map(|is_new| verdict(&status(key, error), cluster, is_new));
            assert_eq!(
                verdicts(""),
                [with_used_token, with_new_token],
                "{key:?} {cluster}"
            );
            assert_eq!(verdicts("expired"), [Verdict::TokenRejected; 2]);
        }
    }
}
