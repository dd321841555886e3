//! `storctl volume set --replicas`: changes the replica count and waits for the replicas.

use stor_api::calls;
use stor_api::objects::{Plan, ReplicaCountChange, Volume};

use crate::commands::replica::replica_progress;
use crate::context::Context;
use crate::error::{Exit, Failure};
use crate::wait::{self, GoalState};

/// Applies the change. `plan` is that of the whole command.
pub(super) async fn set(
    context: &Context,
    name: &str,
    change: &ReplicaCountChange,
    plan: &Plan,
) -> Result<(), Failure> {
    let client = &context.client;
    let before = client.volume(name).await?;
    let staying = before.replicas.iter().filter(|replica| !replica.leaving).count();
    // A script needs `--yes` to remove replicas.
    if staying > usize::from(change.replicas) && !context.dry_run {
        context.confirm_risks(
            plan,
            &format!("storctl volume set {name} --replicas {}", change.replicas),
        )?;
    }
    context.accept(plan)?;
    context.out.announce(plan);
    let call = calls::set_replica_count(name, change);
    client.send(call.confirmed(context.confirmation(plan))).await?;
    if context.no_wait {
        return Ok(());
    }
    let count = usize::from(change.replicas);
    let shrinks = before.replicas.len() > count;
    let operation = format!("the replicas of volume {name}");
    let done = wait::until(context, &operation, || async {
        poll(client.volume(name).await?, count, shrinks)
    });
    done.await.map(drop)
}

/// Checks whether the volume has `count` replicas. Unless it `shrinks`, all of them must be in sync.
fn poll(volume: Volume, count: usize, shrinks: bool) -> Result<GoalState<Volume>, Failure> {
    let replicas = &volume.replicas;
    if replicas.len() < count {
        let title = format!(
            "a replica of volume {} was removed before the operation completed",
            volume.name
        );
        return Err(Failure::new(Exit::Conflict, title).help("repeat the command"));
    }
    let surplus = replicas.len() > count;
    if let Some(replica) = replicas.iter().find(|replica| replica.leaving) {
        return Ok(GoalState::Pending(
            format!("the replica on {} is pending removal", replica.node),
            None,
        ));
    }
    let awaited = replicas.iter().find(|replica| !replica.in_sync);
    Ok(
        match awaited.filter(|_| surplus || !shrinks).map(replica_progress) {
            Some((status, percent)) => GoalState::Pending(status, percent),
            None if surplus => GoalState::Pending("removing the old replica".to_owned(), None),
            None => GoalState::Done(volume),
        },
    )
}
