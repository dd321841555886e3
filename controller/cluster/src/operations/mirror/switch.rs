//! Demotion, promotion and rejoin. All but a forced promotion first read the remote, so that they act on fresh
//! evidence of what the other cluster has done.

use std::collections::BTreeMap;

use futures_util::future::{BoxFuture, join_all};
use stor_api::objects::{ConsequenceKind, MirrorSwitch, PlanDetails};
use stor_backup::{Record, lineage};
use stor_catalogue::mirror::{Mirror, Switch, SwitchMirrors, SwitchedVolume};
use stor_catalogue::{Action, Outcome, cluster, snapshot};
use stor_decisions::mirror::{can_rejoin, final_backup};
use uuid::Uuid;

use super::conflict;
use super::select::select;
use crate::cluster::Context;
use crate::operations::{
    MAX_ATTEMPTS, OperationError, Options, Result, contended, plan, propose_placed, remote, remote_request,
    rollback,
};

/// Number of volumes whose backups are read at a time.
const MAX_READS: usize = 8;

/// The result of a request.
#[derive(Debug)]
pub enum Switched {
    /// A dry run: what would change.
    Planned(PlanDetails),
    /// The names of the selected volumes, in order.
    Volumes(Vec<String>),
}

/// Changes the role of the selected volumes, or begins to.
pub fn switch<'a>(
    ctx: &'a Context,
    request: &'a MirrorSwitch,
    switch: Switch,
    options: Options,
) -> BoxFuture<'a, Result<Switched>> {
    Box::pin(async move {
        let switch = match (switch, &request.successor) {
            (_, None) => switch,
            (Switch::Demote(_), Some(id)) => Switch::Demote(Some(id.trim().parse().map_err(|_| {
                OperationError::invalid("the successor must be a cluster ID, as `storctl status` prints it")
            })?)),
            (_, Some(_)) => return Err(OperationError::invalid("only a demotion has a successor")),
        };
        for _ in 0..MAX_ATTEMPTS {
            let (command, steps) = draft(ctx, request, switch).await?;
            if options.dry_run {
                let mut plan = plan(steps);
                let loss = "The writes that have not reached this cluster will be missing.";
                plan.consequences
                    .extend((switch == Switch::Force).then(|| ConsequenceKind::DeletesData.because(loss)));
                return Ok(Switched::Planned(plan));
            }
            let names = command.volumes.iter().map(|one| one.name.clone()).collect();
            if propose_placed(ctx, Action::SwitchMirrors(command))
                .await?
                .is_some()
            {
                return Ok(Switched::Volumes(names));
            }
        }
        Err(contended())
    })
}

async fn draft(
    ctx: &Context,
    request: &MirrorSwitch,
    switch: Switch,
) -> Result<(SwitchMirrors, Vec<String>)> {
    let mut view = ctx.read_view().await?;
    let cluster = cluster::cluster_id(view.rows()).await?.unwrap_or_default();
    let mut command = SwitchMirrors {
        id: Uuid::now_v7(),
        switch,
        volumes: Vec::new(),
    };
    let (mut steps, mut unchecked) = (BTreeMap::new(), Vec::new());
    for (mirror, volume) in select(&mut view, request, switch).await? {
        let mut entry = SwitchedVolume {
            name: volume.name.clone(),
            remote: mirror.remote.clone(),
            rollback: None,
        };
        if let Some(point) = mirror.applied.as_ref().filter(|_| switch == Switch::Force) {
            let found = snapshot::snapshot(view.rows(), point.snapshot).await?;
            entry.rollback = found.map(|snapshot| rollback::draft(&volume, &snapshot, &view.observations));
        }
        let alone = Action::SwitchMirrors(SwitchMirrors {
            id: command.id,
            switch,
            volumes: vec![entry.clone()],
        });
        command.volumes.push(entry);
        if view.check(&alone).await?? != Outcome::Unchanged {
            steps.insert(volume.name.clone(), describe(switch, &mirror, &volume.name));
            if switch == Switch::Promote
                || switch != Switch::Force && (!mirror.follows() || mirror.handover().is_some())
            {
                unchecked.push((
                    remote::require(&mut view, &mirror.remote).await?,
                    mirror,
                    volume.name,
                ));
            }
        }
    }
    drop(view);

    for batch in unchecked.chunks(MAX_READS) {
        let reads: Vec<_> = batch
            .iter()
            .map(|(remote, mirror, _)| remote_request::history(ctx.cluster(), &remote.spec, mirror, ""))
            .collect();
        for ((_, mirror, name), history) in batch.iter().zip(join_all(reads).await) {
            let records = history?.records.unwrap_or_default();
            // A selection also matches volumes that no other cluster has taken over. They stay as they are.
            if switch == Switch::Rejoin
                && request.names.is_empty()
                && mirror.is_primary
                && lineage::rival(&mirror.own_tip(cluster), &records).is_none()
            {
                command.volumes.retain(|one| one.name != *name);
                steps.remove(name);
            } else {
                check_history(switch, (mirror, name), &records, cluster)?;
            }
        }
    }

    if command.volumes.is_empty() {
        return Err(conflict(
            "cannot rejoin: no other cluster has taken over a selected volume".to_owned(),
            "",
            REJOIN_REMEDY,
        ));
    }
    Ok((command, steps.into_values().collect()))
}

