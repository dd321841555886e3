//! The `storctl target` commands.

mod args;
mod render;

pub(crate) use args::TargetVerb;
use stor_api::calls::{self};
use stor_api::objects::{Target, TargetProtocol, TargetState};
use stor_api::reads;

use crate::change::Change;
use crate::context::Context;
use crate::error::{Exit, Failure};
use crate::existing::found;
use crate::output::{Done, note};
use crate::wait::{self, GoalState};

/// Runs a `storctl target` subcommand.
pub(crate) async fn run(context: &Context, verb: TargetVerb) -> Result<(), Failure> {
    match verb {
        TargetVerb::Create(args) => create(context, args).await,
        TargetVerb::List => context.out.list(
            context.client.targets().await?,
            "no targets found; see `storctl target create --help`",
            render::table,
        ),
        TargetVerb::Describe { name, show_secrets } => {
            let target = context.client.target(&name).await?;
            let secrets = if show_secrets {
                Some(context.client.target_secrets(&name).await?.secrets)
            } else {
                None
            };
            context
                .out
                .object(&render::Described { target, secrets }, render::describe)
        }
        TargetVerb::Set(args) => set(context, args).await,
        TargetVerb::Move { name, to } => move_to(context, &name, to).await,
        TargetVerb::Delete { names, force } => {
            context
                .for_each(&names, async |context, name| delete(context, name, force).await)
                .await
        }
    }
}

async fn create(context: &Context, args: args::CreateArgs) -> Result<(), Failure> {
    let (if_exists, spec) = (args.if_exists, args.into_request()?);
    let (name, call) = (&spec.name, calls::create_target(&spec));
    let lookup = context.client.target(name).await;
    let existing = if_exists.check_lookup(&format!("target {name}"), lookup, |one| Some(&one.created))?;
    let request = context.prepare(call).await?;
    let target = send_and_wait(context, request, "creation").await?;
    context.out.created(existing, &target, render::summary)?;
    if target.protocol == TargetProtocol::Iscsi && target.sector_size != 512 {
        context
            .out
            .remark("some initiators, such as ESXi, need a volume that was created with --sector-size 512");
    }
    context.out.remark(&format!(
        "to connect, see `storctl target describe {name} --show-secrets`"
    ));
    Ok(())
}

async fn set(context: &Context, args: args::SetArgs) -> Result<(), Failure> {
    let (name, change) = args.into_request()?;
    let call = calls::change_target(&name, &change);
    let request = context.prepare(call).await?;
    // The API accepts an absent initiator, so that a retry is safe. A misspelt one must not pass silently.
    let before = context.client.target(&name).await?.initiators;
    let target = send_and_wait(context, request, "change").await?;
    let removed = before.iter().filter(|one| !target.initiators.contains(one));
    if removed.count() < change.disallow.len() {
        let admitted = target.initiators.join(", ");
        note(&format!(
            "warning: a name given with --disallow was not listed; the target admits {admitted}"
        ));
    }
    let was_listed = |name: &String| before.iter().any(|one| one.eq_ignore_ascii_case(name.trim()));
    if !change.rotate.is_empty() || change.secret.is_some() && change.allow.iter().any(was_listed) {
        let steps = if target.protocol == TargetProtocol::Iscsi {
            "stop using the disk, log out, and log in with the new secret"
        } else {
            "write the new secret to /sys/class/nvme/nvmeN/dhchap_secret"
        };
        note(&format!(
            "warning: a connected initiator keeps its old secret, and loses the disk in the next move or \
             failover; on each one, {steps} (`storctl target describe {name} --show-secrets`)"
        ));
    }
    context.out.object(&target, render::summary)
}

async fn move_to(context: &Context, name: &str, to: Option<String>) -> Result<(), Failure> {
    let before = context.client.target(name).await?;
    let Some(to) = to.as_ref().or(before.standby.first()) else {
        return Err(
            Failure::new(Exit::Conflict, format!("no other node can serve target {name}"))
                .detail(before.reason)
                .help(format!(
                    "fix the cause, or list other nodes: storctl target set {name} --node NODE"
                )),
        );
    };
    let call = calls::move_target(name, to);
    let request = context.prepare(call).await?;
    let target = send_and_wait(context, request, "move").await?;
    if !context.no_wait && target.gateway.as_ref() != Some(to) {
        return Err(failure(
            context,
            name,
            format!("node {to} did not take over target {name}"),
        )
        .await);
    }
    context.out.object(&target, render::summary)
}

/// Waits until one of the target's nodes serves it.
async fn send_and_wait(
    context: &Context,
    request: Change<'_, Target>,
    operation: &str,
) -> Result<Target, Failure> {
    let target = request.send().await?;
    if context.no_wait {
        return Ok(target);
    }
    let name = &target.name;
    let operation = format!("{operation} of target {name}");
    wait::until(context, &operation, || async {
        let Some(now) = found(context.client.target(name).await)? else {
            return Err(failure(context, name, format!("the {operation} failed")).await);
        };
        let is_listed =
            now.nodes.is_empty() || now.gateway.as_ref().is_some_and(|node| now.nodes.contains(node));
        Ok(match now.state {
            TargetState::Serving if is_listed => GoalState::Done(now),
            _ => pending(&now),
        })
    })
    .await
}

fn pending<T>(target: &Target) -> GoalState<T> {
    GoalState::pending(&target.reason, target.state.word())
}

/// An error with the target's last events, which outlive it.
async fn failure(context: &Context, name: &str, title: String) -> Failure {
    let events = reads::recent_events(Some(&format!("target/{name}")), 2);
    let events = context.client.send(events).await;
    let messages: Vec<_> = events
        .into_iter()
        .flat_map(|page| page.items)
        .rev()
        .map(|event| event.message)
        .collect();
    Failure::failed(title)
        .detail(messages.join("\n"))
        .help("fix the cause, and repeat the command")
}

async fn delete(context: &Context, name: &str, force: bool) -> Result<(), Failure> {
    let request = context.prepare(calls::delete_target(name, force)).await?;
    let flag = if force { " --force" } else { "" };
    request
        .confirm(&format!("storctl target delete {name}{flag}"))
        .await?;
    request.send().await?;
    if context.no_wait {
        return context.out.done(
            &Done::new("target", name, "deleting"),
            &format!("target {name} is being deleted"),
        );
    }
    wait::until(context, &format!("deletion of target {name}"), || async {
        let target = found(context.client.target(name).await)?;
        Ok(target.as_ref().map_or(GoalState::Done(()), pending))
    })
    .await?;
    context.out.report("target", name, "deleted")
}
