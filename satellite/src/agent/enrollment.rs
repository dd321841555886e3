//! The node as a member of the cluster: the certificate it shows the controllers, how it gets one, and another in time.
//!
//! `STATE/identity.pem` (mode 0600) has the node's key and certificate and whom it believes, as the controllers say; `STATE/key.pem`
//! the key while it joins; `STATE/joined` the id of the token it joined with last, so that one that stays in a unit
//! file or a container's environment is used once, and another one makes the node join again.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use stor_host::atomic_file::sync_directory;
use stor_pki::{
    Believed, Credentials, CredentialsError, GivenError, Identity, JoinError, JoinToken, PrivateKey, Trust,
    TrustError,
};
use stor_proto::satellite::Believe;
use thiserror::Error;
use tokio::sync::watch;

use super::{Options, controller_selection};
use crate::state_dir::Paths;
use crate::state_file::{self, ReplaceError};

/// One attempt to join; then it is said in the log, and tried again.
const JOIN: Duration = Duration::from_secs(20);
/// Before the second attempt to join again with a new token; doubles.
const JOIN_AGAIN: Duration = Duration::from_secs(5);
/// Between attempts to get a certificate of an authority that has just begun to issue, or to write one down.
const AGAIN: Duration = Duration::from_secs(1);
/// Between looks whether there is a new token.
const LOOK: Duration = Duration::from_hours(1);

