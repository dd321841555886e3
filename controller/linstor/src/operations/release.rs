//! Removal of devices from nodes.
//!
//! Nothing here forces a detach. A satellite refuses to remove an open device, so an outdated report can delay a
//! request, but cannot take a device from its user. The leader completes the detach of an offline node by fencing
//! it, so [`Fence`] decides whether to request one. A refused request withdraws its detaches, because they would
//! otherwise take effect when the device is closed.

use std::time::Duration;

use stor_api::calls;
use stor_api::objects::{Attachment, AttachmentSpec, AttachmentState, ReplicaState, Volume};
use stor_client::attachment;
use stor_client::goal::{GoalState, Poller};
use stor_client::transport::Transport as _;

use crate::client::{Client, step};
use crate::model::definition::{Definition, DefinitionRecord};
use crate::model::resource::{Resource, is_in_use};
use crate::reply::{Code, Entry, Error, Result};

/// Time for the report that a device was closed. Clients close it and send their next request at once.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for a node to reconnect after a restart of its satellite or a change of leader.
pub(crate) const RECONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit for a detach. An offline node is fenced after 30 s.
const DETACH_TIMEOUT: Duration = Duration::from_mins(1);
/// How often a device that was reported as idle may turn out to be open, before surplus devices are left alone.
const MAX_REFUSALS: u32 = 3;

/// When a node that is offline loses its device. Its engine and its guests may run without the satellite.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fence {
    /// The client has named the node.
    Always,
    /// Another node needs the device.
    UnlessWriting,
    /// Another node may only be looking up the device's path.
    UnlessRunning,
    /// Data is about to be discarded, or no client is asking for the device now.
    IfUnused,
}

impl Fence {
    /// Returns why the offline node keeps its device, if it does.
    fn objection(self, volume: &Volume, node: &String) -> Option<&'static str> {
        match self {
            Self::Always => None,
            _ if is_engine_gone(volume, node) => None,
            Self::UnlessWriting | Self::UnlessRunning if volume.offline_unused.contains(node) => None,
            _ if volume.offline_writing.contains(node) => Some("It still writes to the replicas."),
            Self::UnlessRunning | Self::IfUnused if volume.offline_running.contains(node) => {
                Some("Its engine still runs.")
            }
            _ if volume
                .replicas
                .iter()
                .all(|replica| replica.state != ReplicaState::InSync) =>
            {
                Some("No in-sync replica is online.")
            }
            Self::IfUnused => Some("No other node can tell whether its engine runs."),
            Self::UnlessWriting | Self::UnlessRunning => None,
        }
    }
}

fn is_engine_gone(volume: &Volume, node: &String) -> bool {
    volume.offline_unused.contains(node) && !volume.offline_running.contains(node)
}

/// Removes the devices of dead hosts, so that another engine can take a snapshot or grow the volume.
pub(crate) async fn release_dead_hosts(client: &Client, definition: &Definition) -> Result<()> {
    let Some(volume) = definition
        .volume()
        .filter(|volume| !volume.offline_unused.is_empty())
    else {
        return Ok(());
    };
    let is_dead = |one: &Attachment| {
        one.shared && one.state == AttachmentState::Unknown && is_engine_gone(volume, &one.node)
    };
    release(client, definition, is_dead, Fence::IfUnused)
        .await
        .map(drop)
}

pub(super) fn in_use(definition: &Definition, node: &str) -> Error {
    Error::new(
        Code::InUse,
        format!("resource {} is in use on node {node}", definition.name()),
    )
}

/// Removes the device from one node or from all, so that it does not return. Returns the nodes that had it.
pub(crate) async fn remove_devices(
    client: &Client,
    definition: &Definition,
    only: Option<&str>,
    fence: Fence,
) -> Result<Vec<String>> {
    let is_selected = |node: &str| only.is_none_or(|only| only == node);
    let released = release(client, definition, |one| is_selected(&one.node), fence).await?;
    prevent_return(client, definition, |node| {
        is_selected(node) && !released.iter().any(|one| one == node)
    })
    .await?;
    let end_waits = |record: &mut DefinitionRecord| {
        let selected = record.resources.iter_mut().filter(|(node, _)| is_selected(node));
        selected.for_each(|(_, resource)| resource.awaits_device = false);
    };
    client.edit(&definition.key, end_waits).await?;
    Ok(released)
}

