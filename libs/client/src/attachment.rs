//! The goals of an attachment.

use stor_api::objects::{Attachment, AttachmentState, Volume};

use crate::goal::{Fault, GoalState};
use crate::volume::existing;

/// The attachment of a volume on a node.
pub fn on<'a>(volume: &'a Volume, node: &str) -> Option<&'a Attachment> {
    volume.attachments.iter().find(|one| one.node == node)
}

/// The device or the socket serves I/O.
pub fn attached(name: &str, node: &str, volume: Option<Volume>) -> GoalState<Attachment> {
    reached(name, node, volume, |_, one| {
        one.state == AttachmentState::Attached && !(one.device.is_empty() && one.nbd_uri.is_empty())
    })
}

/// The node has the attachment, and the CSI driver's node plugin can take over.
///
/// A suspended attachment counts: its I/O blocks until the replicas are back. So does a failed one: if leftovers on the
/// node block the device, they are removed only when the kubelet requests the volume, and only that request carries the
/// key of an encrypted volume.
pub fn published(name: &str, node: &str, volume: Option<Volume>) -> GoalState<Attachment> {
    reached(name, node, volume, |_, one| match one.state {
        AttachmentState::Attached | AttachmentState::Suspended | AttachmentState::Failed => true,
        AttachmentState::Attaching | AttachmentState::Detaching | AttachmentState::Unknown => false,
    })
}

/// The device has its link in `/dev/drbd`, which LINSTOR's clients open. A node reports the use of a device only then.
/// As with DRBD, its I/O may be suspended.
pub fn linked(name: &str, node: &str, volume: Option<Volume>) -> GoalState<Attachment> {
    reached(name, node, volume, |volume, one| {
        let mut reported = volume.open_on.iter().chain(&volume.idle_on);
        reported.any(|other| other == node)
            && !one.device.is_empty()
            && one.state != AttachmentState::Detaching
    })
}

fn reached(
    name: &str,
    node: &str,
    volume: Option<Volume>,
    is_done: impl Fn(&Volume, &Attachment) -> bool,
) -> GoalState<Attachment> {
    existing(name, volume).and_then(|volume| {
        let Some(own) = on(&volume, node) else {
            let title = format!("volume {name} is no longer attached on node {node}");
            return GoalState::Failed(
                Fault::cancelled(
                    title,
                    "another request detached the volume or attached it on another node",
                )
                .remedy(format!(
                    "check its attachments with `storctl volume describe {name}`"
                )),
            );
        };
        let status = match own.state {
            _ if is_done(&volume, own) => return GoalState::Done(own.clone()),
            AttachmentState::Failed => {
                let title = format!("cannot attach volume {name} on node {node}");
                return GoalState::Failed(Fault::new(title, &own.reason).remedy(format!(
                    "check the node's transports with `storctl node describe {node}`, or cancel with \
                     `storctl volume detach {name}`"
                )));
            }
            // The engine reports what it is waiting for.
            AttachmentState::Attaching => return GoalState::pending(&own.reason, "starting the engine"),
            AttachmentState::Attached => "creating the device",
            AttachmentState::Suspended => "I/O is suspended",
            AttachmentState::Detaching => "being detached",
            AttachmentState::Unknown => "the node is offline",
        };
        let separator = if own.reason.is_empty() { "" } else { ": " };
        GoalState::Pending(format!("{status}{separator}{}", own.reason), None)
    })
}

/// The node no longer has the volume.
pub fn detached(node: &str, volume: Option<&Volume>) -> GoalState<()> {
    let Some((volume, left)) = volume.and_then(|volume| Some((volume, on(volume, node)?))) else {
        return GoalState::Done(());
    };
    match left.state {
        AttachmentState::Detaching | AttachmentState::Unknown => {
            GoalState::pending(&left.reason, "draining I/O and stopping the engine")
        }
        AttachmentState::Attaching
        | AttachmentState::Attached
        | AttachmentState::Suspended
        | AttachmentState::Failed => {
            let title = format!("volume {} stays attached on node {node}", volume.name);
            GoalState::Failed(Fault::cancelled(title, "another request has attached it again"))
        }
    }
}
