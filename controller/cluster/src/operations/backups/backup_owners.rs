//! Which tenant a backup belongs to, and the hand-over of backups to another tenant of the same name.
//!
//! A remote stores a backup under the name of its tenant, but names are reused, and clusters share remotes.

use std::collections::BTreeMap;

use stor_api::objects::HandOver;
use stor_backup::{Description, Entry, Query};
use stor_catalogue::outcome::Kind;
use stor_catalogue::remote::HandOverBackups;
use stor_catalogue::tenant::{self, Tenant};
use stor_catalogue::{Action, cluster};

use crate::cluster::{Context, ReadView};
use crate::operations::backups::backup::{self, Address, Shelf};
use crate::operations::backups::remote_request::MAX_PAGE;
use crate::operations::{Draft, OperationError, Options, Result, Running, submit};

/// A hand-over reads at most this many pages of a tenant's backups.
const MAX_PAGES: usize = 50;

/// Keeps the entries that belong to the tenant of this name. Without a name, keeps all.
pub(in crate::operations) async fn retain_own(
    view: &mut ReadView,
    name: Option<&str>,
    entries: &mut Vec<Entry>,
) -> Result<()> {
    let Some(name) = name else { return Ok(()) };
    let tenant = tenant::tenant(view.rows(), name).await?;
    let owns = |tenant: &Tenant, entry: &Entry| match &entry.record {
        Ok(record) => tenant.owns(&record.description),
        // Its ID is unreadable too.
        Err(_) => tenant.predates_ids,
    };
    entries.retain(|entry| tenant.as_ref().is_some_and(|tenant| owns(tenant, entry)));
    Ok(())
}

/// The tenant of a volume that is made from a backup. `None` if the backup's tenant is gone, or was never here.
///
/// Fails if a namesake of another cluster's tenant exists: after a disaster, it is most likely meant.
pub(in crate::operations) async fn tenant_for(
    view: &mut ReadView,
    remote: &str,
    backup: &Description,
) -> Result<Option<String>> {
    let Some(name) = &backup.backup.tenant else {
        return Ok(None);
    };
    match tenant::tenant(view.rows(), name).await? {
        Some(tenant) if tenant.owns(backup) => Ok(Some(name.clone())),
        Some(_) if cluster::cluster_id(view.rows()).await? != Some(backup.cluster_id) => {
            Err(OperationError::state(
                format!(
                    "backup {} belongs to the tenant {name} of another cluster",
                    backup.backup
                ),
                "This cluster has a tenant of that name, which was not handed those backups.",
                format!("if they are the same team, run `storctl remote hand-over {remote} {name}`"),
            ))
        }
        _ => Ok(None),
    }
}

/// Grants a remote to a tenant, with the backups that one other tenant has made under its name.
pub fn hand_over<'a>(
    ctx: &'a Context,
    remote: &'a str,
    request: &'a HandOver,
    options: Options,
) -> Running<'a> {
    Box::pin(async move {
        let name = &request.tenant;
        let tenant = tenant::tenant(ctx.read_view().await?.rows(), name).await?;
        let tenant = tenant.ok_or_else(|| OperationError::not_found(Kind::Tenant, name))?;
        let example = match &request.like {
            Some(like) => Some(example(ctx, remote, name, like).await?),
            None => only_foreign(ctx, remote, &tenant).await?,
        };
        let example = example.filter(|backup| !tenant.owns(backup));
        let mut steps = vec![format!("grant remote {remote} to tenant {name}")];
        steps.extend(example.as_ref().map(|one| {
            format!(
                "give it all backups of the tenant that made {} at {}",
                one.backup, one.created
            )
        }));
        let action = Action::HandOverBackups(HandOverBackups {
            remote: remote.to_owned(),
            tenant: name.clone(),
            tenant_id: tenant.id,
            from: example.as_ref().and_then(tenant::maker_of),
        });
        submit(ctx, options, Draft::new(action, steps)).await
    })
}

async fn example(ctx: &Context, remote: &str, tenant: &str, like: &str) -> Result<Description> {
    let (volume, name) = like
        .split_once('@')
        .ok_or_else(|| OperationError::invalid("like: expected VOLUME@BACKUP"))?;
    let address = Address {
        remote,
        volume,
        name,
        tenant: Some(tenant),
        shelf: Shelf::Kept,
    };
    Ok(backup::find_record(ctx, address).await?.description)
}

/// A backup under the tenant's name that it does not own. Fails unless all those have the same maker.
async fn only_foreign(ctx: &Context, remote: &str, tenant: &Tenant) -> Result<Option<Description>> {
    let name = &tenant.spec.name;
    let ambiguous = |detail: String| {
        OperationError::state(
            format!("cannot tell whose backups tenant {name} should get"),
            detail,
            "name one of them with --like VOLUME@BACKUP; the tenant gets all that have the same owner",
        )
    };
    let (mut makers, mut next, mut has_any) = (BTreeMap::new(), Some(String::new()), false);
    for page in 0.. {
        let Some(after) = next else { break };
        if page == MAX_PAGES {
            return Err(ambiguous("The remote has too many backups.".to_owned()));
        }
        let query = Query {
            tenant: Some(name.clone()),
            after,
            limit: MAX_PAGE,
            ..Query::default()
        };
        let listing = backup::list(ctx, remote, query, Shelf::Kept).await?;
        (next, has_any) = (listing.next, has_any || !listing.entries.is_empty());
        let found = listing.entries.into_iter().flat_map(|entry| entry.record);
        let foreign = found
            .map(|record| record.description)
            .filter(|one| !tenant.owns(one));
        makers.extend(foreign.map(|one| (tenant::maker_of(&one), one)));
    }
    if !has_any {
        return Err(OperationError::not_found(
            Kind::Backup,
            &format!("of a tenant {name}"),
        ));
    }
    if makers.len() > 1 {
        let line = |one: &Description| format!("One made {} at {}.", one.backup, one.created);
        let lines: Vec<_> = makers.values().take(10).map(line).collect();
        return Err(ambiguous(format!(
            "Several tenants had that name. {}",
            lines.join(" ")
        )));
    }
    Ok(makers.into_values().next())
}
