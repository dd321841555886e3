//! The consequences of a command: the effects that a user may not intend.
//!
//! Every dry run reports them, and clients only show them. They refuse only a request that names those that were
//! confirmed, because a program that calls the API need not know them.

mod access;
mod class;
mod data;
mod io;
mod protection;
mod reused_name;
mod trash;

use futures_util::future::BoxFuture;
use stor_api::objects::{ConsequenceKind, Plan};
use stor_catalogue::outcome::{Kind, Object};
use stor_catalogue::protection::State;
use stor_catalogue::{Action, Time, snapshot, volume};

use super::Result;
use crate::cluster::{Context, ReadView};
pub(super) use io::fencing_message;
pub(super) use reused_name::of_reused_name;

/// Adds to `plan` what the commands of a change mean. `states` are those before and after them.
pub(super) fn add<'a>(
    ctx: &'a Context,
    view: &'a mut ReadView,
    actions: &'a [Action],
    states: &'a [State; 2],
    plan: &'a mut Plan,
) -> BoxFuture<'a, Result<()>> {
    Box::pin(async move {
        let drafted = std::mem::take(&mut plan.consequences);
        for action in actions {
            data::add(view, action, plan).await?;
            io::add(view, action, plan).await?;
            class::add(view, action, plan).await?;
            access::add(view, action, plan).await?;
            trash::add(view, action, plan).await?;
        }
        for found in protection::compare(ctx, view, actions, states)
            .await?
            .into_iter()
            .chain(drafted)
        {
            if !plan.consequences.contains(&found) {
                plan.consequences.push(found);
            }
        }
        Ok(())
    })
}

/// Adds to `plan` the objects that make `action` change nothing.
pub(super) async fn add_existing(view: &mut ReadView, action: &Action, plan: &mut Plan) -> Result<()> {
    for object in created_by(action) {
        let since = creation_time(view, &object).await?;
        let since = since.map_or_else(String::new, |time| format!(" (since {})", short_time(&time)));
        let message = format!("The {object} already exists{since}. Nothing is copied or changed.");
        plan.consequences
            .push(ConsequenceKind::AlreadyExists.because(message));
    }
    Ok(())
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
        Action::ImportExport(job) => (Kind::Volume, &job.subject.new.name),
        Action::CreateMirror(args) => (Kind::Mirror, &args.new.name),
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
