//! Who this controller is to the others. In its directory, mode 0600:
//!
//! * `authority.pem`: the cluster's certificate authority, with its private key; the same on every controller. Whoever
//!   has it can make members of the cluster. It is in no log, snapshot or backup of the catalogue: keep a copy where
//!   backups are kept safe, for the day on which all controllers are lost.
//! * `authority-next.pem`: the same of the one that takes its place, until it does. Where that was broken off, the key is worth
//!   nothing, for nobody believes it, and whoever begins again makes another one.
//! * `identity.pem`: this controller's key and certificate, and whom it believes.

use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::{Duration, Instant};

use stor_pki::{
    Authority, AuthorityError, Believed, Credentials, CredentialsError, Identity, JoinToken, Pin, PrivateKey,
    SecretFileError, Trust, TrustError,
};
use thiserror::Error;
use tokio::sync::watch;

const AUTHORITY: &str = "authority.pem";
const NEXT: &str = "authority-next.pem";
const IDENTITY: &str = "identity.pem";
/// The key of a controller that is joining.
const KEY: &str = "key.pem";
/// The whole of joining, as long as the cluster is asked to take it in afterwards.
const JOIN: Duration = Duration::from_mins(3);
/// Then it is said why it takes so long.
const ATTEMPT: Duration = Duration::from_secs(5);

