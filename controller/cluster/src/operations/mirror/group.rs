//! Requests for mirror groups: their creation, status and deletion.

use futures_util::future::{BoxFuture, try_join_all};
use stor_api::objects::{self, MirrorGroupSpec, MirrorSpec};
use stor_backup::lineage;
use stor_catalogue::Action;
use stor_catalogue::cluster_name::Clusters;
use stor_catalogue::mirror::{self, DeleteMirrorGroup, MirrorGroup, StandbyTemplate};
use stor_catalogue::outcome::Kind;
use stor_decisions::mirror::groups::{differences, is_called, members};
use stor_decisions::status;
use uuid::Uuid;

use super::survey::{Local, member_volumes};
use super::switch::MAX_READS;
use super::{check_max_age, conflict, create_from};
use crate::cluster::{Context, ReadView};
use crate::operations::{
    Done, Draft, MAX_ATTEMPTS, OperationError, Options, Result, Running, backups::remote,
    backups::remote_request, contended, propose_placed, run, submit, volumes::volume_create,
};

/// Builds the API objects of all mirror groups, ordered by name.
pub fn group_summaries(view: &mut ReadView) -> BoxFuture<'_, Result<Vec<objects::MirrorGroup>>> {
    Box::pin(async move {
        let groups = mirror::groups(view.rows()).await?;
        if groups.is_empty() {
            return Ok(Vec::new());
        }
        let clusters = Clusters::load(view.rows()).await?;
        let mirrors = mirror::with_volumes(view.rows()).await?;
        let volumes = member_volumes(view, &groups).await?;
        let summary = |group: &MirrorGroup| {
            let members = members(group, &mirrors, &volumes);
            let differences = differences(group, &members, &mirrors, clusters.own);
            let mut summary = status::mirror_group(group, &members, &differences);
            summary.primary_cluster_name = clusters
                .name(group.primary)
                .map(|_| clusters.label(group.primary));
            summary
        };
        Ok(groups.iter().map(summary).collect())
    })
}

/// The only one of the groups that are called `key`.
pub(super) fn only(mut groups: Vec<MirrorGroup>, key: &str, clusters: &Clusters) -> Result<MirrorGroup> {
    if groups.len() > 1 {
        let owners: Vec<_> = groups
            .iter()
            .map(|one| format!("{} of cluster {}", one.membership.id, clusters.label(one.primary)))
            .collect();
        return Err(conflict(
            format!("several groups are called {key}"),
            format!("They are {}.", owners.join(", ")),
            "give the ID of one instead of its name",
        ));
    }
    groups
        .pop()
        .ok_or_else(|| OperationError::not_found(Kind::MirrorGroup, key))
}

/// Creates the standby of a member, with the settings of its group.
pub(crate) fn create_member<'a>(
    ctx: &'a Context,
    group: &'a MirrorGroup,
    id: Uuid,
    options: Options,
) -> Running<'a> {
    Box::pin(async move {
        let remote = remote::require(&mut ctx.read_view().await?, &group.remote).await?;
        let name = group.membership.members.get(&id).cloned().unwrap_or_default();
        let history = remote_request::history(ctx.cluster(), &remote.spec, (id, &name), "").await?;
        let records = history.records.unwrap_or_default();
        let newest = lineage::tips(&records).first().copied();
        let Some(record) = records.iter().find(|one| Some(&one.description) == newest) else {
            return Err(conflict(
                format!("volume {name} has no backup yet"),
                "A standby starts from one.",
                format!(
                    "run `storctl schedule run {}` in the primary's cluster",
                    group.membership.name
                ),
            ));
        };
        let template = group.template.clone().unwrap_or_default();
        let mut spec = MirrorSpec {
            source: record.description.backup.volume.clone(),
            ..MirrorSpec::default()
        };
        spec.name = if name == id.to_string() {
            spec.source.clone()
        } else {
            name
        };
        spec.remote.clone_from(&group.remote);
        (spec.class, spec.replicas, spec.max_age_seconds) =
            (template.class, template.replicas, template.max_age);
        create_from(ctx, &spec, record, options).await
    })
}

