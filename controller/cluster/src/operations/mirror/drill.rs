//! Drills: clones of a group's standbys from one instant. The mirrors go on meanwhile.

use std::collections::BTreeSet;

use futures_util::future::BoxFuture;
use stor_api::kubernetes::{CLAIM, claim_of_copy};
use stor_api::name;
use stor_api::objects::{self, Drill, DrillSpec, Plan, RestoreSpec};
use stor_catalogue::mirror::{CloneStandbys, Planner};
use stor_catalogue::outcome::Kind;
use stor_catalogue::{Action, Rejected, snapshot};
use stor_decisions::mirror::groups::{Difference, differences, is_called, members};

use super::group::only;
use super::survey::{Local, member_volumes};
use super::{Warnings, conflict};
use crate::cluster::{Context, ReadView};
use crate::operations::{MAX_ATTEMPTS, OperationError, Options, Result, contended, plan, snapshots::restore};

/// The result of a request.
#[derive(Debug)]
pub enum Drilled {
    /// A dry run: what would be created.
    Planned(Plan),
    /// The clones are being created.
    Cloned(Drill),
}

/// Clones all standbys of a group, or none.
pub fn drill<'a>(ctx: &'a Context, spec: &'a DrillSpec, options: Options) -> BoxFuture<'a, Result<Drilled>> {
    Box::pin(async move {
        let suffix = spec.suffix.as_deref().unwrap_or("drill");
        // It also ends the name of a namespace.
        if suffix.is_empty()
            || !suffix
                .bytes()
                .all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit())
        {
            return Err(OperationError::invalid(
                "the suffix must consist of lower-case letters and digits",
            ));
        }
        for _ in 0..MAX_ATTEMPTS {
            let mut view = ctx.read_view().await?;
            let (command, drill) = draft(&mut view, &spec.group, suffix).await?;
            let action = Action::CloneStandbys(command);
            if options.dry_run {
                view.check(&action).await??;
                let step = |name| format!("create volume {name} with the data of {}", drill.data_time);
                let mut plan = plan(drill.volumes.iter().map(step).collect());
                plan.notes = drill.warnings;
                return Ok(Drilled::Planned(plan));
            }
            drop(view);
            match ctx.propose(action).await? {
                Ok(_) => return Ok(Drilled::Cloned(drill)),
                // An update has replaced the snapshots.
                Err(Rejected::NotFound { object } | Rejected::State { object, .. })
                    if object.kind == Kind::Snapshot => {}
                Err(Rejected::PlacementStale { .. }) => {}
                Err(refused) => return Err(refused.into()),
            }
        }
        Err(contended())
    })
}

async fn draft(view: &mut ReadView, key: &str, suffix: &str) -> Result<(CloneStandbys, Drill)> {
    let local = Local::load(view).await?;
    let all = local
        .remotes
        .iter()
        .flat_map(|(remote, _)| local.knowledge(&remote.spec.name, &[]).groups());
    let group = only(
        all.filter(|one| is_called(one, key)).collect(),
        key,
        &local.clusters,
    )?;
    let volumes = member_volumes(view, std::slice::from_ref(&group)).await?;
    let members = members(&group, &local.mirrors, &volumes);
    let mut obstacles = differences(&group, &members, &local.mirrors, local.clusters.own);
    obstacles.retain(|one| !matches!(one, Difference::Left(_)));
    let refusal = |detail: String| {
        let remedy = "run the drill in the cluster with the standbys, once `storctl mirror groups` shows no difference";
        conflict(
            format!("cannot clone group {key} from one instant"),
            detail,
            remedy,
        )
    };
    if !obstacles.is_empty() || members.is_empty() {
        return Err(refusal(super::lines(obstacles)));
    }

    let mut command = CloneStandbys {
        name: group.membership.name.clone(),
        clones: Vec::new(),
    };
    let (mut drill, mut warnings) = (Drill::default(), Warnings::default());
    let mut planner = Planner::load(view.rows()).await?;
    for member in members {
        let no_standby = || refusal(format!("{} is no standby with a complete copy", member.name));
        let standby = member.standby.filter(|one| one.follows());
        let (mirror, volume) = standby.zip(member.volume).ok_or_else(no_standby)?;
        let point = mirror.applied.as_ref().ok_or_else(no_standby)?;
        let source = snapshot::snapshot(view.rows(), point.snapshot)
            .await?
            .ok_or_else(no_standby)?;
        let spec = RestoreSpec {
            name: format!("{}-{suffix}", member.name),
            ..RestoreSpec::default()
        };
        name::check(name::Kind::Volume, &spec.name).map_err(OperationError::invalid)?;
        let clone = restore::draft(view, &source, &spec, &BTreeSet::new()).await?;
        let properties = claim_of_copy(&volume.properties, suffix);
        name::check_properties(&properties).map_err(OperationError::invalid)?;
        if properties.contains_key(CLAIM) {
            let claimed = objects::Mirror {
                name: spec.name.clone(),
                properties: properties.clone(),
                size_bytes: source.size,
                tenant: source.tenant,
                encrypted: volume.format.wrapped_key.is_some(),
                ..objects::Mirror::default()
            };
            drill.manifests.push_str(&claimed.manifests());
        }
        warnings.add(member.name, planner.unapplied(view.rows(), mirror, volume).await?);
        drill.data_time.clone_from(&point.record.description.created);
        drill.volumes.push(spec.name);
        let inherited = clone.new.properties.clone();
        command
            .clones
            .push((clone, inherited.into_iter().chain(properties).collect()));
    }
    drill.warnings = warnings.into_lines();
    Ok((command, drill))
}
