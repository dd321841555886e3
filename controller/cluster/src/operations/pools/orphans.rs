//! The removal of orphaned data from a pool. The catalogue does not know that data, so no command is proposed.

use stor_api::objects::ConsequenceKind::DeletesData;
use stor_catalogue::outcome::Kind;
use stor_catalogue::volume::{self, VolumePhase};
use stor_catalogue::{Outcome, node, pool, recovery};
use stor_proto::satellite::{RemoveOrphans, from_controller};
use tokio::sync::MutexGuard;
use uuid::Uuid;

use crate::cluster::Context;
use crate::operations::{Done, OperationError, Options, Result, Running, plan};
use crate::removal_guard::{self, about_replicas};

/// Maximum number of orphan names in one request.
const MAX_NAMES: usize = 10_000;

/// Has `node` remove the orphans `names` from `pool`.
pub fn remove(
    ctx: &Context,
    (pool, node): (String, String),
    names: Vec<String>,
    options: Options,
) -> Running<'_> {
    Box::pin(async move {
        if names.is_empty() || names.len() > MAX_NAMES {
            return Err(OperationError::invalid(format!(
                "specify 1 to {MAX_NAMES} orphan names to remove"
            )));
        }
        let mut view = ctx.read_view().await?;
        if pool::pool(view.rows(), &pool, &node).await?.is_none() {
            return Err(OperationError::not_found(
                Kind::Pool,
                &format!("{pool} on {node}"),
            ));
        }
        let revision = node::node(view.rows(), &node).await?.map_or(0, |row| row.desired);
        let timeline = recovery::timeline(view.rows()).await?;
        drop(view);
        let offline = || {
            let title = format!("node {node} is not connected");
            OperationError::coded("offline", title, "", "start its satellite, then retry")
        };
        if !ctx.cluster().sessions.is_open(&node) {
            return Err(offline());
        }
        let _turn = reject_last_copies(ctx, &names, options).await?;
        let step = |name: &String| format!("remove {name} from pool {pool} on {node}");
        let all = names.join(", ");
        if options.dry_run {
            let mut plan = plan(names.iter().map(step).collect());
            plan.consequences
                .push(DeletesData.because(format!("The data of {all} will be deleted for good.")));
            return Ok(Done::Planned(plan));
        }
        let change = step(&all);
        ctx.audit(&change).await?;
        let message = from_controller::Kind::RemoveOrphans(RemoveOrphans {
            pool,
            names,
            revision: ctx.cluster().sessions.revision_on_node(&node, revision),
            timeline: timeline.map_or_default(|timeline| timeline.id.to_string()),
        });
        if ctx.cluster().sessions.send(&node, message) {
            return Ok(Done::Applied(Outcome::Changed));
        }
        ctx.audit_failure(&change, "the node is not connected").await;
        Err(offline())
    })
}

/// Rejects the removal of orphans whose volume still exists and has no usable replica. They may be all that is left
/// of it, as on a disk that was replaced and has returned.
async fn reject_last_copies<'a>(
    ctx: &'a Context,
    names: &[String],
    options: Options,
) -> Result<MutexGuard<'a, ()>> {
    // File pools name an orphan `VOLUME-ID/FILE`, and thin pools `stor.VOLUME-ID.SUFFIX`.
    let volume_id = |name: &String| name.split(['/', '.']).find_map(|part| Uuid::parse_str(part).ok());
    let ids: Vec<String> = names
        .iter()
        .filter_map(volume_id)
        .map(|id| id.to_string())
        .collect();
    let mut volumes = volume::volumes(ctx.read_view().await?.rows(), &ids).await?;
    volumes.retain(|volume| volume.phase == VolumePhase::Available && (volume.protected || !options.force));
    let questions = volumes.iter().flat_map(|volume| about_replicas(volume, &[]));
    let (evidence, turn) = removal_guard::acquire(ctx.cluster(), questions.collect()).await;
    let Some(volume) = volumes
        .iter()
        .find(|volume| evidence.usable_replicas(volume).is_empty())
    else {
        return Ok(turn);
    };
    let name = &volume.name;
    Err(OperationError::coded(
        "state",
        format!("the orphans may hold the last data of volume {name}"),
        "None of its replicas is in sync and readable.",
        format!("recover or delete the volume first: storctl volume describe {name}"),
    ))
}