/// During a switchover the old primary has no attachment. Only a detach keeps the leader from restoring it.
async fn prevent_return(
    client: &Client,
    definition: &Definition,
    is_selected: impl Fn(&str) -> bool,
) -> Result<()> {
    let resources = Resource::all(definition);
    let nodes = resources
        .iter()
        .map(|one| one.node)
        .filter(|node| is_selected(node));
    let nodes: Vec<String> = nodes.map(str::to_owned).collect();
    detach(client, definition, &nodes).await
}

/// Removes the selected devices, and returns their nodes. Removes none if one of them is in use.
pub(super) async fn release(
    client: &Client,
    definition: &Definition,
    is_selected: impl Fn(&Attachment) -> bool,
    fence: Fence,
) -> Result<Vec<String>> {
    let (mut poller, mut was_offline) = (Poller::new(RECONNECT_TIMEOUT), false);
    let nodes: Vec<String> = loop {
        let volume = definition.reload_volume(client).await?;
        let selected: Vec<&Attachment> = volume.attachments.iter().filter(|one| is_selected(one)).collect();
        if let Some(other) = selected.iter().find(|one| !one.shared) {
            return Err(in_use(definition, &other.node)
                .because("It was attached exclusively through Stor's own API."));
        }
        let is_busy = |one: &&&Attachment| is_in_use(&volume, one) || one.state == AttachmentState::Attaching;
        let busy = selected.iter().find(is_busy);
        if let Some(user) = busy.filter(|one| poller.elapsed() >= CLOSE_TIMEOUT && is_in_use(&volume, one)) {
            return Err(in_use(definition, &user.node).remedy("close or unmount the device there"));
        }
        let is_offline = selected.iter().any(|one| one.state == AttachmentState::Unknown);
        if is_offline && !was_offline {
            // The replicas also need this time to notice that an engine is silent.
            (poller, was_offline) = (Poller::new(RECONNECT_TIMEOUT), true);
        }
        if (busy.is_some() || is_offline) && poller.pause().await {
            continue;
        }
        for Attachment { node, state, .. } in &selected {
            if *state == AttachmentState::Unknown
                && let Some(cause) = fence.objection(&volume, node)
            {
                let name = definition.name();
                let message = format!("node {node} is not connected, and may be using {name}");
                return Err(Error::new(Code::NotConnected, message)
                    .because(cause)
                    .remedy(format!(
                        "start its satellite, or fence it: linstor resource deactivate {node} {name}"
                    )));
            }
        }
        break selected.iter().map(|one| one.node.clone()).collect();
    };
    detach(client, definition, &nodes).await?;
    Ok(nodes)
}

async fn detach(client: &Client, definition: &Definition, nodes: &[String]) -> Result<()> {
    if nodes.is_empty() {
        return Ok(());
    }
    let before = definition.reload_volume(client).await?;
    // Secondaries first, so that none is promoted only to be detached.
    for node in nodes.iter().rev() {
        client.delete(calls::detach(&definition.key, node, false)).await?;
    }
    let mut poller = Poller::new(DETACH_TIMEOUT);
    loop {
        let volume = definition.reload_volume(client).await?;
        let Some(left) = nodes.iter().find_map(|node| attachment::on(&volume, node)) else {
            return Ok(());
        };
        let state = attachment::detached(&left.node, Some(&volume));
        let is_withdrawn = matches!(state, GoalState::Failed(_));
        if is_withdrawn || (is_in_use(&volume, left) && poller.elapsed() >= CLOSE_TIMEOUT) {
            let refusal =
                in_use(definition, &left.node).because("The device was opened or requested just now.");
            return Err(match restore(client, definition, &before, nodes).await {
                Ok(()) => refusal,
                Err(_) => refusal.remedy("a node may still lose the device; use make-available to keep it"),
            });
        }
        step(&mut poller, &format!("the detach from node {}", left.node), state).await?;
    }
}

