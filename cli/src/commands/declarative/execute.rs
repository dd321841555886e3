//! The two passes of `storctl apply`: a dry run of the requests, and then the requests.
//!
//! There is no transaction and no saved progress. A repeated command compares again, and makes the remaining changes.

use std::collections::BTreeSet;
use std::time::Instant;

use serde_json::Value;
use stor_api::objects::{self, ConsequenceKind, SCHEDULE_PROPERTY};
use stor_api::reads;
use stor_client::settings::{Kind, PLACEMENT, Request, Values, at};
use stor_client::{pool, volume};
use stor_input::text::printable;

use super::allowed::Allowed;
use super::files::MAX_ERRORS;
use super::object::{Object, Objects, find};
use super::plan::{Change, Plan};
use super::secrets;
use crate::context::Context;
use crate::error::{Exit, Failure};
use crate::output::{self, Format};
use crate::wait;

/// A request of a change.
pub(super) struct Step {
    request: Request,
    /// Its consequences depend on earlier changes, so it is planned again before it is sent.
    is_unplanned: bool,
}

fn refused(exit: Exit, errors: &[String]) -> Failure {
    Failure::new(exit, "cannot apply the configuration; nothing was changed")
        .detail(errors.get(..MAX_ERRORS).unwrap_or(errors).join("\n"))
        .help("correct the files or the cluster, and run the command again")
}

pub(super) fn refuse_any(refusals: &[String]) -> Result<(), Failure> {
    if refusals.is_empty() {
        Ok(())
    } else {
        Err(refused(Exit::Conflict, refusals))
    }
}

/// What the controller has said about the requests, and how far they have got.
#[derive(Debug, Default)]
pub(super) struct Progress {
    /// The accepted consequences and the notes.
    pub(super) plan: objects::Plan,
    /// The positions of the changes that are complete.
    pub(super) done: BTreeSet<usize>,
}

impl Progress {
    /// Records and prints what a request means. Returns the refusals of the consequences that are not allowed.
    fn review(
        &mut self,
        context: &Context,
        allowed: &Allowed,
        place: (&Object, &str),
        plan: &objects::Plan,
    ) -> Vec<String> {
        let (object, field) = place;
        let mut refusals = Vec::new();
        for risk in plan
            .risks()
            .filter(|risk| !self.plan.consequences.contains(risk))
            .collect::<Vec<_>>()
        {
            let line = object.error(field, &printable(&risk.message));
            if allowed.accepts(risk.kind) {
                self.plan.consequences.push(risk.clone());
                context.out.warn(&line);
            } else {
                refusals.push(format!(
                    "{}; {}",
                    line.trim_end_matches('.'),
                    Allowed::remedy(risk.kind)
                ));
            }
        }
        for note in &plan.notes {
            context.out.remark(&format!("{object}: {}", printable(note)));
            self.plan.notes.push(note.clone());
        }
        refusals
    }
}

