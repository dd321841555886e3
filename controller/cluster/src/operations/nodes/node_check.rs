//! The leader's part of a node check: it selects the data paths to test, asks the node's satellite, and
//! compares the node's clock with its own.
//!
//! A node that cannot be checked gets a finding that says why, so it never passes. A check changes nothing in
//! the catalogue, and its result is not stored.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use stor_api::objects::{CheckResult, NodeCheck, NodeFinding};
use stor_attach_token::MAX_CLOCK_SKEW;
use stor_catalogue::node::{self, Node, NodeKind};
use stor_catalogue::outcome::Kind;
use stor_catalogue::pool::{self, PoolKind};
use stor_catalogue::volume::{self, VolumeFilter};
use stor_decisions::observed::Observations;
use stor_host::release::TooOld;
use stor_proto::MAX_CHECK_TARGETS;
use stor_proto::satellite::{CheckRequest, CheckResponse, CheckTarget};
use tokio::time::{Instant, timeout};

use crate::cluster::{Context, ReadView};
use crate::operations::{OperationError, Result};

/// Time limit for the satellite's response. The satellite gives up sooner, and a client tries the next
/// controller after 10 s.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(8);
/// How long a new leader waits for the nodes that it expects to reconnect.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// A larger clock offset is a warning. Synchronized clocks differ by far less, so this one probably drifts.
const CLOCK_WARNING_OFFSET: Duration = Duration::from_secs(10);
/// Maximum number of a tenant's volumes whose storage nodes are candidates for a test.
const MAX_TENANT_VOLUMES: u64 = 256;
/// Maximum number of findings that a satellite may report.
const MAX_FINDINGS: usize = 128;

/// Checks a node. Cancel-safe.
pub async fn check(ctx: &Context, name: &str) -> Result<NodeCheck> {
    let cluster = ctx.cluster();
    let (started, mut reports) = (Instant::now(), cluster.observed.changes());
    let (node, storage, has_thin_pools, observed) = loop {
        let mut view = ctx.read_view().await?;
        let node = require_node(&mut view, name).await?;
        let storage = storage_nodes(&mut view, &node).await?;
        let pools = pool::pools_on(view.rows(), name).await?;
        let has_thin_pools = pools.iter().any(|pool| pool.kind == PoolKind::LvmThin);
        let observed = view.end();
        if started.elapsed() > RECONNECT_TIMEOUT
            || !cluster.wait_for_expected_nodes(&observed, &mut reports).await
        {
            break (node, storage, has_thin_pools, observed);
        }
    };
    if let Some(finding) = obstacle(&node, &observed) {
        return Ok(NodeCheck::new(name, vec![finding]));
    }
    let (targets, untested) = select_targets(&node, &storage, &observed);
    let request = CheckRequest {
        id: 0,
        is_storage: node.kind == NodeKind::Storage,
        has_thin_pools,
        targets,
    };
    let (sent, started) = (SystemTime::now(), Instant::now());
    let response = timeout(RESPONSE_TIMEOUT, cluster.sessions.request(name, request)).await;
    let findings = match response {
        Ok(Ok(response)) => decode(&response).map(|mut findings| {
            findings.insert(0, clock(sent, started.elapsed(), &response));
            findings.extend(untested);
            findings
        }),
        _ if !cluster.sessions.is_open(name) => Ok(vec![offline(&node)]),
        Ok(Err(error)) => Err(error.reason()),
        Err(_) => Err("the satellite did not respond"),
    };
    let findings = findings.unwrap_or_else(|reason| {
        let remedy = "retry, and read the satellite's log if the check fails again";
        vec![NodeFinding::new(
            "satellite",
            "",
            CheckResult::Failed,
            reason,
            remedy,
        )]
    });
    Ok(NodeCheck::new(name, findings))
}

