//! Admission of a satellite's session: at most one machine acts as a node at any time.
//!
//! A cloned machine has the certificate of its original, and a memory snapshot even has its boot id and
//! process id. The decision is therefore based on liveness: a session whose satellite responds is never
//! replaced, and a satellite that dials in the meantime is a duplicate. The duplicate stores that decision
//! and repeats it in each hello, so it is also rejected by the next leader and while the original is offline.
//! A machine that was never seen at the same time as the original cannot be distinguished from a reboot. It
//! is admitted after [`takeover_delay`].

use std::net::IpAddr;
use std::time::{Duration, Instant};

use stor_catalogue::node::{self, Node, NodeReported, ReportedNodeInfo};
use stor_catalogue::{Action, Kind, Object, Rejected};
use stor_decisions::observed::LOST_AFTER;
use stor_decisions::observed::duplicates::Machine;
use stor_host::release::TooOld;
use stor_pki::{Identity, KeyId, Refusal};
use stor_proto::Features;
use stor_proto::satellite::Hello;
use tonic::{Code, Status};

use super::wire;
use crate::cluster::{Claim, Cluster, Outgoing, ProbeResult, error_status, is_not_leader};
use crate::security::enrollment;

/// Version of the session protocol.
const PROTOCOL: u32 = 1;
/// A session that has missed three heartbeats may be replaced.
const SESSION_SILENCE_LIMIT: Duration = Duration::from_secs(3);
/// How long to wait for the response to a probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum stored length of a process id, in characters.
const MAX_PROCESS_ID: usize = 64;

/// The authenticated other end of a session.
pub(super) struct Peer {
    pub(super) who: Identity,
    pub(super) key: KeyId,
    pub(super) source: Option<IpAddr>,
}

/// Checks that the node is registered and that this machine may act as it, then records its registration
/// data.
pub(super) async fn admit<'a>(
    cluster: &'a Cluster,
    hello: &'a Hello,
    peer: &Peer,
    out: &Outgoing,
) -> Result<(Node, Claim<'a>), Status> {
    let (node, who) = (hello.node.as_str(), &peer.who);
    if hello.protocol != PROTOCOL {
        return Err(Status::failed_precondition(format!(
            "the satellite uses protocol {}, but this controller uses protocol {PROTOCOL}; install the \
             same version on both",
            hello.protocol
        )));
    }
    if who.name != node {
        return Err(Status::permission_denied(format!(
            "{who} is not authorized to act as node {node}"
        )));
    }
    let permit = tokio::select! {
        permit = cluster.sessions.admissions.0.acquire() => permit,
        () = out.closed() => return Err(Status::unavailable("the satellite stopped waiting for its admission")),
    };
    let mut record_of_node = registered(cluster, node).await?;
    enrollment::check_key(cluster, &peer.who, &peer.key).await?;
    drop(permit);
    check_release(cluster, hello)?;
    let registration = wire::registration_data(hello);
    let machine = Machine {
        source: peer.source.filter(|_| !hello.is_relayed),
        data_address: registration.data_address.clone(),
        boot_id: registration.boot_id.clone(),
        process: hello.process.chars().take(MAX_PROCESS_ID).collect(),
    };
    let duplicates = &cluster.observed.duplicates;
    if hello.duplicate {
        return Err(reject_duplicate(cluster, node, &machine));
    }
    let busy = || {
        Status::unavailable(format!(
            "node {node} has another session, which has not timed out yet"
        ))
    };
    let previous = cluster.sessions.current(node);
    if let Some(previous) = &previous {
        let left = SESSION_SILENCE_LIMIT.saturating_sub(previous.silence());
        match previous.probe(left.min(PROBE_TIMEOUT)).await {
            ProbeResult::Alive => return Err(reject_duplicate(cluster, node, &machine)),
            ProbeResult::TimedOut if previous.silence() < SESSION_SILENCE_LIMIT => return Err(busy()),
            // That session may have changed the row.
            ProbeResult::TimedOut | ProbeResult::Ended => record_of_node = registered(cluster, node).await?,
        }
    }
    let (row, silence) = record_of_node;
    let delay = takeover_delay(&row, &registration);
    if silence < delay && !duplicates.is_newly_enrolled(node) {
        return Err(Status::unavailable(format!(
            "node {node} last ran with a different boot id or data address; this machine is admitted after \
             the previous one has been silent for {} s",
            delay.as_secs()
        )));
    }
    let claim = cluster.sessions.claim(node, out, previous.as_ref());
    let claim = claim.ok_or_else(busy)?;
    record(cluster, &row, registration).await?;
    duplicates.admit(node, machine);
    Ok((row, claim))
}