/// Checks the plan without changing anything, and returns the requests of each change.
pub(super) async fn prepare(
    context: &Context,
    plan: &Plan<'_>,
    allowed: &Allowed,
    progress: &mut Progress,
) -> Result<Vec<Vec<Step>>, Failure> {
    refuse_any(&plan.refusals)?;
    let (mut prepared, mut errors) = (Vec::new(), Vec::new());
    for change in &plan.changes {
        match secrets::of(change) {
            Ok(secrets) => {
                let step = |request| Step {
                    request,
                    is_unplanned: false,
                };
                prepared.push(Vec::from_iter(change.requests(secrets).into_iter().map(step)));
            }
            Err(error) => errors.push(error),
        }
    }
    if !errors.is_empty() {
        return Err(refused(Exit::Usage, &errors));
    }
    let pending: BTreeSet<_> = plan.changes.iter().map(|change| change.wanted.key()).collect();
    let kinds: BTreeSet<_> = pending.iter().map(|key| key.0).collect();
    let get_class = plan
        .changes
        .iter()
        .filter(|change| change.wanted.kind == Kind::Volume && change.has("class"));
    let get_class: BTreeSet<_> = get_class.map(|change| change.wanted.id()).collect();
    for (change, requests) in plan.changes.iter().zip(&mut prepared) {
        let after = plan.result.get(&change.wanted.key()).unwrap_or(change.wanted);
        let mut awaited = after.references();
        awaited.retain(|(_, kind, name)| pending.contains(&(*kind, (*name).to_owned())));
        let awaits = |kind| awaited.iter().any(|reference| reference.1 == kind);
        let is_new = change.current.is_none();
        for (index, original) in requests.iter_mut().enumerate() {
            let mut request = original.request.clone();
            if let (true, Kind::Volume, Value::Object(body)) =
                (is_new && index == 0, after.kind, &mut request.body)
            {
                // A new remote may have backups of it.
                original.is_unplanned = kinds.contains(&Kind::Remote);
                // Ask for an equivalent volume that the controller can place now.
                if awaits(Kind::Tenant) {
                    body.remove("tenant");
                }
                if awaits(Kind::Class) {
                    body.remove("class");
                    let rules = PLACEMENT
                        .into_iter()
                        .chain(["replicas"])
                        .filter(|field| after.has(field));
                    body.extend(rules.map(|field| (field.to_owned(), after.get(field).clone())));
                }
            }
            let failure = match context.client.send(request.call().dry_run()).await {
                Ok(mut planned) => {
                    planned.consequences.retain(|one| {
                        let follows = |name: &String| {
                            get_class.contains(name) || declares_all_rules(plan, change, name)
                        };
                        one.kind != ConsequenceKind::LeavesVolumesBehind || !one.volumes.iter().all(follows)
                    });
                    // The pool that a class lacks may be in the files.
                    if after.kind == Kind::Class && kinds.contains(&Kind::Pool) {
                        planned.notes.clear();
                    }
                    errors.extend(progress.review(
                        context,
                        allowed,
                        (change.wanted, request.field),
                        &planned,
                    ));
                    continue;
                }
                Err(error) => Failure::from(error),
            };
            // Of the further settings of a new object, only a bandwidth can have a consequence.
            let is_limit = request
                .body
                .get("limits")
                .unwrap_or(&request.body)
                .get("bytes_per_second")
                .is_some();
            original.is_unplanned = !is_new || index == 0 || is_limit;
            // An earlier change can lift these refusals. The plan has checked what it can of them.
            let is_premature = match failure.problem.as_ref().map(|problem| problem.code()) {
                Some("no-placement") => {
                    kinds.contains(&Kind::Pool)
                        || kinds.contains(&Kind::Node)
                        || (!is_new && (awaits(Kind::Class) || awaits(Kind::Tenant)))
                }
                Some("quota") => awaits(Kind::Tenant),
                // The dry run has still checked the caller's role.
                _ if is_new && index > 0 => failure.exit == Exit::NotFound,
                _ if failure.exit == Exit::NotFound => after.kind != Kind::Pool && !awaited.is_empty(),
                _ => {
                    failure.exit == Exit::Conflict
                        && joins_schedule(change, &request)
                        && kinds.contains(&Kind::Remote)
                }
            };
            if !is_premature {
                return Err(locate(
                    failure,
                    change.wanted,
                    request.field,
                    "nothing was changed",
                ));
            }
        }
    }
    refuse_any(&errors).map(|()| prepared)
}

/// Whether the files give the volume `name` its own value for every rule that the `class` changes.
fn declares_all_rules(plan: &Plan<'_>, class: &Change<'_>, name: &str) -> bool {
    let mut changed = PLACEMENT
        .into_iter()
        .chain(["replicas"])
        .filter(|rule| class.has(rule));
    let declared = find(plan.files, Kind::Volume, name);
    declared.is_some_and(|volume| changed.all(|rule| volume.has(rule)))
}

fn joins_schedule(change: &Change<'_>, request: &Request) -> bool {
    request.field == "properties" && change.wanted.property(SCHEDULE_PROPERTY).is_some()
}

fn locate(mut failure: Failure, object: &Object, field: &str, outcome: &str) -> Failure {
    failure.title = object.error(field, &failure.title);
    if failure
        .problem
        .as_ref()
        .is_some_and(|problem| problem.code() == "disk-in-use")
    {
        "choose a blank disk, or erase this one with `storctl pool create --wipe`"
            .clone_into(&mut failure.help);
    }
    failure.help = format!("{}\n{outcome}", failure.help).trim_start().into();
    failure
}

