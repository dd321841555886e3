//! One authority takes the place of another, while everything goes on.
//!
//! ```text
//! begin:  the leader makes the new one
//!         PrepareAuthority: it is the next                                         controllers keep its key, and no other's
//!         the leader gives the key to every other controller                       nothing has changed yet
//!         SucceedAuthority: it issues from now on, the old one is believed, too    each controller follows its catalogue,
//!                                                                                  each node is told and asks for a new certificate
//! finish: DropAuthority, when nobody is left who needs the old one                 each believes the new one alone
//! ```
//!
//! Of several that are begun at once the catalogue takes one: a controller keeps a key only while its catalogue names the
//! authority. Every program compares what it has with what it is told, so that whoever was killed or away goes on where he was. Who has
//! not heard of the new authority yet believes it all the same, by the bridge that is shown with its certificates. The leader
//! keeps in memory how far the others are, and asks again when it has just begun to lead.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use stor_catalogue::ca::{self, Succession};
use stor_catalogue::{Action, Refused, load};
use stor_host::log_limit::SharedLogLimiter;
use stor_pki::{Authority, AuthorityError, Believed, Pin, fingerprint};
use stor_proto::trust::members_client::MembersClient;
use stor_proto::trust::{Succeeded, Successor};
use stor_raft::MemberInfo;
use thiserror::Error;
use tonic::Status;

use crate::cluster::{Cluster, Context, Look, Trouble};
use crate::credentials::{IdentityError, Issuing};

/// Between looks while the others are asked how far they are.
const ASK: Duration = Duration::from_secs(1);
/// Between looks however much changes: each reads two small tables.
const PAUSE: Duration = Duration::from_millis(100);
/// A controller that does not answer in this time is taken for away.
const ANSWER: Duration = Duration::from_secs(2);
/// The same for whoever begins with another authority and needs all of them.
const KEPT: Duration = Duration::from_secs(8);
/// For this controller's catalogue to name an authority whose key it was sent: it is a heartbeat behind the leader's.
const NAMED: Duration = Duration::from_secs(5);

/// No other authority was begun with.
#[derive(Debug, Error)]
pub enum BeginError {
    /// It could not be made.
    #[error(transparent)]
    Authority(#[from] AuthorityError),
    /// Nor be kept.
    #[error(transparent)]
    Keep(#[from] FollowError),
    /// A controller would be without its key.
    #[error(
        "controller {name} does not answer ({why}): each has to have the key of the new authority before it counts"
    )]
    Away {
        /// Which.
        name: String,
        /// What it says, or what is said of it.
        why: String,
    },
    /// Somebody else began with one, too.
    #[error("somebody else has just begun with another authority, which takes the place of this one")]
    Overtaken,
    /// The catalogue does not take it.
    #[error("{0}")]
    Refused(#[from] Refused),
    /// See [`Trouble`].
    #[error(transparent)]
    Trouble(#[from] Trouble),
}

/// Makes another authority, which issues certificates from now on. Leader only. Repeated after a crash it makes another one,
/// which takes the place of the one that was prepared.
pub fn begin(ctx: &Context) -> BoxFuture<'_, Result<(), BeginError>> {
    Box::pin(async move {
        let cluster = ctx.cluster();
        let away = |member: &MemberInfo, status: &Status| BeginError::Away {
            name: member.peer.name.clone(),
            why: status.message().to_owned(),
        };
        // Nothing is left of what could not even begin.
        for member in others(cluster) {
            answers(cluster, &member)
                .await
                .map_err(|status| away(&member, &status))?;
        }
        let old = cluster.papers.authority();
        let new = Authority::generate()?;
        let of = Succession {
            new: new.certificate_pem(),
            old: old.certificate_pem(),
            bridge: stor_pki::certificate_pem(&new.bridge(&old)?),
        };
        ctx.propose(Action::PrepareAuthority(of.clone())).await??;
        if !keep(cluster, new.to_pem()).await? {
            return Err(BeginError::Overtaken);
        }
        for member in others(cluster) {
            let answer = tell(cluster, &member, &new, KEPT).await;
            let answer = answer.map_err(|status| away(&member, &status))?;
            if !answer.there {
                let next = next(&mut cluster.look_local().await?).await?;
                return Err(if next == Some(new.pin()) {
                    away(&member, &Status::internal("it did not keep the key"))
                } else {
                    BeginError::Overtaken
                });
            }
        }
        ctx.propose(Action::SucceedAuthority(of)).await??;
        Ok(())
    })
}

/// Keeps the key of an authority that the catalogue names as the next one, or as the one that issues; whether it does.
async fn keep(cluster: &Arc<Cluster>, pem: &str) -> Result<bool, FollowError> {
    let authority = Authority::from_pem(pem).map_err(IdentityError::Sent)?;
    let mut applied = cluster.raft.applied();
    let until = tokio::time::Instant::now() + NAMED;
    loop {
        applied.borrow_and_update();
        // What is looked up and what is done about it: nobody else changes the files meanwhile.
        let files = cluster.papers.files.lock().await;
        let mut look = cluster.look_local().await?;
        let names = [Some(present(cluster, &mut look).await?), next(&mut look).await?];
        drop(look);
        if names.contains(&Some(authority.pin())) {
            let papers = Arc::clone(&cluster.papers);
            blocking(move || papers.keep_successor(&authority)).await?;
            return Ok(true);
        }
        drop(files);
        if !matches!(
            tokio::time::timeout_at(until, applied.changed()).await,
            Ok(Ok(()))
        ) {
            return Ok(false);
        }
    }
}

async fn next(look: &mut Look) -> Result<Option<Pin>, Trouble> {
    let next = ca::next(look.rows()).await?;
    let next = next.and_then(|next| stor_pki::certificate_from_pem(&next));
    Ok(next.map(|next| fingerprint(&next)))
}

/// Disks may hang, and others need the runtime's threads.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, IdentityError> + Send + 'static,
) -> Result<T, IdentityError> {
    let done = tokio::task::spawn_blocking(work).await;
    // It did not panic; the runtime ends.
    done.unwrap_or(Err(IdentityError::Lacking))
}

