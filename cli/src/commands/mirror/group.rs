//! The `storctl mirror` commands for a whole group: its creation, its deletion and a drill.

use stor_api::calls;
use stor_api::objects::{DrillSpec, MirrorGroup, MirrorGroupSpec, MirrorState, Page};

use super::{render, wait};
use crate::context::Context;
use crate::duration::short_time;
use crate::error::Failure;
use crate::existing::IfExists;
use crate::output::{Done, note};
use crate::wait::volume::wait_until_created;
use crate::wait::{GoalState, until};

pub(super) async fn create(
    context: &Context,
    spec: &MirrorGroupSpec,
    if_exists: IfExists,
) -> Result<(), Failure> {
    let is_followed = |one: &MirrorGroup| {
        one.creates_standbys && one.remote == spec.remote && [&one.name, &one.id].contains(&&spec.name)
    };
    if let Some(group) = context
        .client
        .mirror_groups()
        .await?
        .into_iter()
        .find(is_followed)
    {
        if_exists.check(&format!("mirror group {}", group.name), Some(&group.created))?;
    }
    let mut group = context.send(calls::create_mirror_group(spec)).await?;
    if !context.no_wait {
        let operation = format!("the standbys of group {}", group.name);
        group = until(context, &operation, async || poll_members(context, &group).await).await?;
    }
    let mut items = context.client.mirrors().await?;
    items.retain(|mirror| group.members.iter().any(|one| one.volume_id == mirror.volume_id));
    if items.iter().any(|one| one.state == MirrorState::Syncing) {
        wait::finish(context, &wait::CREATION, &mut items).await?;
    }
    items.iter().for_each(render::warn);
    context.out.object(&Page::of(items), |page| {
        let outcomes: String = page.items.iter().map(render::outcome).collect();
        format!(
            "{outcomes}group {} is followed; later members get standbys too\n",
            group.name
        )
    })
}

/// Checks whether every member has a volume.
async fn poll_members(context: &Context, created: &MirrorGroup) -> Result<GoalState<MirrorGroup>, Failure> {
    let (name, all) = (&created.name, context.client.mirror_groups().await?);
    let group = all.into_iter().find(|one| one.id == created.id);
    let group = group.ok_or_else(|| Failure::failed(format!("mirror group {name} was deleted")))?;
    if group.members.is_empty() {
        return Err(Failure::failed(format!("group {name} has no members"))
            .help("check its schedule in the primary's cluster"));
    }
    let failures = group
        .members
        .iter()
        .filter_map(|one| Some(format!("{}: {}", one.name, one.reason.as_ref()?)));
    let failures: Vec<_> = failures.collect();
    if !failures.is_empty() {
        return Err(
            Failure::failed(format!("cannot create all standbys of group {name}"))
                .detail(failures.join("\n"))
                .help("fix the cause; the creation is retried, see `storctl mirror groups`"),
        );
    }
    Ok(match group.members.iter().find(|one| !one.exists) {
        Some(member) => GoalState::Pending(format!("{} has no standby yet", member.name), None),
        None => GoalState::Done(group),
    })
}

pub(super) async fn delete(context: &Context, name: &str) -> Result<(), Failure> {
    let request = context.prepare(calls::delete_mirror_group(name)).await?;
    let command = format!("storctl mirror delete --group {name}");
    request
        .confirm_plan("The volumes will be kept, but no longer mirrored.", &command)
        .await?;
    request.send().await?;
    context.out.done(
        &Done::new("mirror group", name, "deleted"),
        &format!("mirror group {name} and its mirrors deleted; their volumes are kept"),
    )
}

pub(super) async fn drill(context: &Context, spec: &DrillSpec) -> Result<(), Failure> {
    let drill = context
        .prepare(calls::drill(spec))
        .await?
        .send_without_plan()
        .await?;
    let unapplied: Vec<_> = drill
        .warnings
        .iter()
        .map(|text| format!("after a promotion: {text}"))
        .collect();
    render::warn_of(&unapplied);
    for name in drill.volumes.iter().filter(|_| !context.no_wait) {
        wait_until_created(context, name).await?;
    }
    context.out.object(&drill, |drill| {
        // Standard output is for `kubectl apply`.
        let (names, time) = (drill.volumes.join(" "), short_time(&drill.data_time));
        note(&format!(
            "cloned the data of {time}; to end the drill: storctl volume delete {names}"
        ));
        drill.manifests.clone()
    })
}
