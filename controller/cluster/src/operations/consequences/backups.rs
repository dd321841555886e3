//! The commands that end or shorten the backups of a volume, its scheduled snapshots, or its time in the trash.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use jiff::Timestamp;
use stor_api::objects::ConsequenceKind::{DeletesData, ReducesBackups};
use stor_api::objects::{Consequence, PlanDetails};
use stor_backup::Query;
use stor_catalogue::Action;
use stor_catalogue::remote::{self, StoredRemoteSpec};
use stor_catalogue::schedule::{self, Retention, Schedule, StoredScheduleSpec, Target};
use stor_catalogue::volume::{Volume, VolumeFilter, volumes_matching};
use stor_decisions::schedule::history;
use stor_host::lock;
use stor_input::duration;

use super::volumes;
use crate::cluster::{Context, ReadView};
use crate::operations::lookup::require_volume;
use crate::operations::{Result, remote_request, trash};

/// How long the plan of a new volume waits for a remote.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);
/// A remote that did not answer is not asked again for this time, or a file with many volumes would wait for each.
const LOOKUP_PAUSE: Duration = Duration::from_secs(30);

pub(super) async fn add(view: &mut ReadView, action: &Action, plan: &mut PlanDetails) -> Result<()> {
    match action {
        Action::SetVolumeProperties(args) => {
            let before = require_volume(view, &args.name).await?;
            let mut after = before.clone();
            after.properties.extend(args.properties.clone());
            changes_volume(view, (&before, &after), plan).await?;
        }
        Action::ChangeVolumeClass(args) => {
            let before = require_volume(view, &args.name).await?;
            let mut after = before.clone();
            after.spec.class = Some(args.class.clone());
            changes_volume(view, (&before, &after), plan).await?;
        }
        Action::ChangeSchedule(args) => {
            if let Some(old) = schedule::named(view.rows(), &args.name).await? {
                changes_schedule(view, &old, &args.spec, plan).await?;
            }
        }
        Action::DeleteSchedule(args) => {
            if let Some(old) = schedule::named(view.rows(), &args.name).await? {
                let covered = covered(view, &old.name, &old.spec.target).await?;
                let end = format!(
                    "will be deleted. Its {} are kept, and no longer pruned. It",
                    kept(&old)
                );
                add_end(&old, &end, &covered, plan);
            }
        }
        Action::ChangeRemote(args) => revokes_remote(view, &args.spec, plan).await?,
        _ => {}
    }
    Ok(())
}

/// The consequence of a new time in the trash, if it is shorter.
pub(super) fn shorter_in_trash(subject: &str, (before, after): (u64, u64)) -> Option<Consequence> {
    let message = match after {
        0 => format!("The trash will no longer keep {subject} after a deletion."),
        _ => format!(
            "The trash will keep {subject} for only {} instead of {}.",
            duration::exact(after),
            duration::exact(before)
        ),
    };
    (after < before).then(|| ReducesBackups.because(message))
}

/// What a schedule's retention rules count.
fn kept(schedule: &Schedule) -> &'static str {
    if schedule.spec.remote.is_some() {
        "backups"
    } else {
        "snapshots"
    }
}

async fn covered(view: &mut ReadView, name: &str, target: &Target) -> Result<Vec<String>> {
    Ok(schedule::target_volumes(view.rows(), (name, target), "", u64::MAX).await?)
}

/// Adds that a schedule stops for the volumes `names`, if there are any. `cause` follows the schedule's name.
fn add_end(schedule: &Schedule, cause: &str, names: &[String], plan: &mut PlanDetails) {
    let subject = match schedule.spec.target {
        Target::Catalogue => "the catalogue".to_owned(),
        _ => volumes(names),
    };
    let message = format!(
        "Schedule {} {cause} makes no more {} of {subject}.",
        schedule.name,
        kept(schedule)
    );
    plan.consequences
        .extend((!names.is_empty()).then(|| ReducesBackups.because(message)));
}

async fn changes_volume(
    view: &mut ReadView,
    (before, after): (&Volume, &Volume),
    plan: &mut PlanDetails,
) -> Result<()> {
    let times = (
        trash::keep_seconds(view, before).await?,
        trash::keep_seconds(view, after).await?,
    );
    plan.consequences
        .extend(shorter_in_trash(&format!("volume {}", before.name), times));
    let remotes = remote::remotes(view.rows()).await?;
    // A tenant learns nothing of a remote that it may not use.
    let is_visible = |name: &String| {
        remotes
            .iter()
            .any(|one| one.spec.name == *name && one.is_granted_to(view.tenant()))
    };
    let visible: BTreeSet<String> = remotes
        .iter()
        .map(|one| one.spec.name.clone())
        .filter(is_visible)
        .collect();
    for one in schedule::schedules(view.rows()).await? {
        if one.covers_volume(before)
            && !one.covers_volume(after)
            && !before.deletion_deferred
            && one.spec.remote.as_ref().is_none_or(|name| visible.contains(name))
        {
            add_end(
                &one,
                "no longer matches, and",
                std::slice::from_ref(&before.name),
                plan,
            );
        }
    }
    Ok(())
}

