//! The `storctl controller` commands.

use clap::Subcommand;
use stor_api::calls;
use stor_api::objects::{Controller, ControllerRole, MemberRole};

use crate::commands::{completion, join_token};
use crate::context::Context;
use crate::error::Failure;
use crate::output::Done;
use crate::output::table::{Cell, Table, Tone};
use crate::parse;
use crate::wait::{self, GoalState};

mod add;
mod backup;
mod fsck;
mod restore;
mod rotate_ca;
mod subprocess;

/// Subcommands of `storctl controller`.
#[derive(Debug, Subcommand)]
pub(crate) enum ControllerVerb {
    /// List controllers
    List,
    /// Create a controller on this machine and add it to the cluster
    Add(add::AddArgs),
    /// Remove a controller from the cluster
    Remove {
        /// Controller name
        #[arg(add = completion::controllers(), value_parser = parse::existing)]
        name: String,
    },
    /// Transfer leadership to another controller
    TransferLeader {
        /// Name of the new leader
        #[arg(add = completion::controllers(), value_parser = parse::existing)]
        name: String,
    },
    /// Compare the catalogue with the state of the nodes, and suggest a fix for each difference
    Fsck,
    /// Replace the cluster CA and reissue all certificates, without downtime
    RotateAuthority(rotate_ca::RotateArgs),
    /// Create a single-use join token for a new controller
    Token {
        /// Name of the new controller
        #[arg(value_parser = parse::controller_name)]
        name: String,
    },
    /// Back up the catalogue (cluster metadata only, not volume data)
    Backup {
        /// Backup file; an existing file is replaced
        #[arg(value_hint = clap::ValueHint::FilePath)]
        file: std::path::PathBuf,
        /// Back up the local catalogue of the first controller that responds, without a quorum; use this if
        /// the other controllers are down
        #[arg(long)]
        local: bool,
    },
    /// Restore a backup as a new single-controller cluster on this machine, after all controllers are lost
    Restore(restore::RestoreArgs),
    /// After a restore, let tokens, logins and initiators work without waiting for the storage nodes
    ResumeAccess,
}

/// Runs a `storctl controller` subcommand.
pub(crate) async fn run(context: &Context, verb: ControllerVerb) -> Result<(), Failure> {
    let client = &context.client;
    match verb {
        ControllerVerb::List => context
            .out
            .list(client.controllers().await?, "no controllers found", table),
        ControllerVerb::Add(args) => add::add(context, args).await,
        ControllerVerb::Backup { file, local } => backup::backup(context, &file, local).await,
        ControllerVerb::Restore(args) => restore::restore(context, args).await,
        ControllerVerb::ResumeAccess => {
            context.send(calls::resume_access()).await?;
            context.out.done(
                &Done::new("cluster", "access", "resumed"),
                "access resumed; check `storctl token list`, because what was revoked since the backup stays valid \
                 until a node that knows of it reports",
            )
        }
        ControllerVerb::Fsck => fsck::run(context).await,
        ControllerVerb::RotateAuthority(args) => rotate_ca::rotate(context, &args).await,
        ControllerVerb::Token { name } => join_token::create(context, MemberRole::Controller, name).await,
        ControllerVerb::Remove { name } => {
            let request = context.prepare(calls::remove_controller(&name)).await?;
            if context.asks() {
                context.confirm(
                    &removal_prompt(&name, &client.controllers().await?),
                    &format!("storctl controller remove {name}"),
                )?;
            }
            request.send().await?;
            context.out.done(
                &Done::new("controller", &name, "removed"),
                &format!(
                    "controller {name} removed; you can stop its process. The certificate and the CA key \
                     in its directory remain valid until the CA is rotated: destroy them, or run `storctl \
                     controller rotate-authority`"
                ),
            )
        }
        ControllerVerb::TransferLeader { name } => {
            context.send(calls::transfer_leader(&name)).await?;
            if !context.no_wait {
                wait::until(context, &format!("leadership transfer to {name}"), || async {
                    let all = client.controllers().await?;
                    let leader = all.iter().find(|c| c.role == ControllerRole::Leader);
                    if leader.is_some_and(|c| c.name == name) {
                        return Ok(GoalState::Done(()));
                    }
                    let current = leader.map_or("not elected yet", |c| c.name.as_str());
                    Ok(GoalState::Pending(format!("the leader is {current}"), None))
                })
                .await?;
            }
            context.out.done(
                &Done::new("controller", &name, "leads"),
                &format!("controller {name} is now the leader"),
            )
        }
    }
}

/// Builds the confirmation prompt for removing a controller.
fn removal_prompt(name: &str, all: &[Controller]) -> String {
    let remaining = all
        .iter()
        .filter(|c| c.name != name && c.role != ControllerRole::Learner)
        .count();
    let mut text = format!(
        "Controller {name} will be permanently removed from the cluster, leaving {remaining} voting members. It \
         cannot rejoin; use `storctl controller add` to create a new one."
    );
    if remaining < 3 {
        text.push_str(
            " With fewer than three controllers, the cluster cannot tolerate a controller failure.",
        );
    }
    text
}

fn table(controllers: &[Controller]) -> Table {
    table! { controller in controllers;
        let tone = if controller.online { Tone::Good } else { Tone::Bad };
        "NAME" left => controller.name.clone(),
        "ROLE" left => stor_api::objects::word(&controller.role),
        "STATE" left => Cell::new(controller.state_name(), tone),
        "LAG" right => controller.lag.map_or_else(|| "-".to_owned(), |lag| lag.to_string()),
        "API" left => controller.api_address.clone(),
        "PEER" left => controller.peer_address.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn controller(name: &str, id: u64, role: ControllerRole, online: bool, lag: Option<u64>) -> Controller {
        Controller {
            name: name.into(),
            id,
            api_address: format!("https://127.0.0.1:337{id}"),
            peer_address: format!("https://127.0.0.1:340{id}"),
            role,
            online,
            refusal: None,
            lag,
        }
    }

    #[test]
    fn removal_prompt_states_the_number_of_remaining_voters() {
        let all: Vec<Controller> = (1..=4)
            .map(|id| controller(&format!("c{id}"), id, ControllerRole::Follower, true, None))
            .collect();
        let four = removal_prompt("c1", &all);
        assert!(
            four.contains("leaving 3") && !four.contains("fewer than three"),
            "{four}"
        );
        let three = removal_prompt("c1", &all[..3]);
        assert!(
            three.contains("leaving 2") && three.contains("cannot tolerate a controller failure"),
            "{three}"
        );
    }

    #[test]
    fn list_output() {
        let text = table(&[
            controller("c1", 1, ControllerRole::Leader, true, None),
            controller("c2", 2, ControllerRole::Follower, true, Some(0)),
            controller("c3", 3, ControllerRole::Learner, false, Some(120)),
        ])
        .render(None);
        insta::assert_snapshot!(anstream::adapter::strip_str(&text).to_string());
    }
}
