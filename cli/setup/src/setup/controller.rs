//! Setup of this machine's controller, through `stor-controller init` and `stor-controller join`.

use std::path::PathBuf;
use std::time::Instant;

use stor_api::calls;
use stor_api::objects::{Controller, ControllerRole, JoinTokenSpec, MemberRole};
use stor_host::atomic_file::OWNER_ONLY;
use stor_input::address;

use super::host::{self, CONTROLLER_DIR, Host};
use super::machine::Machine;
use super::retry;
use super::state::State;
use super::units::{self, Runtime};
use crate::context::Context;
use crate::error::{Exit, Failure};
use crate::wait::GoalState;

/// Holds the single-use token until the controller has joined.
const TOKEN_FILE: &str = "/etc/stor/controller.token";

/// The peer addresses of controllers, each as `HOST:PORT`.
pub(super) fn peer_addresses(controllers: &[Controller]) -> Vec<String> {
    let addresses = controllers.iter().map(|one| address::peer(&one.peer_address));
    addresses.flatten().collect()
}

/// Checks the controller's files and ports against `machine`. Changes nothing.
pub(super) fn check(host: &Host, state: &State, machine: &Machine) -> Result<(), Failure> {
    let (peer, api) = (machine.socket(host.peer_port), machine.socket(host.api_port()));
    let config = &state.controller_config;
    let dir = host.path(CONTROLLER_DIR);
    let has_dir = config.text("dir").is_none_or(|found| dir == *found);
    config.require("dir", has_dir, CONTROLLER_DIR)?;
    if !state.controller_is_complete() {
        config.require_text("name", &machine.controller_name)?;
        config.require_listen("api_listen", api)?;
    }
    if !state.controller_is_complete() || machine.address_is_explicit {
        config.require_listen("peer_listen", peer)?;
    }
    let Some(stored) = &state.controller else {
        machine.require_free(host.peer_port)?;
        return machine.require_free(host.api_port());
    };
    // A new configuration file would move the controller to other addresses.
    let would_move = !config.exists() && (stored.peer_listen, stored.api_listen) != (peer, api);
    if stored.name != machine.controller_name || would_move {
        return Err(Failure::new(
            Exit::Conflict,
            format!("this machine already has the controller {}", stored.name),
        )
        .detail(format!(
            "It was set up for {} and {}.",
            stored.peer_listen, stored.api_listen
        ))
        .help(format!(
            "omit --name and --address; for other ports, write {} yourself",
            config.path.display()
        )));
    }
    Ok(())
}

/// Checks that the controller's name is free or its own, and that it was not removed.
pub(super) fn check_membership(
    state: &State,
    machine: &Machine,
    members: &[Controller],
) -> Result<(), Failure> {
    let name = &machine.controller_name;
    let own_id = state.controller.as_ref().map(|stored| stored.id);
    match members.iter().find(|member| member.name == *name) {
        Some(member) if Some(member.id) != own_id => Err(Failure::new(
            Exit::Conflict,
            format!(
                "the cluster already has a controller {name}, at {}",
                member.peer_address
            ),
        )
        .help(format!(
            "give this machine another name with --name; if it replaces that machine, first run `storctl \
             controller remove {name}` on a controller"
        ))),
        None if state.controller_is_complete() => Err(Failure::new(
            Exit::Conflict,
            format!("controller {name} was removed from the cluster"),
        )
        .help(format!(
            "run `systemctl stop stor-controller`, delete {CONTROLLER_DIR}, and repeat the command"
        ))),
        _ => Ok(()),
    }
}

/// Writes the configuration file and creates the user, unless they exist.
pub(super) async fn configure(host: &Host, state: &State, machine: &Machine) -> Result<(), Failure> {
    if machine.runtime == Runtime::Systemd {
        units::create_user(host).await?;
    }
    let settings = [
        ("name", machine.controller_name.clone()),
        ("dir", host.path(CONTROLLER_DIR).display().to_string()),
        ("peer_listen", machine.socket(host.peer_port).to_string()),
        ("api_listen", machine.socket(host.api_port()).to_string()),
    ];
    (state.controller_config).create(host, &settings.map(|(key, value)| (key, value.into())))
}

