//! Notes on what the default trash loses with a pool, a node or a tenant. It must cause no question, so these are no
//! consequences.

use stor_api::objects::Plan;
use stor_catalogue::expendable::{self, Part};
use stor_catalogue::{Action, volume};

use crate::cluster::ReadView;
use crate::operations::Result;

/// The note names at most this many.
const MAX_NAMES: usize = 10;

pub(super) async fn add(view: &mut ReadView, action: &Action, plan: &mut Plan) -> Result<()> {
    let part = match action {
        Action::DeletePool(args) => Part::StoredOn(&args.node, Some(&args.name)),
        Action::DeleteNode(args) => Part::StoredOn(&args.name, None),
        Action::DeleteTenant(args) => Part::Tenant(&args.name),
        _ => return Ok(()),
    };
    let (items, mut names) = (expendable::lost_with(view.rows(), part).await?, Vec::new());
    for item in items.iter().take(MAX_NAMES) {
        let Some(volume) = volume::volume(view.rows(), item.volume).await? else {
            continue;
        };
        let name = volume.trash.as_ref().map_or(&volume.name, |trash| &trash.name);
        let content = volume.overwritten.iter().find(|one| one.since == item.since);
        names.push(content.map_or_else(|| format!("volume {name}"), |one| format!("{name}@{}", one.name)));
    }
    names.extend((items.len() > MAX_NAMES).then(|| format!("{} more", items.len() - MAX_NAMES)));
    if !names.is_empty() {
        plan.notes
            .push(format!("this purges from the trash: {}", names.join(", ")));
    }
    Ok(())
}
