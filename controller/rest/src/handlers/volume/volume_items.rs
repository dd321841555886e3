//! Lists of items that belong to volumes, such as replicas. A page loads only the volumes that it needs.

use serde::Serialize;
use stor_catalogue::volume::{self, Volume, VolumeFilter};
use stor_cluster::cluster::Context;
use stor_cluster::operations::lookup::require_volume;
use stor_decisions::observed::Observations;

use crate::extract::ListParams;
use crate::response::{HandlerResult, page};

/// Minimum number of volumes in one query, because a page may have to skip many.
const MIN_BATCH_SIZE: u64 = 16;

/// One kind of item.
pub(in crate::handlers) struct Items<T> {
    /// The items of a volume, in the order of the list.
    pub(in crate::handlers) of: fn(&Volume, &Observations) -> Vec<T>,
    /// The pagination key, which starts with the volume name and a space.
    pub(in crate::handlers) key: fn(&T) -> String,
    pub(in crate::handlers) node: fn(&T) -> &String,
    /// Whether only attached volumes have such items.
    pub(in crate::handlers) needs_attachment: bool,
}

impl<T: Serialize> Items<T> {
    /// Returns the requested page of the items that the caller may see.
    pub(in crate::handlers) async fn list(&self, ctx: &Context, list: &ListParams) -> HandlerResult {
        let mut view = ctx.read_view().await?;
        let mut after = volume::volume_of_key(&list.after).to_owned();
        let (mut rows, mut is_last) = match (&list.volume, &list.node) {
            (Some(volume), _) => (vec![require_volume(&mut view, volume).await?], true),
            (None, Some(node)) => (
                volume::volumes_matching(view.rows(), VolumeFilter::Node(node)).await?,
                true,
            ),
            // The previous page may have ended among the items of this volume.
            (None, None) => (
                Vec::from_iter(volume::volume_named(view.rows(), &after).await?),
                false,
            ),
        };
        let is_listed = |item: &T| {
            list.node.as_ref().is_none_or(|node| node == (self.node)(item)) && (self.key)(item) > list.after
        };
        let mut items = Vec::new();
        loop {
            let visible = rows.iter().filter(|row| view.may_see(row.spec.tenant.as_ref()));
            items.extend(
                visible
                    .flat_map(|row| (self.of)(row, &view.observations))
                    .filter(is_listed),
            );
            let missing = (list.limit() + 1).saturating_sub(items.len() as u64);
            if is_last || missing == 0 {
                return Ok(page(items, list, self.key));
            }
            let limit = missing.max(MIN_BATCH_SIZE);
            let which = match ctx.tenant() {
                Some(tenant) => VolumeFilter::TenantPage {
                    tenant,
                    after: &after,
                    limit,
                },
                None if self.needs_attachment => VolumeFilter::AttachedPage { after: &after, limit },
                None => VolumeFilter::Page { after: &after, limit },
            };
            rows = volume::volumes_matching(view.rows(), which).await?;
            is_last = (rows.len() as u64) < limit;
            after = rows.last().map_or(after, |row| row.name.clone());
        }
    }
}
