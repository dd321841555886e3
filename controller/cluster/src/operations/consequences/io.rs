//! The commands that interrupt I/O.

use stor_api::objects::ConsequenceKind::InterruptsIo;
use stor_api::objects::{AttachmentState, Plan};
use stor_api::size::{self, MIN_PLAUSIBLE_BANDWIDTH};
use stor_catalogue::attachment::SecondaryChange;
use stor_catalogue::tenant::ChangeTenant;
use stor_catalogue::volume::{self, RateLimits};
use stor_catalogue::{Action, target};
use stor_decisions::status;
use stor_replication::ids::VolumeId;

use crate::cluster::ReadView;
use crate::operations::Result;

pub(super) async fn add(view: &mut ReadView, action: &Action, plan: &mut Plan) -> Result<()> {
    let message = match action {
        Action::SetRateLimits(args) => stall(&format!("Volume {}", args.name), args.limits),
        Action::SetClassCeiling(args) => stall(&format!("Each volume of class {}", args.name), args.ceiling),
        Action::SetTenantCeiling(args) => {
            stall(&format!("Each volume of tenant {}", args.name), args.ceiling)
        }
        Action::CreateTenant(spec) | Action::ChangeTenant(ChangeTenant { spec, .. }) => {
            stall(&format!("Tenant {}", spec.name), spec.total)
        }
        Action::Attach(attach) if attach.force => fencing(view, attach.volume, None).await?,
        Action::Detach(args) if args.force => fencing(view, args.volume, None).await?,
        Action::ChangeSecondary(args) if args.change == (SecondaryChange::Detach { force: true }) => {
            fencing(view, args.volume, Some(&args.node)).await?
        }
        Action::DeleteTarget(args) => Some(format!(
            "Target {} will be deleted, and its initiators lose the disk. Its volume is kept.",
            args.name
        )),
        Action::MoveTarget(args) => Some(format!(
            "The initiators of target {} pause until they have reconnected to node {}.",
            args.name, args.to
        )),
        Action::ChangeTarget(args) => target::target(view.rows(), &args.spec.name)
            .await?
            .and_then(|old| {
                let mut removed: Vec<String> = old.spec.initiators.into_keys().collect();
                removed.retain(|name| !args.spec.initiators.contains_key(name));
                let message = format!(
                    "These initiators lose the disk of target {}: {}.",
                    args.spec.name,
                    removed.join(", ")
                );
                (!removed.is_empty()).then_some(message)
            }),
        _ => None,
    };
    plan.consequences
        .extend(message.map(|message| InterruptsIo.because(message)));
    Ok(())
}

fn stall(subject: &str, limits: RateLimits) -> Option<String> {
    let bytes = limits.bytes.filter(|bytes| *bytes < MIN_PLAUSIBLE_BANDWIDTH)?;
    let number = if bytes.is_multiple_of(1024) {
        bytes / 1024
    } else {
        bytes
    };
    Some(format!(
        "{subject} will get only {} per second, which stalls its I/O. For {number} MiB per second, write {number}Mi.",
        size::format(bytes)
    ))
}

/// What fencing means for `node`, or for the volume's owner. A node that is offline has lost the volume already.
async fn fencing(view: &mut ReadView, volume: VolumeId, node: Option<&String>) -> Result<Option<String>> {
    let Some(volume) = volume::volume(view.rows(), volume).await? else {
        return Ok(None);
    };
    let node = node.or(volume.row.owner.as_ref());
    let mut attachments = status::user_attachments(&volume, &view.observations).into_iter();
    let found = attachments.find(|one| Some(&one.node) == node && one.state != AttachmentState::Unknown);
    Ok(found.map(|attachment| fencing_message(&attachment)))
}

/// Says what fencing does to an attachment.
pub(crate) fn fencing_message(attachment: &stor_api::objects::Attachment) -> String {
    let device = if attachment.device.is_empty() {
        String::new()
    } else {
        format!(" as {}", attachment.device)
    };
    format!(
        "Volume {} is attached on node {}{device}. The node will be fenced: applications that use the volume get I/O \
         errors, and data that a mounted file system has not written yet is lost.",
        attachment.volume, attachment.node
    )
}