fn others(cluster: &Cluster) -> Vec<MemberInfo> {
    let (mut members, me) = (cluster.raft.members(), cluster.raft.me().id);
    members.retain(|member| member.peer.id != me);
    members
}

/// Answers another controller: keeps the authority if its key is sent along, and the catalogue names it.
pub async fn succeed(cluster: &Arc<Cluster>, successor: Successor) -> Result<Succeeded, FollowError> {
    let there = if successor.pem.is_empty() {
        let papers = Arc::clone(&cluster.papers);
        blocking(move || papers.has_authority(&successor.fingerprint)).await?
    } else {
        keep(cluster, &successor.pem).await?
    };
    let believed = cluster.papers.issuing().believed.digest();
    Ok(Succeeded { there, believed })
}

/// Sees to it that a controller has the key of an authority.
async fn tell(
    cluster: &Arc<Cluster>,
    member: &MemberInfo,
    authority: &Authority,
    limit: Duration,
) -> Result<Succeeded, Status> {
    let asking = async {
        let mut client = MembersClient::new(cluster.dial(member, ANSWER).await?);
        let mut successor = Successor {
            fingerprint: authority.pin().to_string(),
            pem: String::new(),
        };
        // The key is sent only where it is missing.
        let answer = client.succeed(successor.clone()).await?.into_inner();
        if answer.there {
            return Ok(answer);
        }
        authority.to_pem().clone_into(&mut successor.pem);
        Ok(client.succeed(successor).await?.into_inner())
    };
    in_time(limit, asking).await
}

/// Whether a controller is there and would take a key.
async fn answers(cluster: &Cluster, member: &MemberInfo) -> Result<(), Status> {
    let asking = async {
        let present = Successor {
            fingerprint: cluster.papers.authority().pin().to_string(),
            pem: String::new(),
        };
        let mut client = MembersClient::new(cluster.dial(member, ANSWER).await?);
        client.succeed(present).await.map(drop)
    };
    in_time(KEPT, asking).await
}

async fn in_time<T>(limit: Duration, asking: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let late = |_| Err(Status::deadline_exceeded("no answer in time"));
    tokio::time::timeout(limit, asking).await.unwrap_or_else(late)
}

