//! Block devices: the mapping of DRBD's promotion on open to attachments.
//!
//! DRBD has a device on every node of a resource, and lets one node open it, or two with `allow-two-primaries`.
//! Here a node gets the device when a client asks for it. Without that property, the device is first taken from
//! any other node, which fails if that node has it open. Every attachment is shared, so that a second node can
//! join at any time.
//!
//! OpenNebula and CloudStack prepare a live migration in the other order: they ask for the device, and allow two
//! primaries afterwards. A node that asks too early therefore gets its resource at once, and its device with the
//! property.

use std::collections::BTreeMap;
use std::time::Duration;

use stor_api::calls;
use stor_api::name::TransportKind;
use stor_api::name::linstor::{DRBD_NAME_PROPERTY, FILESYSTEM_PROPERTY};
use stor_api::objects::{
    Attachment, AttachmentRole, AttachmentSpec, AttachmentState, Volume, VolumeChange, VolumeState,
};
use stor_client::attachment;
use stor_client::goal::Poller;
use stor_client::transport::Transport as _;

use super::WORK_TIMEOUT;
use super::placement::wait_until_created;
use super::release::{Fence, RECONNECT_TIMEOUT, attach, enforce_single_writer, in_use, release};
use crate::client::{Client, step};
use crate::input::is_true;
use crate::model::definition::{Definition, DefinitionRecord};
use crate::model::node::Node;
use crate::properties::{FILESYSTEM, Properties, TWO_PRIMARIES};
use crate::reply::{Code, Entry, Error, Result};

/// Time for the first report of a device's use.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);

/// The property with which linstor-csi marks its definitions.
const CSI_MARK: &str = "Aux/csi-provisioning-completed-by";

/// What a new device must wait for, and what may be done for it.
#[derive(Clone, Copy)]
struct Terms {
    may_share: bool,
    formats: bool,
    fence: Fence,
}

fn allows_two_primaries(properties: &Properties) -> bool {
    properties.get(TWO_PRIMARIES).is_some_and(|value| is_true(value))
}

/// The I/O of a secondary waits for an offline primary.
fn blocks_io(other: &Attachment) -> bool {
    other.role == AttachmentRole::Serving && other.state == AttachmentState::Unknown
}

/// Gives a node the device. Returns notes for the client.
pub(crate) async fn provide(client: &Client, definition: &Definition, node: &Node) -> Result<Vec<Entry>> {
    let record = definition.record.resources.get(node.key());
    let has_replica = definition
        .require_volume()?
        .replicas
        .iter()
        .any(|replica| replica.node == node.key());
    // The Proxmox plugin sends the same request to look up a path, but only for a node without a resource.
    let fence = if has_replica || record.is_some_and(|record| record.is_diskless) {
        Fence::UnlessWriting
    } else {
        Fence::UnlessRunning
    };
    provide_fencing(client, definition, node, fence).await
}

