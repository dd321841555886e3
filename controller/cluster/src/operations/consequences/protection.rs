//! The comparison of what protects the volume names before a change and after it.
//!
//! The commands are applied and rolled back, so the comparison sees what they really do.

use std::collections::BTreeSet;

use jiff::Timestamp;
use stor_api::objects::Consequence;
use stor_catalogue::protection::{self, Holder};
use stor_catalogue::{Action, volume};
use stor_decisions::protection::{losses, of_successor};

use crate::cluster::{Context, ReadView};
use crate::operations::Result;

pub(super) async fn compare(
    ctx: &Context,
    view: &mut ReadView,
    actions: Vec<Action>,
) -> Result<Vec<Consequence>> {
    let states = ctx.rehearse(actions).await?;
    let [before, after] = &states;
    let mut unchanged = Vec::new();
    if before.rules != after.rules {
        // These are read here, because the rehearsal holds up all other commands.
        let changed: BTreeSet<_> = before.holders.iter().map(|one| one.id).collect();
        let others = &volume::volume_ids(view.rows()).await? - &changed;
        unchanged = protection::holders(view.rows(), &others).await?;
        unchanged.retain(|one| view.may_see(one.tenant.as_ref()));
    }
    let mut found = losses(&states, &unchanged, ctx.tenant(), Timestamp::now());
    let names: BTreeSet<_> = before.holders.iter().map(|one| (one.id, &one.name)).collect();
    let takes_name = |one: &&Holder| !one.is_deleted && !names.contains(&(one.id, &one.name));
    for new in after.holders.iter().filter(takes_name) {
        let mut former = protection::former_holders(view.rows(), &new.name).await?;
        former.retain(|old| old.id != new.id && old.tenant == new.tenant);
        // IDs grow with the time of creation. The newest volume is the most likely to have had the name last.
        let last = former.iter().max_by_key(|old| old.id);
        found.extend(last.and_then(|old| of_successor(old, new, &after.rules, ctx.tenant())));
    }
    Ok(found)
}
