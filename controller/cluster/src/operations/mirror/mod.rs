//! Requests for mirrors: their creation and status here, and the changes of their roles in `switch`.

mod drill;
mod group;
mod select;
pub(crate) mod survey;
mod switch;

use std::collections::BTreeMap;

use futures_util::future::BoxFuture;
use stor_api::name;
use stor_api::objects::{Mirror, MirrorSpec, RestoreSpec};
use stor_backup::{Query, Record};
use stor_catalogue::mirror::{self, Configuration, CreateMirror, Planner};
use stor_catalogue::outcome::Kind;
use stor_catalogue::volume::{self, NewVolume, Volume};
use stor_catalogue::{Action, cluster};
use stor_decisions::status;
use stor_replication::ids::VolumeId;

pub use drill::{Drilled, drill};
pub(crate) use group::create_member;
pub use group::{create_group, delete_group, group_summaries};
pub use switch::{Switched, switch};

use super::backups::remote_request::MAX_PAGE;
use super::backups::restore;
use super::volumes::volume_create;
use super::{Done, OperationError, Options, Result, Running, backups::backup};
use crate::cluster::{Context, ReadView};

/// Maximum number of pages of backups in which the source is looked for.
const MAX_PAGES: usize = 20;
/// The limits of `max_age_seconds`: a minute and a year.
const AGE_LIMITS: std::ops::RangeInclusive<u64> = 60..=366 * 86_400;

fn conflict(title: String, detail: impl Into<String>, remedy: impl Into<String>) -> OperationError {
    OperationError::state(title, detail, remedy)
}

/// The detail of an error with several causes.
fn lines(causes: impl IntoIterator<Item = impl ToString>) -> String {
    let lines: Vec<_> = causes.into_iter().map(|cause| cause.to_string()).collect();
    lines.join("\n")
}

/// Warnings, each with the volumes to which it applies.
#[derive(Default)]
struct Warnings(Vec<(String, Vec<String>)>);

impl Warnings {
    /// Adds warnings about a volume or a group.
    fn add(&mut self, subject: &str, texts: impl IntoIterator<Item = String>) {
        for text in texts {
            match self.0.iter_mut().find(|(known, _)| *known == text) {
                Some((_, subjects)) => subjects.push(subject.to_owned()),
                None => self.0.push((text, vec![subject.to_owned()])),
            }
        }
    }

    fn into_lines(self) -> Vec<String> {
        let line = |(text, subjects): (String, Vec<String>)| format!("{}: {text}", subjects.join(", "));
        self.0.into_iter().map(line).collect()
    }
}

/// Builds the API objects of all mirrors, ordered by name.
pub fn summaries(view: &mut ReadView) -> BoxFuture<'_, Result<Vec<Mirror>>> {
    Box::pin(async move {
        let rows = mirror::with_volumes(view.rows()).await?;
        let (mut planner, mut all) = (Planner::load(view.rows()).await?, Vec::new());
        let now = jiff::Timestamp::now();
        for row in &rows {
            let mut mirror =
                status::mirror(row, &planner.schedules, &planner.remotes, &view.observations, now);
            let unapplied = planner.unapplied(view.rows(), &row.0, &row.1).await?;
            mirror.warnings.extend(
                unapplied
                    .into_iter()
                    .map(|note| format!("after a promotion: {note}")),
            );
            all.push(mirror);
        }
        Ok(all)
    })
}

/// Finds the newest backup of the volume that the request means.
async fn find_source(ctx: &Context, spec: &MirrorSpec) -> Result<Record> {
    let source = &spec.source;
    let (volume, backup_name) = source
        .split_once('@')
        .map_or((&**source, None), |(volume, name)| (volume, Some(name)));
    name::check(name::Kind::Volume, volume).map_err(OperationError::invalid)?;
    let ambiguous = |detail: String| {
        conflict(
            format!("cannot tell which volume {source} means"),
            detail,
            format!("name one of its backups with --source {volume}@BACKUP, and its owner with --tenant"),
        )
    };
    let (mut newest, mut next) = (BTreeMap::<_, Record>::new(), Some(String::new()));
    for page in 0.. {
        let Some(after) = next else { break };
        if page == MAX_PAGES {
            return Err(ambiguous("It has too many backups.".to_owned()));
        }
        let query = Query {
            volume: Some(volume.to_owned()),
            name: backup_name.map(str::to_owned),
            tenant: spec.tenant.clone(),
            after,
            limit: MAX_PAGE,
        };
        let listing = backup::list(ctx, &spec.remote, query, backup::Shelf::Kept).await?;
        next = listing.next;
        // A volume that was created again replaces its namesake in the same cluster.
        for record in listing.entries.into_iter().flat_map(|entry| entry.record) {
            let key = (
                record.description.cluster_id,
                record.description.backup.tenant.clone(),
            );
            if newest
                .get(&key)
                .is_none_or(|known| known.description.order() < record.description.order())
            {
                newest.insert(key, record);
            }
        }
    }
    let own = cluster::cluster_id(ctx.read_view().await?.rows()).await?;
    if newest.keys().any(|(cluster, _)| Some(*cluster) != own) {
        newest.retain(|(cluster, _), _| Some(*cluster) != own);
    }
    let found = newest
        .values()
        .max_by_key(|one| one.description.branch())
        .ok_or_else(|| OperationError::not_found(Kind::Backup, &format!("of volume {source}")))?;
    match newest
        .values()
        .find(|one| one.description.volume_id != found.description.volume_id)
    {
        Some(other) => Err(ambiguous(format!(
            "Backups {} and {} belong to different volumes.",
            found.description.backup, other.description.backup
        ))),
        None => Ok(found.clone()),
    }
}