pub(super) async fn run(
    context: &Context,
    plan: &Plan<'_>,
    prepared: &[Vec<Step>],
    allowed: &Allowed,
    progress: &mut Progress,
) -> Result<(), Failure> {
    const OUTCOME: &str = "earlier changes remain; run the command again to continue";
    // A volume and a schedule can name each other, so volumes join their schedules in a second round.
    for is_joining in [false, true] {
        for (position, (change, requests)) in plan.changes.iter().zip(prepared).enumerate() {
            for (
                index,
                Step {
                    request,
                    is_unplanned,
                },
            ) in requests.iter().enumerate()
            {
                if joins_schedule(change, request) != is_joining {
                    continue;
                }
                let sent = async {
                    if *is_unplanned {
                        let planned = context.client.send(request.call().dry_run()).await?;
                        let refusals =
                            progress.review(context, allowed, (change.wanted, request.field), &planned);
                        if !refusals.is_empty() {
                            return Err(Failure::new(Exit::Conflict, "it was not applied")
                                .detail(refusals.join("\n")));
                        }
                    }
                    send(context, change, request, index == 0).await
                };
                sent.await
                    .map_err(|failure| locate(failure, change.wanted, request.field, OUTCOME))?;
                if index + 1 == requests.len() {
                    progress.done.insert(position);
                    if context.out.format == Format::Table {
                        output::print(&match change.current {
                            Some(_) => format!("{} updated\n{}", change.wanted, change.describe_fields()),
                            None => format!("{} created\n", change.wanted),
                        })?;
                    }
                }
            }
        }
    }
    Ok(())
}

async fn send(
    context: &Context,
    change: &Change<'_>,
    request: &Request,
    is_first: bool,
) -> Result<(), Failure> {
    let kind = change.wanted.kind;
    // The plan may be minutes old, and what it took for an increase must not have become a decrease.
    if let Some(current) = change.current.filter(|_| is_first)
        && Values::of(kind, &context.client.send(current.read()).await?) != current.settings
    {
        return Err(Failure::new(
            Exit::Conflict,
            "another client has changed it meanwhile",
        ));
    }
    let response = context.client.send(request.call()).await?;
    if let Some(warning) = at(&response, "warning").as_str() {
        output::note(&format!("warning: {}: {}", change.wanted, printable(warning)));
    }
    let is_created = is_first && change.current.is_none();
    let must_wait = match kind {
        // Also with `--no-wait`, because volumes are placed in it.
        Kind::Pool => is_created,
        Kind::Volume => !context.no_wait && (is_created || request.field == "size"),
        _ => false,
    };
    if !must_wait {
        return Ok(());
    }
    settle(context, change.wanted).await
}

/// Waits for the declared objects that an earlier command left unfinished, so that a repetition hides no failure.
pub(super) async fn settle_existing(
    context: &Context,
    files: &Objects,
    cluster: &Objects,
) -> Result<(), Failure> {
    for (key, object) in files {
        if !context.no_wait && cluster.get(key).is_some_and(|current| current.is_unsettled) {
            let settled = settle(context, object).await;
            settled.map_err(|failure| locate(failure, object, "name", "all settings are applied"))?;
        }
    }
    Ok(())
}

async fn settle(context: &Context, wanted: &Object) -> Result<(), Failure> {
    let mut context = context.clone();
    context.deadline = Instant::now() + context.timeout;
    let (name, operation) = (wanted.text("name"), wanted.to_string());
    if wanted.kind == Kind::Pool {
        let poll = async || Ok(pool::ready(context.client.pool(name, wanted.text("node")).await?));
        return wait::until(&context, &operation, poll).await.map(drop);
    }
    let settled = |found| {
        let resized = |volume| volume::resized(name, wanted.number("size"), Some(volume));
        volume::created(name, found).and_then(resized)
    };
    wait::until_read(&context, &operation, reads::volume(name), settled)
        .await
        .map(drop)
}
