//! `storctl volume attach` and `storctl volume detach`.

use clap::Args;
use stor_api::calls;
use stor_api::kubernetes::label;
use stor_api::name::TransportKind;
use stor_api::objects::{Attachment, AttachmentSpec, AttachmentState, Volume};

use crate::commands::completion;
use crate::context::Context;
use crate::error::{Exit, Failure};
use crate::output::Done;
use crate::parse;
use crate::wait::volume::{wait_until_attached, wait_until_detached};

/// Arguments of `volume attach`.
#[derive(Debug, Args)]
pub(crate) struct AttachArgs {
    /// Volume name
    #[arg(add = completion::volumes(), value_parser = parse::existing)]
    name: String,
    /// Node to attach the volume on
    #[arg(long, add = completion::nodes(), value_parser = parse::existing)]
    node: String,
    /// How the node accesses the volume: ublk, nbd or fuse (block device in /dev/stor), or socket (NBD on a
    /// unix socket) [default: from the class, otherwise the best available on the node]
    #[arg(long, value_parser = TransportKind::NAMES)]
    transport: Option<String>,
    /// Attach the volume read-only
    #[arg(long)]
    read_only: bool,
    /// Take the volume over from the node where it is attached; that node is fenced and can no longer write
    #[arg(long)]
    force: bool,
    /// Allow attachments on several nodes at once; all of them must use --shared. Stor does not coordinate
    /// writers: use this only for live migration, a cluster file system or read-only access
    #[arg(long)]
    shared: bool,
}

/// Arguments of `volume detach`.
#[derive(Debug, Args)]
pub(crate) struct DetachArgs {
    /// Volume name
    #[arg(add = completion::volumes(), value_parser = parse::existing)]
    name: String,
    /// Node to detach the volume from [default: the only node where it is attached]
    #[arg(long, add = completion::nodes(), value_parser = parse::existing)]
    node: Option<String>,
    /// Detach without waiting for the node, even if the volume is in use. The node is fenced: applications
    /// get I/O errors, and data that a mounted file system has not written yet is lost
    #[arg(long)]
    force: bool,
    /// Withdraw a detach that waits for the device to be unmounted or closed
    #[arg(long, conflicts_with = "force")]
    cancel: bool,
}

pub(super) async fn attach(context: &Context, args: AttachArgs) -> Result<(), Failure> {
    let AttachArgs {
        name,
        node,
        transport,
        read_only,
        force,
        shared,
    } = args;
    let spec = AttachmentSpec {
        node,
        transport,
        read_only,
        force,
        shared,
        ..AttachmentSpec::default()
    };
    let request = context.prepare(calls::attach(&name, &spec)).await?;
    // Any error recurs in the attach request, which describes it better.
    let before = context.client.volume(&name).await.ok();
    let needs_key = before
        .is_some_and(|volume| volume.encrypted && !volume.attachments.iter().any(|a| a.node == spec.node));
    let attachment = request.send().await?;
    let attachment = if context.no_wait {
        attachment
    } else if needs_key {
        wait_or_detach(context, &name, &spec.node).await?
    } else {
        wait_until_attached(context, &name, &spec.node).await?
    };
    let volume = label(&name, attachment.claim.as_deref());
    context.out.object(&attachment, |a| match a.state {
        AttachmentState::Attached if !a.device.is_empty() => {
            format!("volume {volume} attached as {} on node {}\n", a.device, a.node)
        }
        AttachmentState::Attached => format!("volume {volume} attached on node {}: {}\n", a.node, a.nbd_uri),
        _ => format!("volume {volume} is being attached on node {}\n", a.node),
    })
}

/// Waits for a new attachment of an encrypted volume, and removes it if it fails. It would otherwise wait for
/// its key indefinitely, and keep other nodes from attaching the volume.
async fn wait_or_detach(context: &Context, name: &str, node: &str) -> Result<Attachment, Failure> {
    let failure = match wait_until_attached(context, name, node).await {
        Err(failure) if failure.exit == Exit::Failed => failure,
        result => return result,
    };
    let detach = async {
        context.send(calls::detach(name, node, false)).await?;
        wait_until_detached(context, name, node).await
    };
    Err(match detach.await {
        Ok(()) => failure.help("the attachment was removed; fix the cause and attach the volume again"),
        Err(_) => failure.help(format!(
            "fix the cause, or cancel with `storctl volume detach {name} --node {node}`"
        )),
    })
}

pub(super) async fn detach(context: &Context, args: DetachArgs) -> Result<(), Failure> {
    let DetachArgs {
        name,
        node,
        force,
        cancel,
    } = args;
    let volume = context.client.volume(&name).await?;
    let node = node.map_or_else(|| only_node(&volume), Ok)?;
    if cancel {
        return cancel_detach(context, &volume, node).await;
    }
    let request = context.prepare(calls::detach(&name, &node, force)).await?;
    if force && context.asks() && is_connected(&volume, &node) {
        request
            .confirm(&format!("storctl volume detach {name} --node {node} --force"))
            .await?;
    }
    request.send().await?;
    if context.no_wait {
        return context.out.done(
            &Done::new("volume", &name, "detaching").on(&node),
            &format!("volume {} is being detached from node {node}", volume.label()),
        );
    }
    wait_until_detached(context, &name, &node)
        .await
        .map_err(|failure| match failure.exit {
            Exit::TimedOut => failure.help(format!(
                "the detach stays pending, and removes the device as soon as it can; to keep the device, run \
             `storctl volume detach {name} --node {node} --cancel`"
            )),
            _ => failure,
        })?;
    context.out.done(
        &Done::new("volume", &name, "detached").on(&node),
        &format!("volume {} detached from node {node}", volume.label()),
    )
}

/// Withdraws a detach by repeating the attach with the settings of the attachment.
async fn cancel_detach(context: &Context, volume: &Volume, node: String) -> Result<(), Failure> {
    let name = volume.name.clone();
    let Some(current) = volume.attachments.iter().find(|a| a.node == node) else {
        return Err(Failure::new(
            Exit::NotFound,
            format!("volume {} is not attached on node {node}", volume.label()),
        )
        .help(format!(
            "attach it again: storctl volume attach {name} --node {node}"
        )));
    };
    let args = AttachArgs {
        name,
        node,
        transport: None,
        read_only: current.read_only,
        force: false,
        shared: current.shared,
    };
    attach(context, args).await
}

/// Whether the volume is attached on a node that is online. Only then does a script need `--yes`: an offline node
/// cannot release the volume, which is the intended use of `--force`.
fn is_connected(volume: &Volume, node: &str) -> bool {
    let mut attachments = volume.attachments.iter();
    attachments.any(|one| one.node == node && one.state != AttachmentState::Unknown)
}

fn only_node(volume: &Volume) -> Result<String, Failure> {
    let (name, label) = (&volume.name, volume.label());
    let mut nodes: Vec<String> = volume.attachments.iter().map(|a| a.node.clone()).collect();
    match (nodes.pop(), nodes.is_empty()) {
        (Some(node), true) => Ok(node),
        (Some(node), false) => Err(Failure::new(
            Exit::Usage,
            format!("volume {label} is attached on more than one node"),
        )
        .detail(format!("attached on: {node}, {}", nodes.join(", ")))
        .help(format!(
            "specify the node: `storctl volume detach {name} --node {node}`"
        ))),
        (None, _) => Err(Failure::new(
            Exit::NotFound,
            format!("volume {label} is not attached"),
        )),
    }
}