fn check_max_age(seconds: Option<u64>) -> Result<()> {
    if seconds.is_some_and(|age| !AGE_LIMITS.contains(&age)) {
        return Err(OperationError::invalid(
            "the maximum age must be between a minute and a year",
        ));
    }
    Ok(())
}

/// Creates an empty standby volume, which the leader then fills.
pub fn create<'a>(ctx: &'a Context, spec: &'a MirrorSpec, options: Options) -> Running<'a> {
    Box::pin(async move {
        name::check(name::Kind::Volume, &spec.name).map_err(OperationError::invalid)?;
        check_max_age(spec.max_age_seconds)?;
        create_from(ctx, spec, &find_source(ctx, spec).await?, options).await
    })
}

/// Creates the standby of the volume that has made `record`.
async fn create_from(ctx: &Context, spec: &MirrorSpec, record: &Record, options: Options) -> Result<Done> {
    let source = &record.description;
    // Without its tenant, the promoted volume would be hidden from its workload.
    if let Some(owner) = &source.backup.tenant
        && super::backups::backup_owners::tenant_for(&mut ctx.read_view().await?, &spec.remote, source)
            .await?
            .is_none()
    {
        return Err(conflict(
            format!("volume {} belongs to tenant {owner}", spec.source),
            "This cluster has no such tenant.",
            format!(
                "run `storctl tenant create {owner}` and `storctl remote hand-over {} {owner}`",
                spec.remote
            ),
        ));
    }
    // A standby has the ID of its primary, so the cluster cannot have two copies.
    let copy = volume::volume(ctx.read_view().await?.rows(), VolumeId(source.volume_id)).await?;
    let exists = copy.as_ref().is_some_and(|one| one.expendable.is_none());
    if let Some(item) = copy.as_ref().and_then(|one| one.expendable) {
        if options.dry_run {
            let step = format!(
                "purge the deleted copy of {}, and create standby {}",
                spec.source, spec.name
            );
            return Ok(Done::Planned(super::plan(vec![step])));
        }
        super::expendable::purge(ctx, &[item], "it becomes a standby again").await?;
    } else if let Some(Volume { name, .. }) = copy.filter(|one| one.trash.is_some()) {
        return Err(conflict(
            format!("the trash has this cluster's copy of {}", spec.source),
            "",
            format!(
                "delete it for good with `storctl volume purge {name}`, or keep its data with `storctl volume \
                 undelete {name}` and `storctl mirror rejoin`"
            ),
        ));
    }
    let volume = RestoreSpec {
        name: spec.name.clone(),
        class: spec.class.clone(),
        replicas: spec.replicas,
        ..RestoreSpec::default()
    };
    let action = |new| {
        Action::CreateMirror(Box::new(CreateMirror {
            new: NewVolume {
                id: VolumeId(source.volume_id),
                // A standby is no copy: it takes its properties from its primary.
                properties: BTreeMap::new(),
                ..new
            },
            remote: spec.remote.clone(),
            source: source.backup.volume.clone(),
            max_age: spec.max_age_seconds,
        }))
    };
    let settings = Configuration::of(source).and_then(|one| one.settings);
    let checksums = settings.map(|one| one.checksums).filter(|_| spec.class.is_none());
    let wanted = restore::volume_for(ctx, (&spec.remote, record), (&volume, checksums), action).await?;
    let mut done = volume_create::place(ctx, &[wanted], options).await?;
    // For a mirror that exists, the command does nothing else.
    if let (Done::Planned(plan), true, Some(seconds)) = (&mut done, exists, spec.max_age_seconds)
        && !plan.steps.is_empty()
    {
        let (name, age) = (&spec.name, stor_input::duration::exact(seconds));
        *plan = super::plan(vec![format!(
            "set the age limit of the existing mirror {name} to {age}"
        )]);
    }
    Ok(done)
}