/// The node is no member.
#[derive(Debug, Error)]
pub enum MemberError {
    /// Never was.
    #[error(
        "node {node} has not joined the cluster yet: make a token with `storctl node token {node}` and give it with \
         --join-token-file or in STOR_JOIN_TOKEN"
    )]
    NoToken {
        /// Its name.
        node: String,
    },
    /// Its files.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// The same.
    #[error(transparent)]
    Trust(#[from] TrustError),
    /// The same.
    #[error(transparent)]
    Write(#[from] ReplaceError),
    /// Refused.
    #[error(transparent)]
    Join(#[from] JoinError),
    /// Its token.
    #[error(transparent)]
    Token(#[from] GivenError),
}

/// When the node tries next to join again.
#[derive(Clone, Copy, Debug)]
struct Joining {
    at: Instant,
    /// Before the next attempt.
    pause: Duration,
}

impl Joining {
    fn later(self, pause: Duration) -> Self {
        Self {
            at: Instant::now() + self.pause,
            pause,
        }
    }
}

/// Where a node's papers are.
#[derive(Clone, Debug)]
pub struct Papers {
    identity: PathBuf,
    key: PathBuf,
    joined: PathBuf,
}

impl Papers {
    /// In a state directory.
    pub fn in_dir(paths: &Paths) -> Self {
        let root = paths.root();
        Self {
            identity: paths.identity(),
            key: root.join("key.pem"),
            joined: root.join("joined"),
        }
    }

    /// What the node shows, where it has joined.
    pub fn load(&self) -> Option<Trust> {
        let credentials = Credentials::load(&self.identity).map_err(MemberError::from);
        let trust = credentials.and_then(|known| Ok(known.map(Trust::new).transpose()?));
        trust.unwrap_or_else(|error| {
            tracing::error!(%error, "the node's certificate can't be used; it has to join again");
            None
        })
    }

    /// What the node shows, which was just loaded or stored. `tell` gets its digest.
    pub fn kept(&self, trust: &Trust, tell: watch::Sender<String>) -> OnDisk {
        let mut kept = OnDisk {
            credentials: trust.credentials(),
            tell,
            failed: None,
        };
        // The agent may have been killed between the file's new name and this.
        let synced = self.identity.parent().map_or(Ok(()), sync_directory);
        kept.tell(synced.map_err(|error| error.to_string()));
        kept
    }

    /// Joins the cluster. Cancel-safe: repeat it.
    pub async fn join_first(&self, options: &Options) -> Result<Trust, MemberError> {
        let token =
            JoinToken::given(options.join_token_file.as_deref())?.ok_or_else(|| MemberError::NoToken {
                node: options.node.clone(),
            })?;
        loop {
            match self.join(options, &token, JOIN).await {
                Err(MemberError::Join(error @ JoinError::Unreachable { .. })) => {
                    tracing::warn!(%error, "the node has not joined the cluster yet; asking on");
                }
                joined => return Ok(Trust::new(joined?)?),
            }
        }
    }

    /// A token that the node has not joined with, when it has one: then it is to join again.
    fn new_token(&self, options: &Options) -> Option<JoinToken> {
        // Its file may be gone: it was of use once.
        let given = JoinToken::given(options.join_token_file.as_deref())
            .ok()
            .flatten();
        given.filter(|token| !self.was_used(token))
    }

    fn was_used(&self, token: &JoinToken) -> bool {
        std::fs::read_to_string(&self.joined).is_ok_and(|id| id.trim() == token.id.to_string())
    }

    async fn join(
        &self,
        options: &Options,
        token: &JoinToken,
        limit: Duration,
    ) -> Result<Credentials, MemberError> {
        let key = PrivateKey::open(&self.key)?;
        let who = Identity::node(&options.node);
        let credentials = stor_pki::join(&options.controllers, token, &who, &key, &[], limit).await?;
        credentials.store(&self.identity)?;
        state_file::replace(&self.joined, token.id.to_string().as_bytes())?;
        // The next token comes with another key: who has a copy of this one is nobody then.
        if let Err(error) = std::fs::remove_file(&self.key) {
            tracing::warn!(path = %self.key.display(), %error, "a key that was used could not be removed");
        }
        tracing::info!(node = options.node, "the node joined the cluster");
        Ok(credentials)
    }

    /// For as long as the agent runs: joins again with a new token, renews the certificate when it is due or another authority
    /// issues them, believes whom the controllers say.
    pub async fn tend(
        self,
        options: Options,
        learnt: PathBuf,
        trust: Trust,
        mut believe: watch::Receiver<Option<Believe>>,
        mut kept: OnDisk,
    ) {
        let mut joining = Joining {
            at: Instant::now(),
            pause: JOIN_AGAIN,
        };
        loop {
            joining = self.join_again(&options, &trust, joining).await;
            let told = believe.borrow_and_update().clone();
            let follows = told.is_none_or(|told| follow(&trust, told));
            if !follows || trust.credentials().is_due() {
                say_if_expired(&options.node, &trust);
                match self.renew(&options, &learnt, &trust).await {
                    Ok(()) => tracing::info!("the node has a new certificate"),
                    Err(error) => tracing::warn!(%error, "the node has no new certificate yet; tried again"),
                }
            }
            kept.store(&self.identity, &trust);
            // What came with the certificate may not be all yet: the leader may have been about to change, too.
            let pause = if follows && kept.failed.is_none() {
                trust.credentials().next_look()
            } else {
                AGAIN
            };
            tokio::select! {
                () = tokio::time::sleep_until(joining.at.min(Instant::now() + pause).into()) => {}
                Ok(()) = believe.changed() => {}
            }
        }
    }

    /// With a token that it was given and has not joined with, if it is time for that.
    async fn join_again(&self, options: &Options, trust: &Trust, joining: Joining) -> Joining {
        if Instant::now() < joining.at {
            return joining;
        }
        let Some(token) = self.new_token(options) else {
            return joining.later(LOOK);
        };
        let joined = match self.join(options, &token, JOIN).await {
            Ok(credentials) => trust.replace(credentials).map_err(MemberError::from),
            Err(error) => Err(error),
        };
        match joined {
            Ok(()) => joining.later(LOOK),
            Err(error) => {
                tracing::warn!(%error, "the node did not join again; it goes on with the certificate it has");
                joining.later((joining.pause * 2).min(LOOK))
            }
        }
    }

    async fn renew(&self, options: &Options, learnt: &Path, trust: &Trust) -> Result<(), MemberError> {
        // Those it was started with may all have been replaced since.
        let mut controllers = controller_selection::load(learnt);
        controllers.extend(options.controllers.iter().cloned());
        let who = Identity::node(&options.node);
        let renewed = stor_pki::renew(&controllers, trust, &who, &[], JOIN).await?;
        Ok(trust.replace(renewed)?)
    }
}

/// Controllers take nobody's word whose certificate has expired, so that it can't be renewed. Other nodes do.
fn say_if_expired(node: &str, trust: &Trust) {
    if let Some(ago) = trust.credentials().expired() {
        tracing::error!(
            days = ago.as_secs() / (24 * 3600),
            "the certificate of node {node} has expired, if this machine's clock is right, and no controller knows the node by \
             it any more: make a token with `storctl node token {node}`, give it with --join-token-file or in STOR_JOIN_TOKEN, and \
             restart the satellite"
        );
    }
}

/// Believes whom a controller says. `false`: for that, the node needs a new certificate first.
fn follow(trust: &Trust, told: Believe) -> bool {
    let known = trust.credentials();
    let mut believed = Believed::new(told.authorities, told.bridge, &told.revoked);
    if told.keep {
        believed.revoked.extend(&known.believed().revoked);
    }
    if *known.believed() == believed {
        return true;
    }
    let Some(following) = known.believing(&believed) else {
        return false;
    };
    if let Err(error) = trust.replace(following) {
        tracing::error!(%error, "the node can't believe whom the controllers say");
    }
    true
}

/// What the node shows and believes, as it is on its disk. What is new counts at once, and is reported only when it would be
/// there after a crash: whoever shuts out those without a new certificate goes by that.
#[derive(Debug)]
pub struct OnDisk {
    credentials: Credentials,
    tell: watch::Sender<String>,
    /// Why the last attempt to write did not succeed.
    failed: Option<String>,
}

impl OnDisk {
    /// Writes down what has changed since.
    fn store(&mut self, identity: &Path, trust: &Trust) {
        let now = trust.credentials();
        let known = &self.credentials;
        let same = now.certificate() == known.certificate() && now.believed() == known.believed();
        if same && self.failed.is_none() {
            return;
        }
        let stored = now.store(identity);
        if stored.is_ok() {
            self.credentials = now;
        }
        self.tell(stored.map_err(|error| error.to_string()));
    }

    fn tell(&mut self, stored: Result<(), String>) {
        let failed = stored.err();
        match &failed {
            None => drop(self.tell.send_replace(self.credentials.believed().digest())),
            Some(error) if failed != self.failed => {
                tracing::error!(%error, "the node's certificate, or whom it believes, can't be written down; tried again");
            }
            Some(_) => {}
        }
        self.failed = failed;
    }
}

#[cfg(test)]
mod tests {
    use stor_pki::{Authority, KeyId};

    use super::*;

    #[test]
    fn only_what_is_on_the_disk_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let papers = Papers {
            identity: dir.path().join("identity.pem"),
            key: dir.path().join("key.pem"),
            joined: dir.path().join("joined"),
        };
        let authority = Authority::generate().unwrap();
        let credentials = Credentials::issue(&authority, &Identity::node("s1"), &[]).unwrap();
        credentials.store(&papers.identity).unwrap();
        let trust = papers.load().unwrap();
        let (tell, told) = watch::channel(String::new());
        let mut kept = papers.kept(&trust, tell);
        let before = credentials.believed().digest();
        assert_eq!(*told.borrow(), before);

        // As with a full disk: the file can't be made.
        let draft = dir.path().join("identity.pem.new");
        std::fs::create_dir(&draft).unwrap();
        let key = KeyId("0a".repeat(32));
        let revoked = stor_pki::Revoked::from_iter([key.clone()]);
        let believe = Believe {
            authorities: vec![authority.certificate().to_vec()],
            revoked: revoked.to_bytes(),
            ..Believe::default()
        };
        assert!(follow(&trust, believe));
        kept.store(&papers.identity, &trust);
        assert!(trust.believed().revoked.contains(&key), "it counts at once");
        assert_eq!(*told.borrow(), before, "it would be gone after a crash");

        std::fs::remove_dir(&draft).unwrap();
        kept.store(&papers.identity, &trust);
        assert_eq!(*told.borrow(), trust.believed().digest());
        let stored = Credentials::load(&papers.identity).unwrap().unwrap();
        assert!(stored.believed().revoked.contains(&key));
    }
}
