//! The commands that delete data or lower redundancy.

use stor_api::objects::ConsequenceKind::{DeletesData, LowersRedundancy};
use stor_api::objects::{Consequence, PlanDetails};
use stor_api::size;
use stor_catalogue::snapshot::{self, SnapshotFilter};
use stor_catalogue::volume::{self, TrashVolume, Volume, WithSnapshots};
use stor_catalogue::{Action, class};
use stor_input::duration;

use super::short_time;
use crate::cluster::ReadView;
use crate::operations::Result;
use crate::operations::lookup::require_volume;

pub(super) async fn add(view: &mut ReadView, action: &Action, plan: &mut PlanDetails) -> Result<()> {
    let found = match action {
        Action::DeleteVolume(args) => Some(deletion(view, &args.name, false).await?),
        Action::DeferVolumeDeletion(args) => Some(deletion(view, &args.name, false).await?),
        Action::DeleteVolumeAndSnapshots(args) => Some(deletion(view, &args.name, true).await?),
        Action::TrashVolume(args) => {
            plan.notes.push(format!(
                "to undo the deletion: storctl volume undelete {}",
                args.name
            ));
            Some(move_to_trash(&require_volume(view, &args.name).await?, args))
        }
        Action::DeleteSnapshot(args) => snapshot::snapshot(view.rows(), args.snapshot).await?.map(|one| {
            let name = one.full_name();
            DeletesData.because(format!(
                "Snapshot {name} will be deleted. Volumes created from it are not affected."
            ))
        }),
        Action::RollBack(args) => snapshot::snapshot(view.rows(), args.snapshot).await?.map(|one| {
            DeletesData.because(format!(
                "Volume {} will be rolled back to its state at {}. All data written since then will be lost.",
                one.volume_name,
                short_time(&one.created)
            ))
        }),
        Action::DeleteBackup(job) => job.subject.backups.first().map(|(backup, _)| {
            let remote = &job.remote;
            DeletesData.because(format!(
                "Backup {backup} will be deleted from remote {remote}. This cannot be undone."
            ))
        }),
        Action::AcceptLostSectors(args) => Some(DeletesData.because(format!(
            "Reads of all lost sectors of volume {} will return wrong data.",
            args.volume
        ))),
        Action::CreatePool(spec) => {
            let wiped = spec
                .devices
                .iter()
                .filter(|device| device.wipe_confirmation.is_some());
            let paths: Vec<&str> = wiped.map(|device| device.path.as_str()).collect();
            let message = format!(
                "All data on {} of node {} will be lost.",
                paths.join(", "),
                spec.node
            );
            (!paths.is_empty()).then(|| DeletesData.because(message))
        }
        Action::SetReplicaCount(args) => {
            fewer_replicas(&require_volume(view, &args.name).await?, args.count.replicas)
        }
        Action::ChangeVolumeClass(args) => {
            let volume = require_volume(view, &args.name).await?;
            let class = class::class(view.rows(), &args.class).await?;
            class.and_then(|class| fewer_replicas(&volume, class.spec.replicas))
        }
        Action::RemoveReplica(args) => volume::volume(view.rows(), args.volume)
            .await?
            .and_then(|volume| {
                let node = &volume.row.replicas.get(&args.replica)?.node;
                Some(LowersRedundancy.because(format!(
                    "The replica of volume {} on {node} will be removed and its data deleted.",
                    volume.name
                )))
            }),
        _ => None,
    };
    plan.consequences.extend(found);
    Ok(())
}

async fn deletion(view: &mut ReadView, name: &str, with_snapshots: bool) -> Result<Consequence> {
    let volume = require_volume(view, name).await?;
    let (size, replicas) = (size::format(volume.row.size), volume.row.replicas.len());
    let mut message = format!("Volume {name} ({size}) and its {replicas} replicas will be deleted.");
    if with_snapshots {
        let all = snapshot::snapshots(view.rows(), SnapshotFilter::Volume(volume.row.volume)).await?;
        let count = all.iter().filter(|one| one.is_live()).count();
        message = format!("{message} Its {count} snapshots will also be deleted.");
    }
    Ok(DeletesData.because(message))
}

fn move_to_trash(volume: &Volume, args: &TrashVolume) -> Consequence {
    let what = match args.snapshots {
        WithSnapshots::Refuse => "will be moved to the trash",
        WithSnapshots::Delete => "and its snapshots will be moved to the trash",
        WithSnapshots::Keep => "will be moved to the trash once no snapshot needs it",
    };
    let time = volume
        .trash
        .as_ref()
        .map_or(Some(args.keep_seconds), |trash| trash.keep_seconds);
    let end = time.map_or_else(String::new, |time| {
        format!(", and deleted for good after {}", duration::exact(time))
    });
    DeletesData.because(format!(
        "Volume {} ({}) {what}{end}.",
        volume.name,
        size::format(volume.row.size)
    ))
}

fn fewer_replicas(volume: &Volume, replicas: u8) -> Option<Consequence> {
    let (name, present) = (&volume.name, volume.lasting_replicas());
    let protected = if volume.protected {
        ", although it is protected"
    } else {
        ""
    };
    (usize::from(replicas) < present).then(|| {
        LowersRedundancy.because(format!(
            "Volume {name} will keep only {replicas} of its {present} replicas{protected}."
        ))
    })
}
