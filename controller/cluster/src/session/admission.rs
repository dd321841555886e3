//! Admission of a satellite's session: at most one machine is a node at any time.
//!
//! A cloned machine has the certificate of its original, and a memory snapshot even has its boot id and process id.
//! So the decision rests on liveness: a session whose satellite answers is never replaced, and the satellite that
//! dialled meanwhile is a duplicate. A duplicate records that verdict and repeats it in each hello, so that it is also
//! refused by the next leader and while the original is away. A machine that was never seen together with the original
//! cannot be told from a reboot; it is admitted after [`takeover_delay`].

use std::net::IpAddr;
use std::time::{Duration, Instant};

use stor_catalogue::command::Seen;
use stor_catalogue::{Action, Kind, Object, Refused, load, row};
use stor_pki::{Identity, KeyId};
use stor_proto::satellite::Hello;
use tonic::Status;

use super::wire;
use crate::cluster::{Claim, Cluster, Outgoing, Probed, trouble};
use crate::observed::LOST_AFTER;
use crate::observed::duplicates::Machine;
use crate::security::enrollment;

/// A session that has missed three heartbeats may be replaced.
const SESSION_SILENCE_LIMIT: Duration = Duration::from_secs(3);
/// The wait for the answer to a probe. The dialling satellite gives up after two seconds.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Characters of a process id that are kept.
const MAX_PROCESS_ID: usize = 64;

/// The authenticated other end of a session.
pub(super) struct Peer {
    pub(super) who: Identity,
    pub(super) key: KeyId,
    pub(super) source: Option<IpAddr>,
}

/// Checks that the node is registered and that this machine may be it, then records what it says of itself.
pub(super) async fn admit<'a>(
    cluster: &'a Cluster,
    hello: &'a Hello,
    peer: &Peer,
    out: &Outgoing,
) -> Result<(row::Node, Claim<'a>), Status> {
    let node = hello.node.as_str();
    let mut record_of_node = registered(cluster, node).await?;
    enrollment::check_key(cluster, &peer.who, &peer.key).await?;
    let seen = wire::seen(hello);
    let machine = Machine {
        source: peer.source,
        data_address: seen.data_address.clone(),
        boot_id: seen.boot_id.clone(),
        process: hello.process.chars().take(MAX_PROCESS_ID).collect(),
    };
    let duplicates = &cluster.observed.duplicates;
    // A satellite of release 0.1.0 does not record the verdict, so the leader has to recognise it.
    if hello.duplicate || hello.process.is_empty() && duplicates.is_known(node, &machine, Instant::now()) {
        return Err(refuse_duplicate(cluster, node, &machine));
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
            Probed::Alive => return Err(refuse_duplicate(cluster, node, &machine)),
            Probed::NoAnswer if previous.silence() < SESSION_SILENCE_LIMIT => return Err(busy()),
            // That session may have changed the row.
            Probed::NoAnswer | Probed::Ended => record_of_node = registered(cluster, node).await?,
        }
    }
    let (row, silence) = record_of_node;
    let delay = takeover_delay(&row, &seen);
    if silence < delay && !duplicates.is_newly_enrolled(node) {
        return Err(Status::unavailable(format!(
            "node {node} last ran with another boot id or data address; this machine is admitted when that one has \
             been silent for {} s",
            delay.as_secs()
        )));
    }
    let claim = cluster.sessions.claim(node, out, previous.as_ref());
    let claim = claim.ok_or_else(busy)?;
    record(cluster, &row, seen).await?;
    duplicates.admit(node, machine);
    Ok((row, claim))
}

/// The node's row, and how long the node has been silent.
async fn registered(cluster: &Cluster, node: &str) -> Result<(row::Node, Duration), Status> {
    let mut look = cluster.look().await.map_err(|t| trouble(cluster, &t))?;
    let row = load::node(look.rows(), node).await;
    let row = row.map_err(|e| trouble(cluster, &e.into()))?.ok_or_else(|| {
        cluster.observed.stranger(node);
        unregistered(node)
    })?;
    Ok((row, look.seen.silence(node)))
}

fn unregistered(node: &str) -> Status {
    Status::not_found(format!(
        "there is no node {node}; register it first: storctl node create {node} ADDRESS"
    ))
}

/// `ALREADY_EXISTS` is the verdict that the satellite records.
fn refuse_duplicate(cluster: &Cluster, node: &str, machine: &Machine) -> Status {
    cluster.observed.duplicates.refuse(node, machine, Instant::now());
    Status::already_exists(format!(
        "another machine runs as node {node}, with the same key; stop this satellite, or make this machine the node \
         with a new join token: storctl node token {node}"
    ))
}

/// How long the recorded machine must have been silent before this one takes its place. It gives the recorded machine
/// the time to dial a new leader or to come back from a short outage.
fn takeover_delay(row: &row::Node, seen: &Seen) -> Duration {
    let Some(boot_id) = &row.boot_id else {
        return Duration::ZERO;
    };
    let is_registered_host = |address: &String| {
        let host = address
            .rsplit_once(':')
            .map_or(address.as_str(), |(host, _)| host);
        host.trim_matches(['[', ']']) == row.address.trim_matches(['[', ']'])
    };
    match (*boot_id == seen.boot_id, row.data_address == seen.data_address) {
        (true, true) => Duration::ZERO,
        (false, false) if !seen.data_address.as_ref().is_some_and(is_registered_host) => LOST_AFTER,
        _ => SESSION_SILENCE_LIMIT,
    }
}

/// Writes what the satellite says of itself to the catalogue, if it has changed.
async fn record(cluster: &Cluster, row: &row::Node, seen: Seen) -> Result<(), Status> {
    let same = row.data_address == seen.data_address
        && row.version.as_ref() == Some(&seen.version)
        && row.boot_id.as_ref() == Some(&seen.boot_id)
        && row.transports == seen.transports;
    if same {
        return Ok(());
    }
    if !cluster.sessions.news.take(&row.name, Instant::now()) {
        return Err(Status::resource_exhausted(format!(
            "node {} says something else of itself each time it connects (its version, boot, address or transports): once a \
             minute is enough; do several machines run under its name?",
            row.name
        )));
    }
    let action = Action::NodeSeen {
        name: row.name.clone(),
        seen,
    };
    match cluster.propose(action).await.map_err(|t| trouble(cluster, &t))? {
        Ok(_) => Ok(()),
        Err(Refused::NoSuch {
            object: Object { kind: Kind::Node, .. },
        }) => Err(unregistered(&row.name)),
        Err(refused) => Err(Status::failed_precondition(refused.to_string())),
    }
}
