//! The consequences of a command: the effects that a user may not intend.
//!
//! Every dry run reports them, and clients only show them. They never refuse a request, because programs that were
//! written for earlier releases do not know them.

mod access;
mod backups;
mod class;
mod data;
mod io;

use futures_util::future::BoxFuture;
use stor_api::objects::{ConsequenceKind, PlanDetails};
use stor_catalogue::outcome::{Kind, Object};
use stor_catalogue::{Action, Outcome, Time, snapshot, volume};

use super::Result;
use crate::cluster::ReadView;
pub(super) use backups::of_reused_name;
pub use io::fencing_message;

/// Maximum number of volumes that a message names.
const MAX_NAMED: usize = 5;

/// Adds to `plan` what an accepted `action` means. One that changes nothing has no steps.
pub fn complete<'a>(
    view: &'a mut ReadView,
    (action, outcome): (&'a Action, &'a Outcome),
    mut plan: PlanDetails,
) -> BoxFuture<'a, Result<PlanDetails>> {
    Box::pin(async move {
        if *outcome == Outcome::Unchanged {
            plan.plan.steps.clear();
            for object in created_by(action) {
                let since = creation_time(view, &object).await?;
                let since = since.map_or_else(String::new, |time| format!(" (since {})", short_time(&time)));
                let message = format!("The {object} already exists{since}. Nothing is copied or changed.");
                plan.consequences
                    .push(ConsequenceKind::AlreadyExists.because(message));
            }
            return Ok(plan);
        }
        data::add(view, action, &mut plan).await?;
        io::add(view, action, &mut plan).await?;
        backups::add(view, action, &mut plan).await?;
        class::add(view, action, &mut plan).await?;
        access::add(view, action, &mut plan).await?;
        Ok(plan)
    })
}

/// The objects that the action creates. A node is missing here, because registering it again is how its setup is
/// repeated.
fn created_by(action: &Action) -> Vec<Object> {
    let (kind, name) = match action {
        Action::CreateSnapshots(args) => {
            let names = args
                .snapshots
                .iter()
                .map(|one| format!("{}@{}", one.volume, one.name));
            return names.map(|name| Object::new(Kind::Snapshot, name)).collect();
        }
        Action::CreatePool(spec) => {
            return vec![Object::new(Kind::Pool, format!("{} on {}", spec.name, spec.node))];
        }
        Action::CreateVolume(new) => (Kind::Volume, &new.name),
        Action::CloneVolume(args) => (Kind::Volume, &args.into.name),
        Action::RestoreSnapshot(args) => (Kind::Volume, &args.new.name),
        Action::RestoreBackup(job) => (Kind::Volume, &job.subject.new.name),
        Action::CreateClass(spec) => (Kind::Class, &spec.name),
        Action::CreateSchedule(args) => (Kind::Schedule, &args.name),
        Action::CreateRemote(spec) => (Kind::Remote, &spec.name),
        Action::CreateTenant(spec) => (Kind::Tenant, &spec.name),
        Action::CreateTarget(spec) => (Kind::Target, &spec.name),
        Action::CreateWebhook(spec) => (Kind::Webhook, &spec.name),
        _ => return Vec::new(),
    };
    vec![Object::new(kind, name)]
}

/// When an object that holds data was created.
async fn creation_time(view: &mut ReadView, object: &Object) -> Result<Option<Time>> {
    Ok(match (object.kind, object.name.split_once('@')) {
        (Kind::Volume, _) => volume::volume_named(view.rows(), &object.name)
            .await?
            .map(|one| one.created),
        (Kind::Snapshot, Some((volume, name))) => snapshot::snapshot_named(view.rows(), volume, name)
            .await?
            .map(|one| one.created),
        _ => None,
    })
}

fn short_time(time: &Time) -> String {
    time.timestamp().map_or_else(
        || time.to_string(),
        |time| time.strftime("%Y-%m-%d %H:%M:%SZ").to_string(),
    )
}

/// "volume a", "volumes a, b", or the first names and a count.
fn volumes(names: &[String]) -> String {
    let (shown, rest) = names.split_at(names.len().min(MAX_NAMED));
    match (shown, rest.len()) {
        ([one], _) => format!("volume {one}"),
        (_, 0) => format!("volumes {}", shown.join(", ")),
        (_, more) => format!("volumes {} and {more} more", shown.join(", ")),
    }
}