/// Gives each of the nodes the attachment that it had `before`. Returns the first error, after trying all.
async fn restore(client: &Client, definition: &Definition, before: &Volume, nodes: &[String]) -> Result<()> {
    let mut result = Ok(());
    for one in &before.attachments {
        if !nodes.contains(&one.node) || one.state == AttachmentState::Detaching {
            continue;
        }
        let spec = AttachmentSpec {
            node: one.node.clone(),
            transport: Some(one.transport.clone()),
            read_only: one.read_only,
            shared: one.shared,
            // Leaves a blank volume blank.
            formats: true,
            ..AttachmentSpec::default()
        };
        result = result.and(attach(client, definition, spec).await.map(drop));
    }
    result
}

/// Attaches the volume unless the node has it. A pending detach is withdrawn if the device is in use or the node
/// is offline, and otherwise finishes first. Returns whether the attachment is new.
pub(super) async fn attach(
    client: &Client,
    definition: &Definition,
    mut spec: AttachmentSpec,
) -> Result<bool> {
    let mut poller = Poller::new(DETACH_TIMEOUT);
    loop {
        let volume = definition.reload_volume(client).await?;
        spec.formats &= volume.blank;
        let own = attachment::on(&volume, &spec.node);
        let obstacle = match own {
            Some(own) if own.state == AttachmentState::Detaching && !is_in_use(&volume, own) => {
                own.reason.clone()
            }
            Some(own) if !matches!(own.state, AttachmentState::Detaching | AttachmentState::Unknown) => {
                return Ok(false);
            }
            None if spec.formats && !volume.attachments.is_empty() => {
                "another node is creating the file system".to_owned()
            }
            _ => match client.api.send(calls::attach(&definition.key, &spec)).await {
                // The node has yet to confirm the withdrawal.
                Ok(now) if own.is_some() && now.state == AttachmentState::Detaching => now.reason,
                Ok(now) => return Ok(own.is_none() || now.state == AttachmentState::Attaching),
                // The node has yet to report that the device blocks the detach.
                Err(problem) if own.is_some() && matches!(problem.code(), "detaching" | "state" | "busy") => {
                    problem.title
                }
                // The primary role is moving between two other nodes.
                Err(problem)
                    if matches!(problem.code(), "attached" | "detaching" | "busy")
                        && poller.elapsed() < CLOSE_TIMEOUT =>
                {
                    problem.title
                }
                Err(problem) => return Err(problem.into()),
            },
        };
        let what = format!("the previous attachment of {}", definition.name());
        step::<()>(&mut poller, &what, GoalState::Pending(obstacle, None)).await?;
    }
}

/// Removes idle devices until one node has the device. Returns notes for the client.
///
/// Clients ask for this right after a migration, when the reports may still show the old node as the user. So each
/// device is removed on its own, and the reports are read again after a refusal.
pub(super) async fn enforce_single_writer(client: &Client, definition: &Definition) -> Result<Vec<Entry>> {
    if definition.volume().is_none() {
        return Ok(Vec::new());
    }
    let (mut poller, mut refusals) = (Poller::new(CLOSE_TIMEOUT), 0);
    loop {
        let volume = definition.reload_volume(client).await?;
        let nodes = volume.attachments.iter().map(|one| &one.node);
        let (idle, users): (Vec<_>, Vec<_>) = nodes.partition(|node| volume.idle_on.contains(node));
        // Without a user, the first node keeps its device.
        if let Some(&surplus) = idle.get(usize::from(users.is_empty())) {
            match release(client, definition, |one| one.node == *surplus, Fence::IfUnused).await {
                Ok(_) => {}
                Err(error) if error.code == Code::InUse && refusals < MAX_REFUSALS => refusals += 1,
                Err(error) => return Ok(vec![error.into_warning()]),
            }
            poller = Poller::new(CLOSE_TIMEOUT);
        } else if users.len() <= 1 {
            if let Some(&user) = users.first() {
                prevent_return(client, definition, |node| node != user).await?;
            }
            return Ok(Vec::new());
        } else if !poller.pause().await {
            return Ok(vec![Entry::warning(
                "several nodes have the device open; they keep it until the next make-available",
            )]);
        }
    }
}
