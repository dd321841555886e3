//! CA rotation: replaces the cluster's CA without downtime.
//!
//! ```text
//! begin:  1. The leader generates the new CA.
//!         2. PrepareAuthority records it as the next CA. Controllers accept only this CA's key.
//!         3. The leader sends the key to every other controller. No certificate has changed yet.
//!         4. SucceedAuthority makes it the issuing CA, and the old CA stays trusted. Each controller
//!            applies its catalogue. Each node gets the trust bundle and requests a new certificate.
//! finish: 5. DropAuthority, once nothing needs the old CA. Only the new CA is trusted.
//! ```
//!
//! If several rotations start at once, the catalogue accepts one, and a controller keeps a key only while its
//! catalogue names that CA. Every process compares its own state with the trust bundle that it receives, so
//! it resumes after a crash or an outage. A peer that does not know the new CA yet still trusts it, through
//! the cross-signed certificate that is presented with each new certificate. The leader keeps the progress of
//! the other controllers in memory, and a new leader polls them again.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use stor_catalogue::ca::{self, CaRotation};
use stor_catalogue::{Action, Rejected, node};
use stor_decisions::status::ca_rotation::{PendingMember, Progress};
use stor_host::log_limit::SharedLogLimiter;
use stor_pki::{CaError, CertificateAuthority, Pin, TrustBundle, fingerprint};
use stor_proto::trust::members_client::MembersClient;
use stor_proto::trust::{RotationReply, Successor};
use stor_raft::MemberInfo;
use thiserror::Error;
use tonic::Status;

use crate::cluster::{Cluster, ClusterError, Context, ReadView};
use crate::credentials::{IdentityError, Issuing};

/// Interval at which the other controllers are polled for their progress.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum time between passes, however often the catalogue changes. Each pass reads two small tables.
const MIN_PASS_INTERVAL: Duration = Duration::from_millis(100);
/// A controller that does not respond in this time is treated as offline.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The response timeout while a rotation starts. It is longer, because every controller must respond.
const KEY_DISTRIBUTION_TIMEOUT: Duration = Duration::from_secs(8);
/// How long to wait for the local catalogue to name a CA whose key was received. A follower's catalogue is
/// one heartbeat behind the leader's.
const CATALOGUE_WAIT_TIMEOUT: Duration = Duration::from_secs(5);

