//! Node enrollment: joining the cluster, renewing the node's certificate and updating its trust bundle.
//!
//! * `STATE/identity.pem` (mode 0600) holds the node's key, its certificate and the trust bundle received
//!   from the controllers.
//! * `STATE/key.pem` holds the key while the node is joining.
//! * `STATE/joined` holds the id of the last join token used. A token that remains in a unit file or in a
//!   container's environment is therefore used only once, and a different token makes the node rejoin.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use stor_host::atomic_file::sync_directory;
use stor_pki::{
    Credentials, CredentialsError, Identity, JoinError, JoinToken, LoadTokenError, PrivateKey, Trust,
    TrustBundle, TrustError,
};
use stor_proto::satellite::TrustUpdate;
use stor_satellite_control::state_file::{self, ReplaceError};
use thiserror::Error;
use tokio::sync::watch;

use super::rejoin::{Action, Obsolete, StateWatch};
use super::{Options, controller_selection};
use crate::state_dir::Paths;

/// Timeout of one join or renewal attempt. A failed attempt is logged and retried.
const JOIN_TIMEOUT: Duration = Duration::from_secs(20);
/// Initial backoff between attempts to rejoin with a new token. It doubles after each failure.
const REJOIN_BACKOFF: Duration = Duration::from_secs(5);
/// Interval between attempts to get a certificate from a new CA, or to store a certificate.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between checks for a new join token.
const TOKEN_CHECK_INTERVAL: Duration = Duration::from_hours(1);