const REJOIN_REMEDY: &str = "promote the standby in the other cluster first, and wait for its first backup";

fn check_history(
    switch: Switch,
    (mirror, name): (&Mirror, &str),
    records: &[Record],
    cluster: Uuid,
) -> Result<()> {
    let own = mirror.own_tip(cluster);
    let (obstacle, remedy) = match switch {
        // The newer of two primaries can hand over.
        Switch::Demote(_) => (
            lineage::rival(&own, records).filter(|_| {
                lineage::tips(records).iter().any(|tip| {
                    tip.branch() != own.branch() && tip.lineage.generation() >= own.lineage.generation()
                })
            }),
            "run `storctl mirror rejoin`, which keeps this cluster's data as a snapshot",
        ),
        Switch::Promote | Switch::Force => (
            final_backup(mirror, records, cluster).err(),
            "run `storctl mirror demote` in the primary's cluster; if that site is lost, promote with --force",
        ),
        Switch::Rejoin => (
            (!can_rejoin(&own, records)).then(|| "the remote has no backup of another primary".to_owned()),
            REJOIN_REMEDY,
        ),
    };
    obstacle.map_or(Ok(()), |reason| {
        Err(conflict(
            format!("cannot {} {name}: {reason}", switch.word()),
            "",
            remedy,
        ))
    })
}

fn describe(switch: Switch, mirror: &Mirror, name: &str) -> String {
    let applied = mirror
        .applied
        .as_ref()
        .filter(|_| mirror.follows())
        .map(|point| &point.record.description);
    match (switch, applied) {
        (Switch::Demote(_), _) if mirror.wants_promotion => format!("withdraw the promotion of {name}"),
        (Switch::Demote(_), _) => format!(
            "forbid attaching {name}, and upload a final backup to remote {}",
            mirror.remote
        ),
        (Switch::Promote, _) => format!("apply the final backup to {name}, and make it the primary"),
        (Switch::Force, Some(backup)) => {
            let hint = if mirror.findings.has_final && !backup.lineage.is_final() {
                ", although a promotion without --force would lose nothing"
            } else {
                ""
            };
            let age = backup.created.parse().map_or(0, |time| {
                jiff::Timestamp::now().duration_since(time).as_secs().max(0)
            });
            format!(
                "make {name} the primary with the data of {}, which is {:#} old; later writes are missing{hint}",
                backup.created,
                jiff::SignedDuration::from_secs(age)
            )
        }
        (Switch::Force, None) => format!("make {name} the primary with its present content"),
        (Switch::Rejoin, _) => {
            format!("keep the content of {name} as a snapshot, and replace it with that of the other primary")
        }
    }
}
