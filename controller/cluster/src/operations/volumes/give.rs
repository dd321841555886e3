//! Gives a volume to another tenant.

use futures_util::future::BoxFuture;
use stor_api::objects::NewOwner;
use stor_catalogue::Action;
use stor_catalogue::schedule::{self, Target};
use stor_catalogue::snapshot::{self, SnapshotFilter};
use stor_catalogue::volume::GiveVolume;

use super::trash::command;
use crate::cluster::Context;
use crate::operations::lookup::require_volume;
use crate::operations::{Done, Draft, Options, Result, submit};

/// Also returns the new name of the volume.
pub fn give<'a>(
    ctx: &'a Context,
    old: &'a str,
    NewOwner { tenant, name }: &'a NewOwner,
    expect: Option<u64>,
    options: Options,
) -> BoxFuture<'a, Result<(Done, String)>> {
    Box::pin(async move {
        let mut view = ctx.read_view().await?;
        let volume = require_volume(&mut view, old).await?;
        let own = volume
            .spec
            .tenant
            .as_ref()
            .and_then(|previous| old.strip_prefix(&format!("{previous}.")));
        let new = name
            .clone()
            .or(own.map(|own| format!("{tenant}.{own}")))
            .unwrap_or_else(|| old.to_owned());
        let name = command(
            &mut view,
            &volume,
            new.clone(),
            expect.or(Some(volume.row.revision)),
        )
        .await?;
        let snapshots = snapshot::snapshots(view.rows(), SnapshotFilter::Volume(name.volume)).await?;
        let grants = snapshot::grants(view.rows()).await?;
        let mut schedules = schedule::schedules(view.rows()).await?;
        drop(view);
        let mut steps = vec![format!("give volume {old} to tenant {tenant}, as {new}")];
        for one in &snapshots {
            let grants = if grants.contains_key(&one.id) {
                ", and revoke its grants"
            } else {
                ""
            };
            steps.push(format!("give snapshot {} with it{grants}", one.full_name()));
        }
        schedules.retain(|one| one.spec.target == Target::Volume(old.to_owned()));
        let notes = schedules
            .iter()
            .map(|one| format!("schedule {} follows the volume to tenant {tenant}", one.name));
        let action = Action::GiveVolume(GiveVolume {
            name,
            tenant: tenant.clone(),
        });
        Ok((
            submit(
                ctx,
                options,
                Draft::new(action, steps).with_notes(notes.collect()),
            )
            .await?,
            new,
        ))
    })
}