async fn changes_schedule(
    view: &mut ReadView,
    old: &Schedule,
    new: &StoredScheduleSpec,
    plan: &mut PlanDetails,
) -> Result<()> {
    let (name, noun) = (&old.name, kept(old));
    let mut left = covered(view, name, &old.spec.target).await?;
    if new.paused && !old.spec.paused {
        add_end(old, "will be paused, and", &left, plan);
    } else if new.target != old.spec.target {
        let staying: BTreeSet<String> = covered(view, name, &new.target).await?.into_iter().collect();
        left.retain(|volume| !staying.contains(volume));
        add_end(old, "gets another target, and", &left, plan);
    }
    let counts = |rules: Retention| {
        [
            ("newest", rules.last),
            ("daily", rules.daily),
            ("weekly", rules.weekly),
            ("monthly", rules.monthly),
        ]
    };
    let pairs = counts(old.spec.retention).into_iter().zip(counts(new.retention));
    let lowered: Vec<String> = pairs
        .filter(|((_, before), (_, after))| after < before)
        .map(|((rule, before), (_, after))| format!("{after} instead of {before} {rule}"))
        .collect();
    if !lowered.is_empty() {
        let message = format!(
            "Schedule {name} will keep {} {noun}, and delete what the new rules do not keep.",
            lowered.join(" and ")
        );
        plan.consequences.push(DeletesData.because(message));
    } else if new.cron != old.spec.cron
        && let [Some(before), Some(after)] = [&old.spec, new].map(|spec| history(spec, Timestamp::now()))
        && after < before / 2
    {
        // Before its first run, a schedule has nothing to lose.
        let kind = if old.run.is_some() || old.rewinds > 0 {
            DeletesData
        } else {
            ReducesBackups
        };
        plan.consequences.push(kind.because(format!(
            "The {noun} of schedule {name} will span only {} instead of {}, and older ones will be deleted.",
            duration::exact(after),
            duration::exact(before)
        )));
    }
    Ok(())
}

/// A tenant's volume needs the grant, unless the schedule names the volume or its class.
async fn revokes_remote(view: &mut ReadView, new: &StoredRemoteSpec, plan: &mut PlanDetails) -> Result<()> {
    let old = remote::remote(view.rows(), &new.name).await?;
    let mut schedules = schedule::schedules(view.rows()).await?;
    schedules.retain(|one| one.spec.remote.as_ref() == Some(&new.name));
    for tenant in old
        .iter()
        .flat_map(|old| old.spec.tenants.difference(&new.tenants))
    {
        let owned = volumes_matching(view.rows(), VolumeFilter::Tenant(tenant)).await?;
        for one in &schedules {
            let loses = |volume: &&Volume| {
                one.covers_volume(volume) && !one.names(volume) && !volume.deletion_deferred
            };
            let names: Vec<String> = owned
                .iter()
                .filter(loses)
                .map(|volume| volume.name.clone())
                .collect();
            add_end(
                one,
                &format!("loses the grant for tenant {tenant}, and"),
                &names,
                plan,
            );
        }
    }
    Ok(())
}

/// Adds the backups and the deleted volumes that have the name of a new, empty volume. They hold data that the user may
/// have meant to bring back.
pub(crate) async fn of_reused_name(
    ctx: &Context,
    (name, owner): (&str, Option<&str>),
    plan: &mut PlanDetails,
) -> Result<()> {
    let mut view = ctx.read_view().await?;
    let deleted = volumes_matching(view.rows(), VolumeFilter::InTrash(name)).await?;
    if deleted.iter().any(|one| view.may_see(one.spec.tenant.as_ref())) {
        plan.notes.push(format!(
            "the trash has an earlier volume {name}; `storctl volume undelete` brings its data back"
        ));
    }
    let mut remotes = remote::remotes(view.rows()).await?;
    drop(view);
    remotes.retain(|one| one.is_granted_to(ctx.tenant()));
    let failures = &ctx.cluster().unreachable_remotes;
    lock(failures).retain(|_, failed| failed.elapsed() < LOOKUP_PAUSE);
    let query = Query {
        volume: Some(name.to_owned()),
        tenant: ctx.tenant().or(owner).map(str::to_owned),
        limit: 1,
        ..Query::default()
    };
    let query = &query;
    let has_backups = async |remote: &StoredRemoteSpec| {
        if lock(failures).contains_key(&remote.name) {
            return None;
        }
        let listing =
            tokio::time::timeout(LOOKUP_TIMEOUT, remote_request::list(ctx, remote, query.clone())).await;
        if let Ok(Ok(listing)) = listing {
            return Some(!listing.entries.is_empty());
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