/// The reason why a CA rotation could not start.
#[derive(Debug, Error)]
pub enum BeginError {
    /// The new CA could not be generated.
    #[error(transparent)]
    Authority(#[from] CaError),
    /// The key of the new CA could not be stored.
    #[error(transparent)]
    Store(#[from] CaSyncError),
    /// A controller did not receive the key of the new CA.
    #[error(
        "controller {name} does not respond ({reason}): every controller must have the new CA key before the \
         rotation can start"
    )]
    Unreachable {
        /// The controller name.
        name: String,
        /// The error from the controller or from the connection.
        reason: String,
    },
    /// A concurrent rotation superseded this rotation.
    #[error("this CA rotation was superseded by another rotation that started at the same time")]
    Superseded,
    /// The catalogue rejected the command.
    #[error("{0}")]
    Refused(#[from] Rejected),
    /// The cluster could not read the catalogue or commit the command.
    #[error(transparent)]
    Cluster(#[from] ClusterError),
}

/// Generates a new CA and makes it the issuing CA. Leader only. A retry after a crash generates another CA,
/// which replaces the prepared one.
pub fn begin(ctx: &Context) -> BoxFuture<'_, Result<(), BeginError>> {
    Box::pin(async move {
        let cluster = ctx.cluster();
        let to_unreachable = |member: &MemberInfo, status: &Status| BeginError::Unreachable {
            name: member.peer.name.clone(),
            reason: status.message().to_owned(),
        };
        // Check that all controllers respond first, so that a rotation that cannot start leaves no state
        // behind.
        for member in other_controllers(cluster) {
            probe(cluster, &member)
                .await
                .map_err(|status| to_unreachable(&member, &status))?;
        }
        let old = cluster.credentials.authority();
        let new = CertificateAuthority::generate()?;
        let rotation = CaRotation {
            new: new.certificate_pem(),
            old: old.certificate_pem(),
            cross_signed: stor_pki::certificate_pem(&new.cross_sign(&old)?),
        };
        ctx.propose(Action::PrepareCa(rotation.clone())).await??;
        if !store_key(cluster, new.to_pem()).await? {
            return Err(BeginError::Superseded);
        }
        for member in other_controllers(cluster) {
            let response = send_key(cluster, &member, &new, KEY_DISTRIBUTION_TIMEOUT).await;
            let response = response.map_err(|status| to_unreachable(&member, &status))?;
            if !response.has_successor {
                let next = next_ca(&mut cluster.local_read_view().await?).await?;
                return Err(if next == Some(new.pin()) {
                    to_unreachable(&member, &Status::internal("it did not store the key"))
                } else {
                    BeginError::Superseded
                });
            }
        }
        ctx.propose(Action::RotateCa(rotation)).await??;
        Ok(())
    })
}

/// Stores a CA key if the catalogue names that CA as the next or the issuing CA. Returns whether it was
/// stored.
async fn store_key(cluster: &Arc<Cluster>, pem: &str) -> Result<bool, CaSyncError> {
    let authority = CertificateAuthority::from_pem(pem).map_err(IdentityError::InvalidNextCa)?;
    let mut applied = cluster.raft.applied();
    let until = tokio::time::Instant::now() + CATALOGUE_WAIT_TIMEOUT;
    loop {
        applied.borrow_and_update();
        // Hold the lock from the lookup to the write, so that no other task changes the files in between.
        let files = cluster.credentials.files.lock().await;
        let mut view = cluster.local_read_view().await?;
        let names = [
            Some(issuing_ca(cluster, &mut view).await?),
            next_ca(&mut view).await?,
        ];
        drop(view);
        if names.contains(&Some(authority.pin())) {
            let credentials = Arc::clone(&cluster.credentials);
            blocking(move || credentials.store_next_ca(&authority)).await?;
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

async fn next_ca(view: &mut ReadView) -> Result<Option<Pin>, ClusterError> {
    let next = ca::next(view.rows()).await?;
    let next = next.and_then(|next| stor_pki::certificate_from_pem(&next));
    Ok(next.map(|next| fingerprint(&next)))
}

/// Runs file I/O outside the runtime's worker threads, because a disk may hang.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, IdentityError> + Send + 'static,
) -> Result<T, IdentityError> {
    let done = tokio::task::spawn_blocking(work).await;
    // A join error means that the runtime is shutting down. The work itself does not panic.
    done.unwrap_or(Err(IdentityError::CaKeyMissing))
}

fn other_controllers(cluster: &Cluster) -> Vec<MemberInfo> {
    let (mut members, me) = (cluster.raft.members(), cluster.raft.me().id);
    members.retain(|member| member.peer.id != me);
    members
}

/// Handles a CA key request from another controller. Stores the key if the request carries one and the
/// catalogue names its CA.
pub async fn receive_key(cluster: &Arc<Cluster>, successor: Successor) -> Result<RotationReply, CaSyncError> {
    let has_key = if successor.pem.is_empty() {
        let credentials = Arc::clone(&cluster.credentials);
        blocking(move || credentials.has_authority(&successor.fingerprint)).await?
    } else {
        store_key(cluster, &successor.pem).await?
    };
    let trust_digest = cluster.credentials.issuing().trust_bundle.digest();
    Ok(RotationReply {
        has_successor: has_key,
        trust_digest,
    })
}

/// Ensures that a controller has the key of a CA.
async fn send_key(
    cluster: &Arc<Cluster>,
    member: &MemberInfo,
    authority: &CertificateAuthority,
    limit: Duration,
) -> Result<RotationReply, Status> {
    let request = async {
        let mut client = MembersClient::new(cluster.dial(member, RESPONSE_TIMEOUT).await?);
        let mut successor = Successor {
            fingerprint: authority.pin().to_string(),
            pem: String::new(),
        };
        // The key is sent only to a controller that lacks it.
        let response = client.succeed(successor.clone()).await?.into_inner();
        if response.has_successor {
            return Ok(response);
        }
        authority.to_pem().clone_into(&mut successor.pem);
        Ok(client.succeed(successor).await?.into_inner())
    };
    with_timeout(limit, request).await
}

/// Checks that a controller is reachable and can accept a key.
async fn probe(cluster: &Cluster, member: &MemberInfo) -> Result<(), Status> {
    let request = async {
        let current = Successor {
            fingerprint: cluster.credentials.authority().pin().to_string(),
            pem: String::new(),
        };
        let mut client = MembersClient::new(cluster.dial(member, RESPONSE_TIMEOUT).await?);
        client.succeed(current).await.map(drop)
    };
    with_timeout(KEY_DISTRIBUTION_TIMEOUT, request).await
}

async fn with_timeout<T>(
    limit: Duration,
    request: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    let timed_out = |_| Err(Status::deadline_exceeded("request timed out"));
    tokio::time::timeout(limit, request)
        .await
        .unwrap_or_else(timed_out)
}

/// Keeps this controller's certificate and trust bundle in line with the catalogue, and sends the CA key to
/// controllers that lack it. Runs until the Raft node stops.
pub async fn run(cluster: Arc<Cluster>) {
    let (mut applied, mut changes) = (cluster.raft.applied(), cluster.credentials.changes());
    let log_limiter = SharedLogLimiter::default();
    loop {
        applied.borrow_and_update();
        changes.borrow_and_update();
        // A lagging catalogue may not name the CA whose key is stored here. Applying it could delete the only
        // copy of that key.
        let current = cluster.raft.is_current();
        let updated = if current {
            apply_catalogue(&cluster).await
        } else {
            renew(&cluster).await
        };
        match updated {
            Ok(()) => {}
            Err(error) => {
                if let Some(times) = log_limiter.admit(&error.to_string()) {
                    tracing::warn!(%error, times, "cannot update the controller's certificate yet");
                }
            }
        }
        let retry_soon = sync_peers(&cluster).await;
        let pause = if retry_soon || !current {
            POLL_INTERVAL
        } else {
            cluster.credentials.trust.credentials().next_renewal_check()
        };
        tokio::select! {
            changed = applied.changed() => if changed.is_err() { return },
            _ = changes.changed() => {}
            () = tokio::time::sleep(pause) => {}
        }
        tokio::time::sleep(MIN_PASS_INTERVAL).await;
    }
}

/// The reason why this controller could not apply the CA state of the catalogue.
#[derive(Debug, Error)]
pub enum CaSyncError {
    /// The controller's credential files could not be read or updated.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The catalogue could not be read.
    #[error(transparent)]
    Cluster(#[from] ClusterError),
}

/// The cluster's trust bundle according to the catalogue. This controller's own bundle is updated from the
/// catalogue later, so it must not be sent to other members.
async fn load_trust_bundle(cluster: &Cluster, view: &mut ReadView) -> Result<TrustBundle, ClusterError> {
    let in_file = cluster.credentials.authority().certificate_pem();
    Ok(ca::trust_bundle(view.rows(), &in_file).await?)
}

/// The trust bundle to send to other members. The local catalogue must already have applied all committed
/// entries.
pub async fn committed_trust_bundle(cluster: &Cluster) -> Result<TrustBundle, ClusterError> {
    load_trust_bundle(cluster, &mut cluster.local_read_view().await?).await
}

/// The fingerprint of the CA that must issue certificates now.
pub fn issuing_ca<'a>(
    cluster: &'a Cluster,
    view: &'a mut ReadView,
) -> BoxFuture<'a, Result<Pin, ClusterError>> {
    Box::pin(async move {
        let trust_bundle = load_trust_bundle(cluster, view).await?;
        let first = trust_bundle.ca_certificates.first().map(fingerprint);
        Ok(first.unwrap_or_else(|| cluster.credentials.authority().pin()))
    })
}

async fn apply_catalogue(cluster: &Arc<Cluster>) -> Result<(), CaSyncError> {
    let _files = cluster.credentials.files.lock().await;
    let mut view = cluster.local_read_view().await?;
    let trust_bundle = load_trust_bundle(cluster, &mut view).await?;
    let next = next_ca(&mut view).await?;
    drop(view);
    let credentials = Arc::clone(&cluster.credentials);
    blocking(move || credentials.apply_trust_bundle(trust_bundle, next)).await?;
    Ok(())
}

/// Renews the controller's own certificate, which needs no contact with the cluster.
async fn renew(cluster: &Arc<Cluster>) -> Result<(), CaSyncError> {
    let _files = cluster.credentials.files.lock().await;
    let credentials = Arc::clone(&cluster.credentials);
    blocking(move || credentials.renew()).await?;
    Ok(())
}

/// Sends the CA key to controllers that lack it, and returns whether to poll again soon. The leader polls all
/// other controllers. A follower polls the leader until it is up to date, because the leader may have joined
/// too late to receive the key.
async fn sync_peers(cluster: &Arc<Cluster>) -> bool {
    let Issuing {
        authority,
        trust_bundle,
    } = cluster.credentials.issuing();
    let digest = trust_bundle.digest();
    let is_pending = |member: &MemberInfo| {
        let known = cluster.followers.get(member);
        known.is_some_and(|known| known != digest)
    };
    let mut members = other_controllers(cluster);
    cluster
        .followers
        .lock()
        .retain(|id, _| members.iter().any(|member| member.peer.id == *id));
    if trust_bundle.ca_certificates.len() < 2 && !members.iter().any(is_pending) {
        return false;
    }
    if !cluster.is_leader() {
        members.retain(|member| member.leader && cluster.followers.get(member).as_ref() != Some(&digest));
    }
    for member in &members {
        let response = send_key(cluster, member, &authority, RESPONSE_TIMEOUT).await;
        let mut known = cluster.followers.lock();
        match response {
            Ok(response) => drop(known.insert(member.peer.id, response.trust_digest)),
            Err(status) => {
                tracing::debug!(controller = %member.peer.name, reason = status.message(), "cannot query the controller's trust bundle");
                known.remove(&member.peer.id);
            }
        }
    }
    !members.is_empty()
}

/// The progress of the CA rotation, as seen by the leader.
pub fn progress<'a>(
    cluster: &'a Cluster,
    view: &'a mut ReadView,
) -> BoxFuture<'a, Result<Progress, ClusterError>> {
    Box::pin(async move {
        let issuing = issuing_ca(cluster, view).await?.to_string();
        let trust_bundle = load_trust_bundle(cluster, view).await?;
        let previous = trust_bundle.ca_certificates.get(1);
        let previous = previous.map(|previous| fingerprint(previous).to_string());
        let (tokens, tenants) = if previous.is_some() {
            ca::tokens_pinning_other_ca(view.rows(), &issuing, &crate::cluster::now()).await?
        } else {
            (Vec::new(), Vec::new())
        };
        let digest = trust_bundle.digest();
        let pending_entry = |known: Option<String>, object: String| {
            let reason = match known {
                Some(known) if known == digest => return None,
                Some(_) => "has not applied the new trust bundle yet",
                None => "is not connected",
            };
            let reason = reason.to_owned();
            Some(PendingMember { object, reason })
        };
        let (me, own_bundle) = (
            &cluster.raft.me().name,
            cluster.credentials.issuing().trust_bundle,
        );
        let mut pending: Vec<PendingMember> =
            pending_entry(Some(own_bundle.digest()), format!("controller/{me}"))
                .into_iter()
                .collect();
        for member in other_controllers(cluster) {
            let known = cluster.followers.get(&member);
            // Controllers are polled only during a rotation, so an unknown state means nothing outside of
            // one.
            if known.is_some() || previous.is_some() {
                pending.extend(pending_entry(known, format!("controller/{}", member.peer.name)));
            }
        }
        let nodes = node::nodes(view.rows()).await?;
        // A node that never joined has no certificate to update.
        let joined = ca::joined(view.rows()).await?;
        let nodes = nodes.iter().filter(|node| joined.contains(&node.name));
        pending.extend(nodes.filter_map(|node| {
            let known = view
                .observations
                .node(&node.name)
                .map(|node_report| node_report.trust_digest.clone());
            pending_entry(known, format!("node/{}", node.name))
        }));
        Ok(Progress {
            issuing,
            previous,
            pending,
            tokens,
            tenants,
        })
    })
}