/// Has this controller show and believe what the catalogue says, for as long as it runs, and helps others to.
pub async fn run(cluster: Arc<Cluster>) {
    let (mut applied, mut changes) = (cluster.raft.applied(), cluster.papers.changes());
    let said = SharedLogLimiter::default();
    loop {
        applied.borrow_and_update();
        changes.borrow_and_update();
        // A catalogue that is behind may not name the authority whose key is here, and that may be all there is of it.
        let current = cluster.raft.is_current();
        let followed = if current {
            follow(&cluster).await
        } else {
            renew(&cluster).await
        };
        match followed {
            Ok(()) => {}
            Err(error) => {
                if let Some(times) = said.admit(&error.to_string()) {
                    tracing::warn!(%error, times, "the controller's certificate is not what it should be yet");
                }
            }
        }
        let asks = help(&cluster).await;
        let pause = if asks || !current {
            ASK
        } else {
            cluster.papers.trust.credentials().next_look()
        };
        tokio::select! {
            changed = applied.changed() => if changed.is_err() { return },
            _ = changes.changed() => {}
            () = tokio::time::sleep(pause) => {}
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// This controller does not have what the catalogue says.
#[derive(Debug, Error)]
pub enum FollowError {
    /// Its files.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The catalogue.
    #[error(transparent)]
    Trouble(#[from] Trouble),
}

/// Whom everybody is to believe. What this controller itself believes follows the catalogue, and is later: nobody else is to be
/// told that.
async fn to_believe(cluster: &Cluster, look: &mut Look) -> Result<Believed, Trouble> {
    let in_file = cluster.papers.authority().certificate_pem();
    Ok(ca::believed(look.rows(), &in_file).await?)
}

/// The same, behind all that was agreed on: what others are told.
pub async fn agreed(cluster: &Cluster) -> Result<Believed, Trouble> {
    to_believe(cluster, &mut cluster.look_local().await?).await
}

/// Fingerprint of the authority that certificates are to be of.
pub fn present<'a>(cluster: &'a Cluster, look: &'a mut Look) -> BoxFuture<'a, Result<Pin, Trouble>> {
    Box::pin(async move {
        let believed = to_believe(cluster, look).await?;
        let first = believed.authorities.first().map(fingerprint);
        Ok(first.unwrap_or_else(|| cluster.papers.authority().pin()))
    })
}

async fn follow(cluster: &Arc<Cluster>) -> Result<(), FollowError> {
    let _files = cluster.papers.files.lock().await;
    let mut look = cluster.look_local().await?;
    let believed = to_believe(cluster, &mut look).await?;
    let next = next(&mut look).await?;
    drop(look);
    let papers = Arc::clone(&cluster.papers);
    blocking(move || papers.follow(believed, next)).await?;
    Ok(())
}

/// What a controller that is cut off can do by itself.
async fn renew(cluster: &Arc<Cluster>) -> Result<(), FollowError> {
    let _files = cluster.papers.files.lock().await;
    let papers = Arc::clone(&cluster.papers);
    blocking(move || papers.renew()).await?;
    Ok(())
}

/// Brings the others what they lack; whether there is reason to ask again soon. The leader asks all of them, the others ask the
/// leader until he has it: he may have joined too late to be given the key.
async fn help(cluster: &Arc<Cluster>) -> bool {
    let Issuing { authority, believed } = cluster.papers.issuing();
    let digest = believed.digest();
    let behind = |member: &MemberInfo| {
        let known = cluster.followers.get(member);
        known.is_some_and(|known| known != digest)
    };
    let mut members = others(cluster);
    cluster
        .followers
        .lock()
        .retain(|id, _| members.iter().any(|member| member.peer.id == *id));
    if believed.authorities.len() < 2 && !members.iter().any(behind) {
        return false;
    }
    if !cluster.leads() {
        members.retain(|member| member.leader && cluster.followers.get(member).as_ref() != Some(&digest));
    }
    for member in &members {
        let answer = tell(cluster, member, &authority, ANSWER).await;
        let mut known = cluster.followers.lock();
        match answer {
            Ok(answer) => drop(known.insert(member.peer.id, answer.believed)),
            Err(status) => {
                tracing::debug!(controller = %member.peer.name, reason = status.message(), "it does not say whom it believes");
                known.remove(&member.peer.id);
            }
        }
    }
    !members.is_empty()
}

/// Somebody who does not show and believe yet what the catalogue says.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Behind {
    /// `node/s1`, `controller/c1`.
    pub object: String,
    /// In words.
    pub why: String,
}

/// How far the cluster is with another authority.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Progress {
    /// Fingerprint of the authority that issues.
    pub issuing: String,
    /// Of the one before, while it is believed.
    pub former: Option<String>,
    /// Who is not there yet.
    pub behind: Vec<Behind>,
    /// Tokens of the API that know the controllers by the former one.
    pub tokens: Vec<String>,
    /// Tenants whose nodes join with such a token.
    pub tenants: Vec<String>,
}

/// What the leader sees of it.
pub fn progress<'a>(cluster: &'a Cluster, look: &'a mut Look) -> BoxFuture<'a, Result<Progress, Trouble>> {
    Box::pin(async move {
        let issuing = present(cluster, look).await?.to_string();
        let believed = to_believe(cluster, look).await?;
        let former = believed.authorities.get(1);
        let former = former.map(|former| fingerprint(former).to_string());
        let (tokens, tenants) = if former.is_some() {
            ca::tokens_of_others(look.rows(), &issuing, &crate::cluster::now()).await?
        } else {
            (Vec::new(), Vec::new())
        };
        let digest = believed.digest();
        let told = |known: Option<String>, object: String| {
            let why = match known {
                Some(known) if known == digest => return None,
                Some(_) => "has not taken it over yet",
                None => "is not connected",
            };
            let why = why.to_owned();
            Some(Behind { object, why })
        };
        let (me, mine) = (&cluster.raft.me().name, cluster.papers.issuing().believed);
        let mut behind: Vec<Behind> = told(Some(mine.digest()), format!("controller/{me}"))
            .into_iter()
            .collect();
        for member in others(cluster) {
            let known = cluster.followers.get(&member);
            // Nobody was asked while there was nothing to ask for.
            if known.is_some() || former.is_some() {
                behind.extend(told(known, format!("controller/{}", member.peer.name)));
            }
        }
        let nodes = load::nodes(look.rows()).await?;
        // Of one that never joined nobody needs to know.
        let joined = ca::joined(look.rows()).await?;
        let nodes = nodes.iter().filter(|node| joined.contains(&node.name));
        behind.extend(nodes.filter_map(|node| {
            let known = look.seen.node(&node.name).map(|heard| heard.believed.clone());
            told(known, format!("node/{}", node.name))
        }));
        Ok(Progress {
            issuing,
            former,
            behind,
            tokens,
            tenants,
        })
    })
}
