//! `storctl volume set --replicas`: changes the replica count and waits for the replicas.

use stor_api::calls::Call;
use stor_api::objects::Volume;

use crate::commands::replica::replica_progress;
use crate::context::Context;
use crate::error::{Exit, Failure};
use crate::wait::{self, GoalState};

/// Sends `calls`, which change the replica count from the first of `counts` to the second.
pub(super) async fn set(
    context: &Context,
    name: &str,
    counts: (u64, u64),
    calls: Vec<Call<Volume>>,
) -> Result<(), Failure> {
    let client = &context.client;
    let plan = context
        .plan_of(calls.iter().map(|call| call.clone().dry_run()).collect())
        .await?;
    // A script needs `--yes` to remove replicas.
    if counts.0 > counts.1 && !context.dry_run {
        context.confirm_risks(
            &plan,
            &format!("storctl volume set {name} --replicas {}", counts.1),
        )?;
    }
    context.accept(&plan)?;
    context.out.announce(&plan);
    let count = usize::try_from(counts.1).unwrap_or(usize::MAX);
    let shrinks = client.volume(name).await?.replicas.len() > count;
    context.send_planned(&plan, calls).await?;
    if context.no_wait {
        return Ok(());
    }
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
