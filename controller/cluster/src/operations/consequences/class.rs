//! What the change of a class means for its volumes.

use stor_api::objects::ConsequenceKind::LeavesVolumesBehind;
use stor_api::objects::{Checksums, Plan};
use stor_catalogue::class::{self, Class, StoredClassSpec};
use stor_catalogue::volume::{VolumeFilter, volumes_matching};
use stor_catalogue::{Action, pool};
use stor_decisions::placement;
use stor_decisions::protection::volumes;

use crate::cluster::ReadView;
use crate::operations::Result;

pub(super) async fn add(view: &mut ReadView, action: &Action, plan: &mut Plan) -> Result<()> {
    match action {
        Action::CreateClass(spec) => add_missing_pool(view, spec, plan).await?,
        Action::ChangeClass(args) => {
            add_missing_pool(view, &args.spec, plan).await?;
            let old = class::class(view.rows(), &args.spec.name).await?;
            if let Some(old) = old.filter(|old| old.volumes > 0) {
                add_left_behind(view, &old.spec, &args.spec, plan).await?;
                plan.notes.extend(effects(&old, &args.spec));
            }
        }
        _ => {}
    }
    Ok(())
}

/// A class may be created before its pool, so this is no refusal.
async fn add_missing_pool(view: &mut ReadView, spec: &StoredClassSpec, plan: &mut Plan) -> Result<()> {
    if let Some(name) = &spec.pool
        && !pool::pools(view.rows())
            .await?
            .iter()
            .any(|pool| pool.spec.name == *name)
    {
        plan.notes.push(format!(
            "no node has a pool {name}, so no volume of class {} can be placed yet",
            spec.name
        ));
    }
    Ok(())
}

async fn add_left_behind(
    view: &mut ReadView,
    old: &StoredClassSpec,
    new: &StoredClassSpec,
    plan: &mut Plan,
) -> Result<()> {
    if old.places_like(new) {
        return Ok(());
    }
    let mut all = volumes_matching(view.rows(), VolumeFilter::Class(&new.name)).await?;
    all.retain(|volume| {
        // The count that a volume has can differ from its rule, after a replica was added or removed.
        let follows_count = volume.spec.replicas.is_none() && !volume.is_deleted();
        follows_count && placement::staying_replicas(volume).len() != usize::from(new.replicas)
            || placement::outdated_rules(volume, old, new)
                .iter()
                .any(|rule| rule != "replicas")
    });
    let names: Vec<String> = all.into_iter().map(|volume| volume.name).collect();
    if !names.is_empty() {
        let mut consequence = LeavesVolumesBehind.because(format!(
            "The replicas and the placement of the existing {} stay as they are. To apply the class, run `storctl \
             volume set VOLUME --class {}`.",
            volumes(&names),
            new.name
        ));
        consequence.volumes = names;
        plan.consequences.push(consequence);
    }
    Ok(())
}

/// When the other settings reach the existing volumes.
fn effects(old: &Class, new: &StoredClassSpec) -> Vec<String> {
    let volumes = match old.volumes {
        1 => "the existing volume".to_owned(),
        count => format!("the {count} existing volumes"),
    };
    let old = &old.spec;
    let checksums = Checksums::from(new.checksums.unwrap_or(true));
    let effects = [
        (
            old.transport != new.transport,
            format!("the transport applies to {volumes} from the next attach"),
        ),
        (
            old.scrub_days != new.scrub_days,
            format!("the scrub interval applies to {volumes} immediately"),
        ),
        (
            old.checksums != new.checksums,
            format!(
                "the checksums of {volumes} are unchanged; run `storctl volume set VOLUME --checksums {checksums}`"
            ),
        ),
        (
            old.locality != new.locality,
            format!("the locality applies to {volumes} immediately"),
        ),
        (
            old.timeouts != new.timeouts,
            format!("the timeouts apply to {volumes} immediately"),
        ),
        (
            old.keep_deleted.is_some() && old.keep_deleted != new.keep_deleted,
            "volumes that are in the trash already keep the time that they got".to_owned(),
        ),
    ];
    effects
        .into_iter()
        .filter_map(|(applies, note)| applies.then_some(note))
        .collect()
}