/// Loads the node with this name, or fails with a not-found error.
pub async fn require_node(view: &mut ReadView, name: &str) -> Result<Node> {
    let found = node::node(view.rows(), name).await?;
    let found = found.filter(|row| view.may_see(row.tenant.as_ref()));
    found.ok_or_else(|| OperationError::not_found(Kind::Node, name))
}

/// The storage nodes whose addresses `node` may learn, by name. A tenant controls its nodes, so they get only
/// the storage nodes that attaching the tenant's volumes would reveal.
async fn storage_nodes(view: &mut ReadView, node: &Node) -> Result<Vec<Node>> {
    let mut nodes = node::nodes(view.rows()).await?;
    nodes.retain(|node| node.kind == NodeKind::Storage);
    if let Some(tenant) = &node.tenant {
        let filter = VolumeFilter::TenantPage {
            tenant,
            after: "",
            limit: MAX_TENANT_VOLUMES,
        };
        let volumes = volume::volumes_matching(view.rows(), filter).await?;
        let replicas = volumes.iter().flat_map(|volume| volume.row.replicas.values());
        let used: BTreeSet<&str> = replicas.map(|replica| replica.node.as_str()).collect();
        nodes.retain(|node| used.contains(node.name.as_str()));
    }
    Ok(nodes)
}

/// The reason why a node can neither be checked nor be the target of a test.
fn obstacle(node: &Node, observed: &Observations) -> Option<NodeFinding> {
    if observed.node(&node.name).is_some() {
        return None;
    }
    Some(match observed.refused.get(&node.name) {
        Some(refusal) => NodeFinding::new(
            "satellite",
            "",
            CheckResult::TooOld,
            refusal.reason(),
            TooOld::remedy(),
        ),
        None => offline(node),
    })
}

fn offline(node: &Node) -> NodeFinding {
    let name = &node.name;
    let state = if node.version.is_some() {
        "is not connected"
    } else {
        "has never connected"
    };
    NodeFinding::new(
        "satellite",
        "",
        CheckResult::Offline,
        format!("the satellite of {name} {state}"),
        format!("start the satellite of {name}; if it runs, read its log: journalctl -u stor-satellite"),
    )
}

/// Selects the storage nodes to test. Also returns findings for the paths that are left out.
fn select_targets(
    node: &Node,
    storage: &[Node],
    observed: &Observations,
) -> (Vec<CheckTarget>, Vec<NodeFinding>) {
    let (mut targets, mut untested) = (Vec::new(), Vec::new());
    let not_tested = |subject: &str, reason: &str, remedy: &str| {
        let message = format!("not tested: {reason}");
        NodeFinding::new("data-path", subject, CheckResult::Warning, message, remedy)
    };
    for other in storage {
        let name = &other.name;
        match (obstacle(other, observed), &other.data_address) {
            (Some(found), _) => untested.push(not_tested(name, &found.message, &found.remedy)),
            (None, Some(address)) => targets.push(CheckTarget {
                node: name.clone(),
                address: address.clone(),
            }),
            (None, None) => {
                let reason = format!("storage node {name} serves no replicas");
                let remedy = format!("start the satellite of {name} with --data-listen");
                let mut finding = not_tested(name, &reason, &remedy);
                if *name == node.name {
                    finding.result = CheckResult::Failed;
                }
                // First, so that the limit below never hides it.
                untested.insert(if *name == node.name { 0 } else { untested.len() }, finding);
            }
        }
    }
    untested.truncate(MAX_CHECK_TARGETS);
    if storage.is_empty() {
        untested.push(match &node.tenant {
            Some(tenant) => not_tested(
                "",
                &format!("tenant {tenant} has no volume on any storage node"),
                "create a volume for the tenant, and repeat the check",
            ),
            None => not_tested(
                "",
                "the cluster has no storage node",
                "add one, and repeat the check",
            ),
        });
    }
    (sample(&node.name, targets), untested)
}