/// An error while enrolling the node or renewing its certificate.
#[derive(Debug, Error)]
pub enum EnrollmentError {
    /// The node has never joined and has no join token.
    #[error(
        "node {node} has not joined the cluster yet: create a join token with `storctl node token {node}` \
         and pass it with --join-token-file or in STOR_JOIN_TOKEN"
    )]
    NoToken {
        /// The node's name.
        node: String,
    },
    /// The node's credential files cannot be read or written.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// The node's key, certificate or trust bundle is unusable.
    #[error(transparent)]
    Trust(#[from] TrustError),
    /// A state file cannot be written.
    #[error(transparent)]
    Write(#[from] ReplaceError),
    /// The join or renewal request failed.
    #[error(transparent)]
    Join(#[from] JoinError),
    /// The join token cannot be read or is invalid.
    #[error(transparent)]
    Token(#[from] LoadTokenError),
}

/// The schedule of the next attempt to rejoin.
#[derive(Clone, Copy, Debug)]
struct RejoinSchedule {
    at: Instant,
    /// The delay that follows the next attempt if it fails.
    backoff: Duration,
}

impl RejoinSchedule {
    /// Returns the schedule when the node has no unused token.
    fn idle(now: Instant) -> Self {
        Self {
            at: now + TOKEN_CHECK_INTERVAL,
            backoff: REJOIN_BACKOFF,
        }
    }

    /// Returns the schedule after a failed attempt.
    fn failed(self, now: Instant) -> Self {
        Self {
            at: now + self.backoff,
            backoff: (self.backoff * 2).min(TOKEN_CHECK_INTERVAL),
        }
    }
}

/// The paths of a node's credential files.
#[derive(Clone, Debug)]
pub struct CredentialFiles {
    identity: PathBuf,
    key: PathBuf,
    joined: PathBuf,
}

impl CredentialFiles {
    /// Returns the paths within a state directory.
    pub fn in_dir(paths: &Paths) -> Self {
        let root = paths.root();
        Self {
            identity: paths.identity(),
            key: root.join("key.pem"),
            joined: root.join("joined"),
        }
    }

    /// Loads the node's credentials. Returns `None` if the node has not joined or they are unusable.
    pub fn load(&self) -> Option<Trust> {
        let credentials = Credentials::load(&self.identity).map_err(EnrollmentError::from);
        let trust = credentials.and_then(|stored| Ok(stored.map(Trust::new).transpose()?));
        trust.unwrap_or_else(|error| {
            tracing::error!(%error, "the node's certificate is unusable; the node must rejoin the cluster");
            None
        })
    }

    /// Starts tracking credentials that were just loaded or stored. `digest_sender` receives the digest of
    /// the stored trust bundle.
    pub fn track_stored(&self, trust: &Trust, digest_sender: watch::Sender<String>) -> StoredCredentials {
        let mut stored = StoredCredentials {
            credentials: trust.credentials(),
            digest_sender,
            failed: None,
        };
        // The agent may have been killed after renaming the file but before syncing its directory.
        let synced = self.identity.parent().map_or(Ok(()), sync_directory);
        stored.report(synced.map_err(|error| error.to_string()));
        stored
    }

    /// Joins the cluster for the first time. Cancel-safe: the call can be repeated.
    pub async fn join_first(&self, options: &Options) -> Result<Trust, EnrollmentError> {
        let token = Self::require_token(options)?;
        loop {
            match self.join(options, &token, None).await {
                Err(EnrollmentError::Join(error @ JoinError::Unreachable { .. })) => {
                    tracing::warn!(%error, "cannot join the cluster yet; retrying");
                }
                joined => return Ok(Trust::new(joined?)?),
            }
        }
    }

    pub(super) fn require_token(options: &Options) -> Result<JoinToken, EnrollmentError> {
        JoinToken::load(options.join_token_file.as_deref())?.ok_or_else(|| EnrollmentError::NoToken {
            node: options.node.clone(),
        })
    }

    /// Returns the configured join token if the node has not used it yet, which means that the node must
    /// rejoin.
    fn new_token(&self, options: &Options) -> Option<JoinToken> {
        // The token file may have been deleted, because it is needed only once.
        let given = JoinToken::load(options.join_token_file.as_deref()).ok().flatten();
        given.filter(|token| !self.was_used(token))
    }

    pub(super) fn was_used(&self, token: &JoinToken) -> bool {
        std::fs::read_to_string(&self.joined).is_ok_and(|id| id.trim() == token.id.to_string())
    }

    async fn join(
        &self,
        options: &Options,
        token: &JoinToken,
        current: Option<&Trust>,
    ) -> Result<Credentials, EnrollmentError> {
        let key = PrivateKey::open(&self.key)?;
        let identity = Identity::node(&options.node);
        let controllers = &options.controllers;
        let credentials = match current {
            Some(trust) => {
                let current = trust.credentials().public_key()?;
                stor_pki::rejoin(controllers, token, &identity, (&key, &current), JOIN_TIMEOUT).await?
            }
            None => stor_pki::join(controllers, token, &identity, &key, &[], JOIN_TIMEOUT).await?,
        };
        credentials.store(&self.identity)?;
        state_file::replace(&self.joined, token.id.to_string().as_bytes())?;
        // The next token must be used with a new key, so that a copy of this key is invalid after a rejoin.
        if let Err(error) = std::fs::remove_file(&self.key) {
            tracing::warn!(path = %self.key.display(), %error, "cannot remove the key file used for joining");
        }
        tracing::info!(node = options.node, "the node joined the cluster");
        Ok(credentials)
    }

    /// Maintains the credentials for as long as the agent runs: rejoins when a new token is configured,
    /// renews the certificate when it is due or the CA has changed, and applies the trust bundle sent by the
    /// controllers. Returns only if the state must be discarded.
    pub(super) async fn maintain(
        self,
        options: Options,
        controllers_file: PathBuf,
        trust: Trust,
        mut trust_updates: watch::Receiver<Option<TrustUpdate>>,
        mut stored: StoredCredentials,
        mut state_watch: StateWatch,
    ) -> Obsolete {
        let mut schedule = RejoinSchedule {
            at: Instant::now(),
            backoff: REJOIN_BACKOFF,
        };
        loop {
            schedule = self.rejoin(&options, &trust, schedule).await;
            let update = trust_updates.borrow_and_update().clone();
            let applied = update.is_none_or(|update| apply_trust_update(&trust, update));
            if !applied || trust.credentials().is_due() {
                log_if_expired(&options.node, &trust);
                match self.renew(&options, &controllers_file, &trust).await {
                    Ok(()) => tracing::info!("renewed the node's certificate"),
                    Err(error) => tracing::warn!(%error, "cannot renew the node's certificate; retrying"),
                }
            }
            stored.store(&self.identity, &trust);
            // The trust bundle that came with the certificate may be outdated, because the leader may have
            // been in the middle of the CA rotation too.
            let delay = if applied && stored.failed.is_none() {
                trust.credentials().next_renewal_check()
            } else {
                RETRY_INTERVAL
            };
            let action = tokio::select! {
                () = tokio::time::sleep_until(schedule.at.min(Instant::now() + delay).into()) => continue,
                Ok(()) = trust_updates.changed() => continue,
                action = state_watch.next_action(&options, &trust) => action,
            };
            match action {
                Action::Discard(reason) => return reason,
                Action::Join(token) => {
                    // If the response is lost, the token must count as new, or the node would seem displaced.
                    drop(std::fs::remove_file(&self.joined));
                    self.replace_key(&options, &trust, &token).await;
                }
            }
        }
    }

    /// Rejoins the cluster if an attempt is due and an unused join token is configured.
    async fn rejoin(&self, options: &Options, trust: &Trust, schedule: RejoinSchedule) -> RejoinSchedule {
        if Instant::now() < schedule.at {
            return schedule;
        }
        // With `--rejoin`, the state watch first checks which cluster the token is for.
        match self.new_token(options).filter(|_| !options.rejoin) {
            Some(token) if !self.replace_key(options, trust, &token).await => schedule.failed(Instant::now()),
            _ => RejoinSchedule::idle(Instant::now()),
        }
    }

    /// Joins with a new key and starts using it. Returns whether that succeeded.
    async fn replace_key(&self, options: &Options, trust: &Trust, token: &JoinToken) -> bool {
        let joined = match self.join(options, token, Some(trust)).await {
            Ok(credentials) => trust.replace(credentials).map_err(EnrollmentError::from),
            Err(error) => Err(error),
        };
        if let Err(error) = &joined {
            tracing::warn!(%error, "cannot rejoin the cluster; the node keeps its current certificate");
        }
        joined.is_ok()
    }

    async fn renew(
        &self,
        options: &Options,
        controllers_file: &Path,
        trust: &Trust,
    ) -> Result<(), EnrollmentError> {
        // The controllers from the command line may all have been replaced since the start.
        let mut controllers = controller_selection::load(controllers_file);
        controllers.extend(options.controllers.iter().cloned());
        let identity = Identity::node(&options.node);
        let renewed = stor_pki::renew(&controllers, trust, &identity, &[], JOIN_TIMEOUT).await?;
        Ok(trust.replace(renewed)?)
    }
}

/// Logs an error if the certificate has expired. Controllers reject an expired certificate, so it cannot be
/// renewed. Other nodes still accept it.
fn log_if_expired(node: &str, trust: &Trust) {
    if let Some(ago) = trust.credentials().expired() {
        tracing::error!(
            days = ago.as_secs() / (24 * 3600),
            "the certificate of node {node} has expired according to this machine's clock, and the \
             controllers no longer accept it: create a join token with `storctl node token {node}`, pass it \
             with --join-token-file or in STOR_JOIN_TOKEN, and restart the satellite"
        );
    }
}

/// Applies a trust bundle sent by a controller. Returns `false` if the node needs a new certificate first.
fn apply_trust_update(trust: &Trust, update: TrustUpdate) -> bool {
    let current = trust.credentials();
    let mut bundle = TrustBundle::new(update.authorities, update.cross_certificate, &update.revoked);
    if update.keep {
        bundle.revoked.extend(&current.trust_bundle().revoked);
    }
    if *current.trust_bundle() == bundle {
        return true;
    }
    let Some(updated) = current.with_trust_bundle(&bundle) else {
        return false;
    };
    if let Err(error) = trust.replace(updated) {
        tracing::error!(%error, "cannot apply the trust bundle sent by the controllers");
    }
    true
}

/// The node's credentials and trust bundle as stored on disk. A change takes effect immediately, but is
/// reported only once it is durable, because the controllers rely on that report before they lock out nodes
/// without a new certificate.
#[derive(Debug)]
pub struct StoredCredentials {
    credentials: Credentials,
    digest_sender: watch::Sender<String>,
    /// The error of the last write, if it failed.
    failed: Option<String>,
}

impl StoredCredentials {
    /// Writes the credentials if they have changed or the last write failed.
    fn store(&mut self, identity: &Path, trust: &Trust) {
        let current = trust.credentials();
        let previous = &self.credentials;
        let same = current.certificate() == previous.certificate()
            && current.trust_bundle() == previous.trust_bundle();
        if same && self.failed.is_none() {
            return;
        }
        let stored = current.store(identity);
        if stored.is_ok() {
            self.credentials = current;
        }
        self.report(stored.map_err(|error| error.to_string()));
    }

    fn report(&mut self, stored: Result<(), String>) {
        let failed = stored.err();
        match &failed {
            None => drop(
                self.digest_sender
                    .send_replace(self.credentials.trust_bundle().digest()),
            ),
            Some(error) if failed != self.failed => {
                tracing::error!(%error, "cannot store the node's certificate and trust bundle; retrying");
            }
            Some(_) => {}
        }
        self.failed = failed;
    }
}

#[cfg(test)]
mod tests {
    use stor_pki::{CertificateAuthority, KeyId};

    use super::*;

    #[test]
    fn trust_bundle_is_reported_only_after_it_is_stored() {
        let dir = tempfile::tempdir().unwrap();
        let files = CredentialFiles {
            identity: dir.path().join("identity.pem"),
            key: dir.path().join("key.pem"),
            joined: dir.path().join("joined"),
        };
        let authority = CertificateAuthority::generate().unwrap();
        let credentials = Credentials::issue(&authority, &Identity::node("s1"), &[]).unwrap();
        credentials.store(&files.identity).unwrap();
        let trust = files.load().unwrap();
        let (sender, reported) = watch::channel(String::new());
        let mut tracker = files.track_stored(&trust, sender);
        let before = credentials.trust_bundle().digest();
        assert_eq!(*reported.borrow(), before);

        // Simulate a full disk: the temporary file cannot be created.
        let temporary = dir.path().join("identity.pem.new");
        std::fs::create_dir(&temporary).unwrap();
        let key = KeyId("0a".repeat(32));
        let revoked = stor_pki::RevokedKeys::from_iter([key.clone()]);
        let update = TrustUpdate {
            authorities: vec![authority.certificate().to_vec()],
            revoked: revoked.to_bytes(),
            ..TrustUpdate::default()
        };
        assert!(apply_trust_update(&trust, update));
        tracker.store(&files.identity, &trust);
        assert!(
            trust.trust_bundle().revoked.contains(&key),
            "the revocation takes effect immediately"
        );
        assert_eq!(
            *reported.borrow(),
            before,
            "a trust bundle that is not durable must not be reported"
        );

        std::fs::remove_dir(&temporary).unwrap();
        tracker.store(&files.identity, &trust);
        assert_eq!(*reported.borrow(), trust.trust_bundle().digest());
        let stored = Credentials::load(&files.identity).unwrap().unwrap();
        assert!(stored.trust_bundle().revoked.contains(&key));
    }

    #[test]
    fn rejoin_backoff_restarts_after_an_idle_period() {
        let now = Instant::now();
        let mut schedule = RejoinSchedule::idle(now);
        assert_eq!(schedule.at - now, TOKEN_CHECK_INTERVAL);
        for seconds in [5, 10, 20, 40, 80, 160, 320, 640, 1280, 2560, 3600, 3600] {
            schedule = schedule.failed(now);
            assert_eq!((schedule.at - now).as_secs(), seconds);
        }
    }
}
