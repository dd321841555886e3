//! The choice of checksums for a new volume, and their change for an existing one.

use stor_catalogue::Action;
use stor_catalogue::checksums::{SetChecksums, format_sectors};
use stor_catalogue::volume::Volume;
use stor_decisions::checksums::damage;
use stor_decisions::observed::Observations;
use stor_decisions::verdict::{self, Doubt, Objection, Verdict};

use crate::cluster::Context;
use crate::operations::lookup::require_volume;
use crate::operations::{Draft, OperationError, Options, Result, Running, submit};

/// Turns the checksums of a volume on or off. Only force turns them off while a copy is damaged or suspect.
pub fn set(ctx: &Context, change: SetChecksums, options: Options) -> Running<'_> {
    Box::pin(async move {
        let (mut view, name) = (ctx.read_view().await?, &change.name);
        let volume = require_volume(&mut view, name).await?;
        if volume.has_checksums() && !change.enabled && !options.force {
            reject_damage(&volume, &view.observations)?;
        }
        let step = if change.enabled {
            format!("compute checksums for all data of volume {name}")
        } else {
            format!("discard the checksums of volume {name}")
        };
        drop(view);
        submit(ctx, options, Draft::new(Action::SetChecksums(change), vec![step])).await
    })
}

fn reject_damage(volume: &Volume, observed: &Observations) -> Result<()> {
    let (name, lost) = (&volume.name, damage(volume, observed).lost.len() as u64);
    let judged = volume
        .row
        .replicas
        .keys()
        .map(|id| (verdict::of_replica(volume, *id, observed), *id));
    // Checksums do not decide between replicas that differ.
    let worst = judged
        .filter(|(verdict, _)| !matches!(verdict, Verdict::Good | Verdict::Suspect(Doubt::Differs)))
        .max();
    let (found, remedy) = if lost > 0 {
        (
            format!("It has no good copy of {}", format_sectors(lost)),
            format!("overwrite the lost sectors, or run storctl volume scrub {name} --accept"),
        )
    } else if let Some((verdict, id)) = worst {
        let objection = Objection::new(volume, id, verdict);
        (format!("Its {}", objection.reason), objection.remedy)
    } else if let Some(check) = volume.damaged_snapshots().next() {
        (
            format!("Its snapshot {} is damaged", check.name),
            "wait for the repair, or delete the snapshot".to_owned(),
        )
    } else {
        return Ok(());
    };
    Err(OperationError::state(
        format!("cannot turn off the checksums of volume {name}"),
        format!("{found}, and clients could then read wrong data."),
        format!("{remedy}; or add --force"),
    ))
}
