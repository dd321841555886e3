//! The comparison of what protects the volume names before a change and after it.
//!
//! The commands are applied and rolled back, so the comparison sees what they really do.

use std::collections::BTreeSet;

use jiff::Timestamp;
use stor_api::objects::Consequence;
use stor_catalogue::protection::{self, Holder};
use stor_catalogue::snapshot::CloneVolume;
use stor_catalogue::{Action, class, volume};
use stor_decisions::placement::staying_replicas;
use stor_decisions::protection::{losses, of_successor};

use crate::cluster::{Context, ReadView};
use crate::operations::Result;
use crate::operations::lookup::require_volume;
use crate::operations::mirror::survey::has_standby;

pub(super) async fn compare(
    ctx: &Context,
    view: &mut ReadView,
    actions: &[Action],
    states: &[protection::State; 2],
) -> Result<Vec<Consequence>> {
    let mut clones = Vec::new();
    for action in actions {
        if let Action::CloneVolume(args) = action {
            clones.push(planned_clone(view, args).await?);
        }
    }
    let [before, after] = states;
    let mut unchanged = Vec::new();
    if before.rules != after.rules {
        // These are read here, because the rehearsal holds up all other commands.
        let changed: BTreeSet<_> = before.holders.iter().map(|one| one.id).collect();
        let others = &volume::volume_ids(view.rows()).await? - &changed;
        unchanged = protection::holders(view.rows(), &others).await?;
        unchanged.retain(|one| view.may_see(one.tenant.as_ref()));
    }
    let mut found = losses(states, &unchanged, ctx.tenant(), Timestamp::now());
    // The messages have only names, which other volumes may have when the user confirms them.
    let ids: BTreeSet<_> = before.holders.iter().map(|one| one.id.to_string()).collect();
    let ids = Vec::from_iter(ids).join(" ");
    found = found.into_iter().map(|one| one.about(&ids)).collect();
    let names: BTreeSet<_> = before.holders.iter().map(|one| (one.id, &one.name)).collect();
    let takes_name = |one: &&Holder| !one.is_deleted && !names.contains(&(one.id, &one.name));
    for new in after.holders.iter().filter(takes_name).chain(&clones) {
        let mut former = protection::former_holders(view.rows(), &new.name).await?;
        former.retain(|old| old.id != new.id && old.tenant == new.tenant);
        // IDs grow with the time of creation. The newest volume is the most likely to have had the name last.
        if let Some(mut last) = former.into_iter().max_by_key(|old| old.id) {
            last.is_mirrored |= has_standby(ctx, view, last.id).await?;
            found.extend(of_successor(&last, new, &after.rules, ctx.tenant()));
        }
    }
    Ok(found)
}

/// A clone gets its row only when its snapshot is ready, so the rehearsal does not show it.
async fn planned_clone(
    view: &mut ReadView,
    CloneVolume { snapshot, into, .. }: &CloneVolume,
) -> Result<Holder> {
    let source = require_volume(view, &snapshot.volume).await?;
    let mut replicas = into.replicas;
    let class = into
        .class
        .clone()
        .or_else(|| source.spec.class.clone())
        .filter(|name| !name.is_empty());
    if let Some(name) = &class {
        replicas = replicas.or(class::class(view.rows(), name)
            .await?
            .map(|class| class.spec.replicas));
    }
    let replicas = replicas.map_or(staying_replicas(&source).len(), usize::from);
    let replicas = u32::try_from(replicas).unwrap_or(u32::MAX);
    Ok(Holder {
        id: into.id,
        name: into.name.clone(),
        class,
        tenant: source.spec.tenant,
        properties: into.properties.clone(),
        protected: false,
        is_deleted: false,
        is_mirrored: false,
        good_replicas: replicas,
        replicas,
    })
}