/// Limits the targets of `node` to consecutive ones in name order. A storage node starts at itself, so a check
/// of all nodes reaches every storage node equally often. Other nodes start at a hash of their name.
fn sample(node: &str, mut targets: Vec<CheckTarget>) -> Vec<CheckTarget> {
    if targets.len() > MAX_CHECK_TARGETS {
        let [low, high, ..] = *blake3::hash(node.as_bytes()).as_bytes();
        let hashed = usize::from(u16::from_le_bytes([low, high])) % targets.len();
        let own = targets.iter().position(|target| target.node == node);
        targets.rotate_left(own.unwrap_or(hashed));
        targets.truncate(MAX_CHECK_TARGETS);
    }
    targets
}

fn decode(response: &CheckResponse) -> std::result::Result<Vec<NodeFinding>, &'static str> {
    let findings = serde_json::from_slice::<Vec<NodeFinding>>(&response.findings).ok();
    let findings = findings.filter(|findings| findings.len() <= MAX_FINDINGS);
    findings.ok_or("cannot decode the satellite's response")
}

/// Estimates the offset of the node's clock as NTP does. The request arrived at an unknown point of the time
/// that the satellite does not account for, so only an offset beyond that uncertainty counts.
fn clock(sent: SystemTime, round_trip: Duration, response: &CheckResponse) -> NodeFinding {
    let uncertainty = round_trip.saturating_sub(Duration::from_millis(response.duration_ms)) / 2;
    let leader = sent.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default() + uncertainty;
    let node = Duration::from_millis(response.received_unix_ms);
    let (offset, direction) = (
        node.abs_diff(leader),
        if node < leader { "behind" } else { "ahead of" },
    );
    let message = format!(
        "the clock is {:.2} s {direction} the leader's",
        offset.as_secs_f64()
    );
    let remedy = "synchronize the clocks of the nodes and the controllers: timedatectl set-ntp true";
    match offset.saturating_sub(uncertainty) {
        certain if certain > MAX_CLOCK_SKEW => {
            let limit = MAX_CLOCK_SKEW.as_secs();
            let message = format!("{message}; the limit is {limit} s");
            NodeFinding::new("clock", "", CheckResult::Failed, message, remedy)
        }
        certain if certain > CLOCK_WARNING_OFFSET => {
            NodeFinding::new("clock", "", CheckResult::Warning, message, remedy)
        }
        _ => NodeFinding::passed("clock", "", message),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_offset_is_graded_without_the_time_in_transit() {
        let check = |node_seconds: u64, round_trip| {
            let response = CheckResponse {
                received_unix_ms: node_seconds * 1000,
                duration_ms: 6000,
                ..CheckResponse::default()
            };
            let sent = SystemTime::UNIX_EPOCH + Duration::from_secs(1000);
            clock(sent, Duration::from_secs(round_trip), &response)
        };
        assert_eq!(
            check(1000, 6).message,
            "the clock is 0.00 s ahead of the leader's"
        );
        assert_eq!(check(1011, 6).result, CheckResult::Warning);
        assert_eq!(check(1011, 8).result, CheckResult::Passed);
        assert_eq!(check(1301, 6).result, CheckResult::Failed);
        assert!(check(699, 6).message.contains("301.00 s behind"));
        assert_eq!(check(699, 6).result, CheckResult::Failed);
    }

    #[test]
    fn samples_of_a_large_cluster_reach_every_storage_node_equally() {
        let target = |number| CheckTarget {
            node: format!("s{number:03}"),
            address: String::new(),
        };
        let all: Vec<_> = (0..100).map(target).collect();
        let tested: Vec<_> = all
            .iter()
            .flat_map(|own| sample(&own.node, all.clone()))
            .collect();
        for target in &all {
            assert_eq!(
                tested.iter().filter(|one| *one == target).count(),
                MAX_CHECK_TARGETS
            );
        }
        assert_eq!(sample("k1", all.clone()).len(), MAX_CHECK_TARGETS);
        assert_ne!(sample("k1", all.clone()), sample("k2", all));
    }
}