/// Like [`provide`]. `fence` says when an offline node that is in the way loses its device.
async fn provide_fencing(
    client: &Client,
    definition: &Definition,
    node: &Node,
    fence: Fence,
) -> Result<Vec<Entry>> {
    let mut volume = definition.require_volume()?.clone();
    // This comes first, so that the request neither waits for the volume nor changes its properties.
    if let Some((reason, remedy)) = volume.attach_obstacle() {
        return Err(Error::new(Code::Failed, reason).remedy(remedy));
    }
    if volume.state == VolumeState::Creating {
        volume = wait_until_created(client, definition).await?;
    }
    if !node.is_online() {
        wait_until_online(client, node).await?;
    }
    let properties = definition.effective_properties(client).await?;
    let is_multiple = allows_two_primaries(&properties);
    let formats = configure(client, definition, &volume, &properties).await? && volume.blank;
    let key = node.key();
    let has_replica = volume.replicas.iter().any(|replica| replica.node == key);
    let is_in_the_way =
        |other: &Attachment| other.node != key && (!is_multiple || blocks_io(other) || !other.shared);
    let previous = match release(client, definition, is_in_the_way, fence).await {
        Err(error) if error.code == Code::InUse && !is_multiple && may_wait(&volume, &properties) => {
            return Box::pin(defer(client, definition, node, has_replica, error)).await;
        }
        Err(error) if error.code == Code::InUse => {
            return Err(error.remedy(format!(
                "close or unmount the device there; for a live migration, set {TWO_PRIMARIES}=yes"
            )));
        }
        result => result?,
    };
    let spec = AttachmentSpec {
        node: key.to_owned(),
        shared: true,
        formats,
        ..AttachmentSpec::default()
    };
    let is_new = attach(client, definition, spec).await?;
    let terms = Terms {
        may_share: is_multiple || !is_new,
        formats,
        fence,
    };
    let result = wait_for_device(client, definition, key, terms).await;
    // After a timeout the attach continues, so that a slow mkfs can finish.
    if is_new && result.as_ref().is_err_and(|error| error.code != Code::Busy) {
        client.delete(calls::detach(&definition.key, key, false)).await?;
    }
    let mut notes = Vec::from_iter(result?);
    record_request(client, definition, key, has_replica, false).await?;
    notes.extend(
        previous
            .iter()
            .map(|other| Entry::info(format!("node {other} no longer has the device"))),
    );
    Ok(notes)
}

/// Whether a request for a device in use can be the start of a live migration. A file system cannot have two
/// primaries. linstor-csi allows them first, and repeats only a request that has failed.
fn may_wait(volume: &Volume, properties: &Properties) -> bool {
    volume.attachments.iter().all(|one| one.shared)
        && properties.get(FILESYSTEM).is_none_or(String::is_empty)
        && !properties.contains_key(CSI_MARK)
}

/// Gives the node a resource without the device, and turns the refusal into a warning.
async fn defer(
    client: &Client,
    definition: &Definition,
    node: &Node,
    has_replica: bool,
    refusal: Error,
) -> Result<Vec<Entry>> {
    record_request(client, definition, node.key(), has_replica, true).await?;
    // A request that has set the property in the meantime has not seen this node.
    let definition = Definition::get(client, definition.name()).await?;
    if allows_two_primaries(&definition.effective_properties(client).await?) {
        return provide(client, &definition, node).await;
    }
    let warning = refusal
        .because(format!("Node {} has the resource, but no device yet.", node.name()))
        .remedy(format!(
            "for a live migration, set {TWO_PRIMARIES}=yes on the definition; otherwise close the device there, \
             and repeat this request"
        ));
    Ok(vec![warning.into_warning()])
}

/// Stores that a node has a resource, and whether it still waits for the device.
async fn record_request(
    client: &Client,
    definition: &Definition,
    node: &str,
    has_replica: bool,
    is_waiting: bool,
) -> Result<()> {
    let store = |record: &mut DefinitionRecord| {
        if is_waiting || !has_replica || record.resources.contains_key(node) {
            let resource = record.resources.entry(node.to_owned()).or_default();
            resource.is_diskless |= !has_replica;
            resource.awaits_device = is_waiting;
        }
    };
    client.edit(&definition.key, store).await.map(drop)
}

/// Applies a change of `allow-two-primaries`: the nodes that wait get the device, or surplus devices are removed.
/// A change of a connection is only for its `ends`. Returns notes for the client.
pub(crate) async fn follow_two_primaries(
    client: &Client,
    definition: &Definition,
    ends: Option<[&str; 2]>,
) -> Result<Vec<Entry>> {
    if !allows_two_primaries(&definition.effective_properties(client).await?) {
        return enforce_single_writer(client, definition).await;
    }
    let mut notes = Vec::new();
    for (key, _) in definition
        .record
        .resources
        .iter()
        .filter(|(key, one)| one.awaits_device && ends.is_none_or(|ends| ends.contains(&key.as_str())))
    {
        let Some(node) = Node::find(client, key).await? else {
            continue;
        };
        // The node may have given up its request long ago, so no running guest is fenced for it.
        let provided = provide_fencing(client, definition, &node, Fence::IfUnused).await;
        // The property is set, so the request has succeeded.
        notes.extend(provided.unwrap_or_else(|error| vec![error.into_warning()]));
    }
    Ok(notes)
}

