//! Choice of the replica to continue from when none with every write is left: one that was rolled back, or a stale one.

use stor_catalogue::node::{self, EvacuationMode};
use stor_catalogue::replica::{self, AcceptRollback};
use stor_catalogue::volume::Volume;
use stor_catalogue::{Action, Time};
use stor_decisions::observed::failures::is_unusable;
use stor_decisions::verdict::is_rolled_back;
use stor_replication::ids::ReplicaId;
use stor_replication::volume_row::SyncState;

use crate::cluster::{Context, ReadView};
use crate::operations::{OperationError, Result};
use crate::removal_guard::Evidence;

/// Older data that a user may accept.
#[derive(Debug)]
pub(in crate::operations) struct OlderData {
    /// The command that accepts it, which the catalogue would apply.
    pub(in crate::operations) action: Action,
    /// The node that has it.
    pub(in crate::operations) node: String,
    /// What it lacks.
    pub(in crate::operations) loss: String,
}

/// Finds the newest of the older replicas. Returns `None` if there is none, or if an up-to-date replica may be
/// usable. Cancel-safe.
pub(in crate::operations) async fn older_data(ctx: &Context, volume: &Volume) -> Result<Option<OlderData>> {
    let row = &volume.row;
    let questions = row
        .replicas
        .values()
        .map(|member| (member.node.clone(), row.volume));
    let evidence = Evidence::gather(ctx.cluster(), questions.collect()).await;
    let mut view = ctx.read_view().await?;
    let observed = &view.observations;
    let is_current = |id| {
        observed.online(node_of(volume, id))
            && !is_unusable(volume, id, observed)
            && !is_rolled_back(volume, id, observed)
    };
    if row.in_sync().any(is_current) {
        return Ok(None);
    }
    let readable = || {
        row.replicas
            .iter()
            .filter(|(id, _)| evidence.is_readable(volume, **id))
    };
    let rolled_back = readable().filter(|(id, _)| is_rolled_back(volume, **id, observed));
    let rolled_back = rolled_back
        .filter_map(|(id, member)| Some((observed.replica(&member.node, row.volume, *id)?.milestone, *id)));
    let stale = readable().filter_map(|(id, member)| match member.state {
        SyncState::Stale { since, .. } => Some((since?, *id)),
        SyncState::InSync => None,
    });
    let (replica, lack) = match (rolled_back.max(), stale.max()) {
        (Some((_, replica)), _) => (
            replica,
            "was rolled back and is missing acknowledged writes".to_owned(),
        ),
        (None, Some((_, replica))) if observed.ahead_of(row).is_none() => {
            require_final_loss(&mut view, volume).await?;
            (
                replica,
                staleness(replica::ejected_at(view.rows(), row.volume, replica).await?),
            )
        }
        (None, _) => return Ok(None),
    };
    let action = Action::AcceptRollback(AcceptRollback {
        volume: row.volume,
        expect: row.revision,
        replica,
    });
    view.check(&action).await??;
    let node = node_of(volume, replica).to_owned();
    let loss = format!("the replica on {node} {lack}");
    Ok(Some(OlderData { action, node, loss }))
}

fn node_of(volume: &Volume, id: ReplicaId) -> &str {
    volume.row.replicas.get(&id).map_or("", |member| &member.node)
}

/// Rejects stale data while an in-sync replica is merely offline: it would be overwritten when it returns.
async fn require_final_loss(view: &mut ReadView, volume: &Volume) -> Result<()> {
    let refuse = |detail: String, remedy: String| {
        let title = format!("cannot adopt volume {} from a stale replica", volume.name);
        Err(OperationError::state(title, detail, remedy))
    };
    for id in volume.row.in_sync() {
        let name = node_of(volume, id);
        let node = node::node(view.rows(), name).await?;
        if !view.observations.online(name)
            && node.is_some_and(|node| node.evacuation != Some(EvacuationMode::Lost))
        {
            return refuse(
                format!("Node {name} has newer data, and may return."),
                format!(
                    "bring it back online; if it is permanently lost: storctl node lost {name} --no-wait"
                ),
            );
        }
    }
    Ok(())
}

fn staleness(ejected_at: Option<Time>) -> String {
    let since = match ejected_at.and_then(|at| at.timestamp()) {
        Some(at) => {
            let age =
                jiff::SignedDuration::from_secs(jiff::Timestamp::now().duration_since(at).as_secs().max(0));
            format!("{} ({age:#} ago)", at.strftime("%Y-%m-%d %H:%M:%SZ"))
        }
        None => "its `replica-removed` event".to_owned(),
    };
    format!("lacks the writes since {since}, or has only some if its resync had begun")
}