/// Follows a group of another cluster, and returns its ID. The leader creates the standbys, which are only checked here.
pub fn create_group<'a>(
    ctx: &'a Context,
    spec: &'a MirrorGroupSpec,
    options: Options,
) -> BoxFuture<'a, Result<(Done, Uuid)>> {
    Box::pin(async move {
        check_max_age(spec.max_age_seconds)?;
        spec.replicas.map(volume_create::check_replicas).transpose()?;
        for _ in 0..MAX_ATTEMPTS {
            let (group, steps) = draft(ctx, spec).await?;
            let (id, action) = (group.membership.id, Action::SetMirrorGroup(Box::new(group)));
            if options.dry_run {
                return Ok((submit(ctx, options, Draft::new(action, steps)).await?, id));
            }
            if let Some(outcome) = propose_placed(ctx, action).await? {
                return Ok((Done::Applied(outcome), id));
            }
        }
        Err(contended())
    })
}

async fn draft(ctx: &Context, spec: &MirrorGroupSpec) -> Result<(MirrorGroup, Vec<String>)> {
    let (key, mut view) = (&spec.name, ctx.read_view().await?);
    let (remote, mut local) = (
        remote::require(&mut view, &spec.remote).await?,
        Local::load(&mut view).await?,
    );
    drop(view);
    let others = local.read_sites(ctx, &remote, false).await?;
    local.clusters.learn(&others);
    let mut offered = local.knowledge(&spec.remote, &others).offered(key);
    if offered.iter().any(|one| one.primary != local.clusters.own) {
        offered.retain(|one| one.primary != local.clusters.own);
    }
    let mut group = only(offered, key, &local.clusters)?;
    if group.primary == local.clusters.own && group.revision == 0 {
        return Err(conflict(
            format!("this cluster is the primary of group {key}"),
            "",
            "create the mirror in another cluster",
        ));
    }
    let known = group.template.take().unwrap_or_default();
    group.template = Some(StandbyTemplate {
        class: spec.class.clone().or(known.class),
        replicas: spec.replicas.or(known.replicas),
        max_age: spec.max_age_seconds.or(known.max_age),
    });
    group.errors.clear();

    let volumes = member_volumes(&mut ctx.read_view().await?, std::slice::from_ref(&group)).await?;
    let mut missing = members(&group, &local.mirrors, &volumes);
    missing.retain(|one| one.standby.is_none() && group.primary != local.clusters.own);
    let check = Options {
        dry_run: true,
        force: false,
    };
    for batch in missing.chunks(MAX_READS) {
        let checks: Vec<_> = batch
            .iter()
            .map(|one| create_member(ctx, &group, one.id, check))
            .collect();
        try_join_all(checks).await?;
    }
    let mut steps = vec![format!(
        "follow group {} of cluster {}",
        group.membership.name,
        local.clusters.label(group.primary)
    )];
    steps.extend(
        missing
            .iter()
            .map(|one| format!("create the standby {}", one.name)),
    );
    Ok((group, steps))
}

/// Deletes a group and the mirrors of its members.
pub fn delete_group<'a>(ctx: &'a Context, key: &'a str, options: Options) -> Running<'a> {
    run(ctx, options, move |attempt| {
        Box::pin(async move {
            let view = attempt.view().await?;
            let mut groups = mirror::groups(view.rows()).await?;
            groups.retain(|one| is_called(one, key));
            let group = only(groups, key, &Clusters::load(view.rows()).await?)?;
            let action = Action::DeleteMirrorGroup(DeleteMirrorGroup {
                id: group.id,
                name: group.membership.name.clone(),
                expect: group.revision,
                with_mirrors: true,
            });
            let mut mirrors = mirror::with_volumes(view.rows()).await?;
            mirrors.retain(|(one, _)| group.includes(one));
            let mut steps = vec![format!("stop following group {}", group.membership.name)];
            steps.extend(
                mirrors
                    .iter()
                    .map(|(_, one)| format!("stop mirroring volume {}, and keep it", one.name)),
            );
            Ok(Draft::new(action, steps))
        })
    })
}
