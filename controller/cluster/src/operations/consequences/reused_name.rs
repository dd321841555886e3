//! The data that a new, empty volume would hide: backups and deleted volumes of the same name.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use stor_api::objects::ConsequenceKind::ReducesBackups;
use stor_api::objects::Plan;
use stor_backup::Query;
use stor_catalogue::backup;
use stor_catalogue::remote::{self, StoredRemoteSpec};
use stor_catalogue::volume::{VolumeFilter, volumes_matching};
use stor_host::lock;

use crate::cluster::Context;
use crate::operations::backups::backup::is_in_trash;
use crate::operations::backups::backup_owners::retain_own;
use crate::operations::{Result, backups::remote_request};

/// How long the plan of a new volume waits for a remote.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);
/// A remote that did not answer is not asked again for this time, or a file with many volumes would wait for each.
const LOOKUP_PAUSE: Duration = Duration::from_secs(30);

/// Adds the backups and the deleted volumes that have the name of a new, empty volume. They hold data that the user may
/// have meant to bring back.
pub(crate) async fn of_reused_name(
    ctx: &Context,
    (name, owner): (&str, Option<&str>),
    plan: &mut Plan,
) -> Result<()> {
    let mut view = ctx.read_view().await?;
    let mut deleted = volumes_matching(view.rows(), VolumeFilter::InTrash(name)).await?;
    deleted.retain(|one| view.may_see(one.spec.tenant.as_ref()));
    if deleted.iter().any(|one| !one.is_expendable()) {
        plan.consequences.push(ReducesBackups.because(format!(
            "Volume {name} will be empty, although the trash has an earlier volume {name}. To get that data back, use \
             `storctl volume undelete {name}` instead."
        )));
    }
    let mut remotes = remote::remotes(view.rows()).await?;
    remotes.retain(|one| one.is_granted_to(ctx.tenant()));
    let mut deleted_backups = Vec::new();
    for remote in &remotes {
        deleted_backups.extend(backup::deleted(view.rows(), &remote.spec.name).await?);
    }
    deleted_backups.retain(|one| one.backup.volume == name);
    drop(view);
    let failures = &ctx.cluster().unreachable_remotes;
    lock(failures).retain(|_, failed| failed.elapsed() < LOOKUP_PAUSE);
    let query = Query {
        volume: Some(name.to_owned()),
        tenant: ctx.tenant().or(owner).map(str::to_owned),
        limit: (deleted_backups.len() + 1).min(remote_request::MAX_PAGE),
        ..Query::default()
    };
    let query = &query;
    let has_backups = async |remote: &StoredRemoteSpec| {
        if lock(failures).contains_key(&remote.name) {
            return None;
        }
        let listing =
            tokio::time::timeout(LOOKUP_TIMEOUT, remote_request::list(ctx, remote, query.clone())).await;
        if let Ok(Ok(mut listing)) = listing {
            let mut view = ctx.read_view().await.ok()?;
            retain_own(&mut view, ctx.tenant(), &mut listing.entries)
                .await
                .ok()?;
            return Some(
                listing
                    .entries
                    .iter()
                    .any(|entry| !is_in_trash(entry, &deleted_backups)),
            );
        }
        lock(failures).insert(remote.name.clone(), Instant::now());
        None
    };
    let lookups: Vec<_> = remotes.iter().map(|one| has_backups(&one.spec)).collect();
    for (found, remote) in join_all(lookups).await.into_iter().zip(&remotes) {
        let remote = &remote.spec.name;
        match found {
            Some(true) => plan.consequences.push(ReducesBackups.because(format!(
                "Volume {name} will be empty, although remote {remote} has backups under this name. To get that data \
                 back, use `storctl backup restore` instead."
            ))),
            Some(false) => {}
            None => plan.notes.push(format!("remote {remote} did not tell whether it has backups of a volume {name}")),
        }
    }
    Ok(())
}