/// Remembers why a node was refused, unless a later attempt will succeed by itself or another check reports it.
pub(super) fn record_outcome(cluster: &Cluster, peer: &Peer, error: Option<&Status>) {
    let refusals = cluster.credentials.trust.refusals();
    let Some(status) = error else {
        return refusals.clear(&peer.who);
    };
    if !is_not_leader(status)
        && matches!(
            status.code(),
            Code::FailedPrecondition | Code::PermissionDenied | Code::ResourceExhausted
        )
    {
        let message = status.message();
        let (reason, remedy) = message
            .split_once("; ")
            .unwrap_or((message, "check the settings and the log of its satellite"));
        refusals.record(&peer.who, Refusal::new(reason, remedy));
    }
}

/// The node's row, and how long the node has been silent.
async fn registered(cluster: &Cluster, node: &str) -> Result<(Node, Duration), Status> {
    let mut view = cluster
        .session_read_view()
        .await
        .map_err(|t| error_status(cluster, &t))?;
    let row = node::node(view.rows(), node).await;
    let row = row
        .map_err(|e| error_status(cluster, &e.into()))?
        .ok_or_else(|| {
            cluster.observed.record_unregistered(node);
            unregistered(node)
        })?;
    Ok((row, view.observations.silence(node)))
}

/// Refuses a satellite that is older than the previous release. It goes on with its saved state, and keeps dialling.
fn check_release(cluster: &Cluster, hello: &Hello) -> Result<(), Status> {
    let is_supported = Features::shared_with(hello.features).contains(Features::PREVIOUS_RELEASE);
    let refusal =
        (!is_supported).then(|| TooOld::new(format!("the satellite of node {}", hello.node), &hello.version));
    cluster.observed.set_refusal(&hello.node, refusal.clone());
    refusal.map_or(Ok(()), |refusal| {
        Err(Status::failed_precondition(refusal.to_string()))
    })
}

fn unregistered(node: &str) -> Status {
    Status::not_found(format!(
        "node {node} not found; register it first: storctl node create {node} ADDRESS"
    ))
}

/// Rejects a duplicate. The satellite stores the decision when it receives `ALREADY_EXISTS`.
fn reject_duplicate(cluster: &Cluster, node: &str, machine: &Machine) -> Status {
    cluster.observed.duplicates.reject(node, machine, Instant::now());
    Status::already_exists(format!(
        "another machine runs as node {node}, with the same key; stop this satellite, or make this machine the node \
         with a new join token: storctl node token {node}"
    ))
}

/// How long the recorded machine must have been silent before a new machine replaces it. The delay gives the
/// recorded machine time to dial a new leader or to recover from a short outage.
fn takeover_delay(row: &Node, registration: &ReportedNodeInfo) -> Duration {
    let Some(boot_id) = &row.boot_id else {
        return Duration::ZERO;
    };
    let is_registered_host = |address: &String| {
        let host = address
            .rsplit_once(':')
            .map_or(address.as_str(), |(host, _)| host);
        host.trim_matches(['[', ']']) == row.address.trim_matches(['[', ']'])
    };
    match (
        *boot_id == registration.boot_id,
        row.data_address == registration.data_address,
    ) {
        (true, true) => Duration::ZERO,
        (false, false) if !registration.data_address.as_ref().is_some_and(is_registered_host) => LOST_AFTER,
        _ => SESSION_SILENCE_LIMIT,
    }
}

/// Writes the satellite's registration data to the catalogue if it has changed.
async fn record(cluster: &Cluster, row: &Node, registration: ReportedNodeInfo) -> Result<(), Status> {
    let same = row.data_address == registration.data_address
        && row.version.as_ref() == Some(&registration.version)
        && row.boot_id.as_ref() == Some(&registration.boot_id)
        && row.rejoins == registration.rejoins
        && row.transports == registration.transports;
    if same {
        return Ok(());
    }
    if !cluster
        .sessions
        .registration_limiter
        .try_acquire(&row.name, Instant::now())
    {
        return Err(Status::resource_exhausted(format!(
            "node {} changes its registration data (version, boot id, address or transports) too often; \
             the limit is once per minute; check whether several machines run under this name",
            row.name
        )));
    }
    let action = Action::NodeReported(NodeReported {
        name: row.name.clone(),
        info: registration,
    });
    match cluster
        .propose(action)
        .await
        .map_err(|t| error_status(cluster, &t))?
    {
        Ok(_) => Ok(()),
        Err(Rejected::NotFound {
            object: Object { kind: Kind::Node, .. },
        }) => Err(unregistered(&row.name)),
        Err(refused) => Err(Status::failed_precondition(refused.to_string())),
    }
}