/// The controller can't show who it is.
#[derive(Debug, Error)]
pub enum IdentityError {
    /// The authority is not there.
    #[error(
        "{} is missing: without it this controller is none of the cluster's. Copy it from another controller's directory, \
         or remove this controller and let it join anew", path.display()
    )]
    Missing {
        /// The file.
        path: PathBuf,
    },
    /// Its file.
    #[error(transparent)]
    File(#[from] SecretFileError),
    /// What is in it.
    #[error("{}: {source}", path.display())]
    Authority {
        /// The file.
        path: PathBuf,
        /// Why not.
        source: AuthorityError,
    },
    /// The controller's own.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// The same.
    #[error(transparent)]
    Trust(#[from] TrustError),
    /// That of another authority.
    #[error("the key of the next authority, which another controller sent, can't be used: {0}")]
    Sent(#[source] AuthorityError),
    /// The cluster has another authority now.
    #[error(
        "the key of the authority that issues certificates now is not here yet; the leading controller brings it"
    )]
    Lacking,
    /// The cluster took nobody in.
    #[error(transparent)]
    Join(#[from] stor_pki::JoinError),
}

/// The subject of a controller's certificate.
#[derive(Clone, Debug)]
pub struct Subject {
    /// The controller's name.
    pub name: String,
    /// The host names and addresses under which it is reached.
    pub hosts: Vec<String>,
}

/// What a controller shows, and what it makes certificates with.
#[derive(Debug)]
pub struct Papers {
    /// For its connections.
    pub trust: Trust,
    /// Held by whoever looks up what the catalogue says and changes the files after it.
    pub files: tokio::sync::Mutex<()>,
    dir: PathBuf,
    subject: Subject,
    issuing: RwLock<Issuing>,
    changes: watch::Sender<u64>,
}

/// What goes with a certificate that is made now.
#[derive(Clone, Debug)]
pub struct Issuing {
    /// Makes it.
    pub authority: Arc<Authority>,
    /// Whom its owner is to believe.
    pub believed: Arc<Believed>,
}

impl Papers {
    /// What certificates are made with.
    pub fn issuing(&self) -> Issuing {
        self.issuing
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// The authority that issues certificates.
    pub fn authority(&self) -> Arc<Authority> {
        self.issuing().authority
    }

    /// Moves whenever [`Papers::issuing`] does.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    /// Whether the key of an authority is here, which may not issue yet; by its fingerprint. Blocks on the disk.
    pub fn has_authority(&self, fingerprint: &str) -> Result<bool, IdentityError> {
        if self.authority().pin().to_string() == fingerprint {
            return Ok(true);
        }
        let next = successor(&self.dir)?;
        Ok(next.is_some_and(|next| next.pin().to_string() == fingerprint))
    }

    /// Keeps an authority that is to issue certificates as soon as the catalogue says so. Blocks on the disk.
    pub fn keep_successor(&self, authority: &Authority) -> Result<(), IdentityError> {
        stor_pki::write_secret(&self.dir.join(NEXT), authority.to_pem().as_bytes())?;
        // Whoever waits for it looks again.
        self.changes.send_modify(|n| *n = n.wrapping_add(1));
        Ok(())
    }

    /// Shows and believes from now on what the catalogue says; whether that is new. A certificate that is due is renewed. Of
    /// another authority the key stays only if that is `next`. Killed in between, it is done again at the next look. Blocks on the
    /// disk; one at a time.
    pub fn follow(&self, believed: Believed, next: Option<Pin>) -> Result<bool, IdentityError> {
        let now = self.issuing();
        let first = believed.authorities.first();
        let kept = successor(&self.dir)?;
        let successor = if first == Some(now.authority.certificate()) {
            if kept.is_some_and(|kept| Some(kept.pin()) != next) {
                forget_successor(&self.dir);
            }
            None
        } else {
            let kept = kept.filter(|kept| Some(kept.certificate()) == first);
            Some(Arc::new(kept.ok_or(IdentityError::Lacking)?))
        };
        let shown = self.trust.credentials();
        let due = shown.is_due();
        if successor.is_none() && !due && *now.believed == believed {
            return Ok(false);
        }
        let authority = successor.clone().unwrap_or(now.authority);
        let kept = shown.believing(&believed).filter(|_| !due);
        let is_new = kept.is_none();
        let credentials = kept.map_or_else(|| issue(&self.subject, &authority, &believed), Ok)?;
        credentials.store(&self.dir.join(IDENTITY))?;
        if is_new {
            tracing::info!("the controller has a new certificate");
        }
        if successor.is_some() {
            // Last: with it, this is done.
            succeed(&self.dir, &authority)?;
        }
        self.trust.replace(credentials)?;
        let believed = Arc::new(believed);
        *self.issuing.write().unwrap_or_else(PoisonError::into_inner) = Issuing { authority, believed };
        self.changes.send_modify(|n| *n = n.wrapping_add(1));
        Ok(true)
    }

    /// Has a certificate that is due renewed by what is here already. For a controller that does not hear what the catalogue says, which may
    /// be for want of a good one: it began with a wrong clock. Blocks on the disk; one at a time.
    pub fn renew(&self) -> Result<(), IdentityError> {
        if !self.trust.credentials().is_due() {
            return Ok(());
        }
        let Issuing { authority, believed } = self.issuing();
        let credentials = issue(&self.subject, &authority, &believed)?;
        credentials.store(&self.dir.join(IDENTITY))?;
        tracing::info!("the controller has a new certificate");
        Ok(self.trust.replace(credentials)?)
    }
}

/// The authority that is to issue certificates next. One that is damaged is sent again.
fn successor(dir: &Path) -> Result<Option<Authority>, IdentityError> {
    let pem = stor_pki::read_secret(&dir.join(NEXT))?;
    Ok(pem.and_then(|pem| Authority::from_pem(&String::from_utf8_lossy(&pem)).ok()))
}

/// It issues them from now on.
fn succeed(dir: &Path, authority: &Authority) -> Result<(), IdentityError> {
    stor_pki::write_secret(&dir.join(AUTHORITY), authority.to_pem().as_bytes())?;
    forget_successor(dir);
    tracing::info!(authority = %authority.pin(), "another authority issues certificates now");
    Ok(())
}

fn forget_successor(dir: &Path) {
    let path = dir.join(NEXT);
    if let Err(error) = std::fs::remove_file(&path) {
        tracing::warn!(path = %path.display(), %error, "a copy of an authority's key could not be removed");
    }
}

fn authority(path: &Path) -> Result<Option<Authority>, IdentityError> {
    let Some(pem) = stor_pki::read_secret(path)? else {
        return Ok(None);
    };
    let authority =
        Authority::from_pem(&stor_input::text::decode(&pem)).map_err(|source| IdentityError::Authority {
            path: path.to_owned(),
            source,
        })?;
    Ok(Some(authority))
}

/// For the first controller of a cluster: makes the authority. What an earlier attempt made is gone on with.
pub fn make(dir: &Path) -> Result<(), IdentityError> {
    if authority(&dir.join(AUTHORITY))?.is_some() {
        return Ok(());
    }
    make_anew(dir, None)
}

/// For a controller that is restored: makes the authority, or takes that of `from`, a copy of another controller's
/// `authority.pem`.
pub fn make_anew(dir: &Path, from: Option<&Path>) -> Result<(), IdentityError> {
    let path = dir.join(AUTHORITY);
    let made = match from {
        Some(from) => authority(from)?.ok_or_else(|| IdentityError::Missing {
            path: from.to_owned(),
        })?,
        None => Authority::generate().map_err(|source| IdentityError::Authority {
            path: path.clone(),
            source,
        })?,
    };
    Ok(stor_pki::write_secret(&path, made.to_pem().as_bytes())?)
}

/// For a further controller: asks the cluster at `seeds` for both, with a token. Not again where they are there.
pub async fn join(
    dir: &Path,
    subject: &Subject,
    seeds: &[String],
    token: &JoinToken,
) -> Result<(), IdentityError> {
    let path = dir.join(AUTHORITY);
    if authority(&path)?.is_some() {
        return Ok(());
    }
    let key = PrivateKey::open(&dir.join(KEY))?;
    let who = Identity::controller(&subject.name);
    let credentials = ask(seeds, token, &who, &key, &subject.hosts).await?;
    let trust = Trust::new(credentials.clone())?;
    let authority = stor_pki::authority(seeds, &trust, &who, JOIN).await?;
    credentials.store(&dir.join(IDENTITY))?;
    // Last: with it, this is done.
    Ok(stor_pki::write_secret(&path, authority.to_pem().as_bytes())?)
}

/// Asks until somebody answers: a seed may be about to start.
async fn ask(
    seeds: &[String],
    token: &JoinToken,
    who: &Identity,
    key: &PrivateKey,
    hosts: &[String],
) -> Result<Credentials, stor_pki::JoinError> {
    let deadline = Instant::now() + JOIN;
    loop {
        match stor_pki::join(seeds, token, who, key, hosts, ATTEMPT).await {
            Err(error @ stor_pki::JoinError::Unreachable { .. }) if Instant::now() < deadline => {
                tracing::warn!(%error, "the cluster cannot be reached yet; asking on");
            }
            joined => return joined,
        }
    }
}

/// What a controller that was made or has joined shows. Its certificate is made here, when there is none, it is due, or
/// the controller has new addresses.
pub fn open(dir: &Path, subject: &Subject) -> Result<Papers, IdentityError> {
    let path = dir.join(AUTHORITY);
    let mut authority = authority(&path)?.ok_or(IdentityError::Missing { path })?;
    let known = Credentials::load(&dir.join(IDENTITY));
    // Killed when it had a certificate of the next one and did not issue by it yet: what it says and does has to fit.
    if let Ok(Some(known)) = &known
        && let Some(next) = successor(dir)?.filter(|next| known.roots().first() == Some(next.certificate()))
    {
        succeed(dir, &next)?;
        authority = next;
    }
    let is_current =
        |known: &Credentials| !known.is_due() && subject.hosts.iter().all(|host| known.covers(host));
    let credentials = match known {
        Ok(Some(known)) if is_current(&known) && known.roots().first() == Some(authority.certificate()) => {
            known
        }
        // A damaged one is replaced like one that is old: the authority is here.
        Ok(old) => {
            let known = old.map(|old| old.believed().clone());
            let known = known.filter(|known| known.authorities.first() == Some(authority.certificate()));
            renewed(dir, subject, &authority, known)?
        }
        Err(CredentialsError::Damaged(_)) => renewed(dir, subject, &authority, None)?,
        Err(error) => return Err(error.into()),
    };
    Ok(Papers {
        issuing: RwLock::new(Issuing {
            authority: Arc::new(authority),
            believed: Arc::new(credentials.believed().clone()),
        }),
        trust: Trust::new(credentials)?,
        files: tokio::sync::Mutex::default(),
        dir: dir.to_owned(),
        subject: subject.clone(),
        changes: watch::Sender::new(0),
    })
}

/// `believed`: as far as it is known; the catalogue says the rest as soon as it can be read.
fn renewed(
    dir: &Path,
    subject: &Subject,
    authority: &Authority,
    believed: Option<Believed>,
) -> Result<Credentials, IdentityError> {
    let believed = believed.unwrap_or_else(|| vec![authority.certificate().clone()].into());
    let credentials = issue(subject, authority, &believed)?;
    credentials.store(&dir.join(IDENTITY))?;
    Ok(credentials)
}

/// `believed` has to name the authority first.
fn issue(
    subject: &Subject,
    authority: &Authority,
    believed: &Believed,
) -> Result<Credentials, IdentityError> {
    let credentials = Credentials::issue(authority, &Identity::controller(&subject.name), &subject.hosts)?;
    credentials.believing(believed).ok_or(IdentityError::Lacking)
}

#[cfg(test)]
mod tests;