async fn wait_until_online(client: &Client, node: &Node) -> Result<()> {
    let mut poller = Poller::new(RECONNECT_TIMEOUT);
    while poller.pause().await {
        if Node::get(client, node.key()).await?.is_online() {
            return Ok(());
        }
    }
    Err(Error::new(
        Code::NotConnected,
        format!("node {} is not connected", node.name()),
    )
    .remedy("start stor-satellite on the node"))
}

/// Sets the native properties from which nodes learn the link's name and the file system. Returns whether there is
/// a file system.
async fn configure(
    client: &Client,
    definition: &Definition,
    volume: &Volume,
    properties: &Properties,
) -> Result<bool> {
    let filesystem = properties.get(FILESYSTEM).map_or("", String::as_str);
    let mut wanted = BTreeMap::from([
        (DRBD_NAME_PROPERTY, definition.name()),
        (FILESYSTEM_PROPERTY, filesystem),
    ]);
    wanted.retain(|key, value| volume.properties.get(*key).map_or("", String::as_str) != *value);
    if !wanted.is_empty() {
        let properties = wanted
            .into_iter()
            .map(|(key, value)| (key.to_owned(), value.to_owned()));
        let change = VolumeChange {
            properties: Some(properties.collect()),
            ..VolumeChange::default()
        };
        client
            .api
            .send(calls::change_volume(&definition.key, &change))
            .await?;
    }
    Ok(!filesystem.is_empty())
}

/// Waits until the device and its link exist. Returns a warning if the node makes no link.
async fn wait_for_device(
    client: &Client,
    definition: &Definition,
    node: &str,
    terms: Terms,
) -> Result<Option<Entry>> {
    let failed = |cause: &str| {
        Error::new(
            Code::Failed,
            format!("cannot create the device of {} on node {node}", definition.name()),
        )
        .because(cause)
    };
    let what = format!("the attach of {} on node {node}", definition.name());
    let (mut poller, mut attached_at) = (Poller::new(WORK_TIMEOUT), None);
    loop {
        let volume = definition.reload_volume(client).await?;
        let state = attachment::linked(&definition.key, node, Some(volume.clone()));
        let Some(own) = attachment::on(&volume, node) else {
            step(&mut poller, &what, state).await?;
            continue;
        };
        // Of two concurrent requests for different nodes, the later one yields: it is the secondary.
        let primary = volume
            .attachments
            .iter()
            .find(|one| one.role == AttachmentRole::Serving);
        if let Some(other) = primary.filter(|other| other.node != node && !terms.may_share) {
            return Err(
                in_use(definition, &other.node).because("Another request has attached it at the same time.")
            );
        }
        // The primary may have failed just before the request, when it still counted as online.
        let is_in_the_way = |other: &Attachment| other.node != node && blocks_io(other);
        if primary.is_some_and(is_in_the_way) {
            release(client, definition, is_in_the_way, terms.fence).await?;
        }
        if own.read_only
            || !TransportKind::from_name(&own.transport).is_some_and(TransportKind::is_block_device)
        {
            let cause = format!(
                "The attachment is read-only, or its transport ({}) makes no device.",
                own.transport
            );
            return Err(failed(&cause).remedy(format!(
                "run `storctl node check {node}`, and detach the volume there"
            )));
        }
        if step(&mut poller, &what, state).await?.is_some() {
            return Ok(None);
        }
        let elapsed = poller.elapsed();
        if own.state == AttachmentState::Attached
            && *attached_at.get_or_insert(elapsed) + REPORT_TIMEOUT < elapsed
        {
            let error = failed("Its satellite does not report a link in /dev/drbd/by-res.")
                .remedy("upgrade the satellite");
            return if terms.formats {
                Err(error)
            } else {
                Ok(Some(error.into_warning()))
            };
        }
    }
}