/// Creates a cluster, or completes an interrupted attempt.
pub(super) async fn create_cluster(host: &Host, context: &Context, state: &State) -> Result<(), Failure> {
    if host.step("create a cluster with this machine as its first controller") {
        run(host, context, state, "init", &[]).await?;
    }
    Ok(())
}

/// Joins the controllers at `seeds` with a new token.
pub(super) async fn join(
    host: &Host,
    context: &Context,
    state: &State,
    machine: &Machine,
    seeds: &[String],
) -> Result<(), Failure> {
    if !host.step(format!(
        "add controller {} to the cluster",
        machine.controller_name
    )) {
        return Ok(());
    }
    let spec = JoinTokenSpec {
        role: MemberRole::Controller,
        name: machine.controller_name.clone(),
    };
    let created = retry::call(context, async || {
        context.client.send(calls::create_join_token(&spec)).await
    });
    match created.await {
        Ok(token) => host::write(&host.path(TOKEN_FILE), &format!("{}\n", token.token), OWNER_ONLY)?,
        // An interrupted join may have made it a voter, for which the role `join` gets no new token.
        Err(refusal) if refusal.exit == Exit::Unauthorized && host.path(TOKEN_FILE).exists() => {}
        Err(failure) => return Err(failure),
    }
    resume_join(host, context, state, seeds).await
}

/// Joins the controllers at `seeds` with the stored token. It makes no API call, so it needs no quorum.
pub(super) async fn resume_join(
    host: &Host,
    context: &Context,
    state: &State,
    seeds: &[String],
) -> Result<(), Failure> {
    let arguments = [
        format!("--seed={}", seeds.join(",")),
        format!("--join-token-file={}", host.path(TOKEN_FILE).display()),
    ];
    run(host, context, state, "join", &arguments).await
}

async fn run(
    host: &Host,
    context: &Context,
    state: &State,
    verb: &str,
    arguments: &[String],
) -> Result<(), Failure> {
    let sibling = std::env::current_exe().map(|own| own.with_file_name("stor-controller"));
    let program = sibling.ok().filter(|path| path.exists());
    let mut command =
        tokio::process::Command::new(program.unwrap_or_else(|| PathBuf::from("stor-controller")));
    command.arg(verb).args(arguments);
    command.arg("--config").arg(&state.controller_config.path);
    command.arg("--dir").arg(host.path(CONTROLLER_DIR));
    let remaining = context.deadline.saturating_duration_since(Instant::now());
    let result = host::run(command, &format!("stor-controller {verb}"), remaining).await;
    result.map(drop).map_err(|failure| {
        let cause = match failure.exit {
            Exit::TimedOut if verb == "join" => "check that TCP port 3369 is open in both directions; `storctl node check --local` tests firewalld",
            _ => "remove the cause",
        };
        failure.help(format!(
            "{cause}, then repeat the command, which continues where it stopped"
        ))
    })
}

/// Starts the controller and the nightly catalogue backup.
pub(super) async fn start(host: &Host, runtime: Runtime) -> Result<(), Failure> {
    runtime.enable(host, units::CONTROLLER, "start").await?;
    if !host.dry_run {
        host::remove(&host.path(TOKEN_FILE))?;
    }
    runtime.enable(host, units::BACKUP_TIMER, "start").await
}

/// Waits until the controller is an online voter. Returns all controllers.
pub(super) async fn wait_until_online(context: &Context, name: &str) -> Result<Vec<Controller>, Failure> {
    retry::until(
        context,
        &format!("controller {name}"),
        "stor-controller",
        async || {
            let all = context.client.controllers().await?;
            let is_online =
                |one: &Controller| one.name == name && one.online && one.role != ControllerRole::Learner;
            Ok(if all.iter().any(is_online) {
                GoalState::Done(all)
            } else {
                GoalState::Pending("not online yet".to_owned(), None)
            })
        },
    )
    .await
}
