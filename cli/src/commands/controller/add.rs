//! `storctl controller add`: creates a controller on this machine and adds it to the cluster by running
//! `stor-controller join`.

use std::ffi::OsStr;
use std::net::IpAddr;
use std::path::Path;

use serde::{Deserialize, Serialize};
use stor_api::calls;
use stor_api::objects::{Controller, ControllerRole, JoinTokenSpec, MemberRole};

use super::subprocess::{self, LocalController};
use crate::context::Context;
use crate::error::{Exit, Failure};
use crate::wait::{self, GoalState};
use crate::{duration, parse};

/// Arguments of `controller add`.
#[derive(Debug, clap::Args)]
pub(crate) struct AddArgs {
    /// Name of the new controller
    #[arg(value_parser = parse::controller_name)]
    name: String,
    #[command(flatten)]
    local: LocalController,
}

#[derive(Debug, Serialize)]
struct Added<'a> {
    kind: &'static str,
    name: &'a str,
    dir: &'a Path,
    result: &'static str,
}

pub(super) async fn add(context: &Context, args: AddArgs) -> Result<(), Failure> {
    let AddArgs { name, local } = args;
    let mut all = context.client.controllers().await?;
    if let Some(index) = all.iter().position(|controller| controller.name == name) {
        let existing = all.remove(index);
        if interrupted_join_id(&local.dir, &name) != Some(existing.id) {
            return Err(
                Failure::new(Exit::Conflict, format!("controller {name} already exists")).help(format!(
                    "choose another name; if its host is lost, remove the controller first: storctl \
                     controller remove {name}"
                )),
            );
        }
    }
    check_reachable(&local, &all)?;
    check_quorum(&name, &all)?;
    let names: Vec<&str> = all.iter().map(|controller| controller.name.as_str()).collect();
    context.preview_steps(vec![
        format!(
            "create controller {name} on this machine, in {}",
            local.dir.display()
        ),
        format!(
            "add it to the cluster, which has the controllers {}",
            names.join(", ")
        ),
    ])?;
    let seeds = all.iter().filter(|controller| controller.online);
    let seeds = seeds.flat_map(|controller| ["--seed", &controller.peer_address]);
    let arguments: Vec<&OsStr> = ["join"].into_iter().chain(seeds).map(OsStr::new).collect();
    let spec = JoinTokenSpec {
        role: MemberRole::Controller,
        name: name.clone(),
    };
    let token = context.send(calls::create_join_token(&spec)).await?;
    let joining = subprocess::run(
        &local,
        &name,
        &arguments,
        Some(&token.token),
        "cannot add the controller",
    );
    let remaining = context
        .deadline
        .saturating_duration_since(std::time::Instant::now());
    tokio::time::timeout(remaining, joining).await.map_err(|_| {
        let waited = duration::seconds(context.timeout);
        Failure::new(
            Exit::TimedOut,
            format!("timed out after {waited} waiting for controller {name} to join"),
        )
        .help("run the same command again to resume; use --timeout to wait longer")
    })??;
    let consequence = if keeps_quorum_with_new_voter(&all) {
        // The request may reach a follower that has not applied the membership change yet.
        wait::until(context, &format!("controller {name}"), || async {
            let all = context.client.controllers().await?;
            let found = all.iter().find(|controller| controller.name == name);
            Ok(match found {
                Some(controller) if controller.role != ControllerRole::Learner => GoalState::Done(()),
                _ => GoalState::Pending("not a voting member yet".to_owned(), None),
            })
        })
        .await?;
        "it counts as offline"
    } else {
        "the cluster cannot accept changes, because the other controller alone has no quorum"
    };
    let added = Added {
        kind: "controller",
        name: &name,
        dir: &local.dir,
        result: "added",
    };
    context.out.object(&added, |_| {
        format!(
            "controller {name} added as a voting member; until you start it, {consequence}\nstart it:  \
             stor-controller run --dir {}\nthen add its address to the satellites (--controller) and to \
             storctl (STOR_URL)\n",
            local.dir.display()
        )
    })
}

/// The fields of a controller's `controller.json` that identify an interrupted join.
#[derive(Debug, Deserialize)]
struct JoinState {
    complete: bool,
    id: u64,
    name: String,
}

/// Returns the id of controller `name` if `dir` holds an interrupted join of it. An unreadable file means
/// that there is no join to resume.
fn interrupted_join_id(dir: &Path, name: &str) -> Option<u64> {
    let text = std::fs::read(dir.join("controller.json")).ok()?;
    let state: JoinState = serde_json::from_slice(&text).ok()?;
    (!state.complete && state.name == name).then_some(state.id)
}

/// Rejects a loopback peer address if other controllers are not on loopback. The default address suits only a
/// single-machine cluster; elsewhere the new controller would be unreachable and its join would never
/// complete.
fn check_reachable(local: &LocalController, all: &[Controller]) -> Result<(), Failure> {
    let address = local.peer_address.as_ref().or(local.peer_listen.as_ref());
    let is_local = address.is_none_or(|address| is_loopback(address));
    let Some(other) = all
        .iter()
        .find(|controller| !is_loopback(&controller.peer_address))
    else {
        return Ok(());
    };
    if !is_local {
        return Ok(());
    }
    Err(Failure::new(
        Exit::Usage,
        "the new controller would be unreachable from the other controllers",
    )
    .detail(format!(
        "it would listen only on loopback, but controller {} has the address {}",
        other.name, other.peer_address
    ))
    .help("specify addresses that they can reach: --peer-listen ADDRESS:3369 --api-listen ADDRESS:3370"))
}

/// Whether the online voters keep a quorum after one more voter is added that is not running yet.
fn keeps_quorum_with_new_voter(all: &[Controller]) -> bool {
    let voters = || {
        all.iter()
            .filter(|controller| controller.role != ControllerRole::Learner)
    };
    voters().filter(|controller| controller.online).count() * 2 > voters().count() + 1
}

/// Rejects the addition if offline voters would cost the cluster its quorum. The new controller becomes a
/// voter before it runs, and without a quorum the lost controllers could not be removed.
fn check_quorum(name: &str, all: &[Controller]) -> Result<(), Failure> {
    let offline: Vec<&str> = all
        .iter()
        .filter(|controller| controller.role != ControllerRole::Learner && !controller.online)
        .map(|controller| controller.name.as_str())
        .collect();
    if offline.is_empty() || keeps_quorum_with_new_voter(all) {
        return Ok(());
    }
    let offline = offline.join(", ");
    Err(Failure::new(
        Exit::Conflict,
        format!(
            "cannot add controller {name}: the cluster would have no quorum until the new controller runs"
        ),
    )
    .detail(format!("Offline controllers: {offline}."))
    .help(
        "bring them online, or first remove those that are permanently lost: storctl controller remove NAME",
    ))
}

fn is_loopback(address: &str) -> bool {
    let address = address.split_once("://").map_or(address, |(_, rest)| rest);
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let host = host.trim_start_matches('[').trim_end_matches(']');
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn add_is_rejected_if_it_would_lose_quorum() {
        let cluster = |online: u64, offline: u64| -> Vec<Controller> {
            let controller = |id: u64| Controller {
                name: format!("c{id}"),
                id,
                api_address: String::new(),
                peer_address: String::new(),
                role: ControllerRole::Follower,
                online: id <= online,
                refusal: None,
                lag: None,
            };
            (1..=online + offline).map(controller).collect()
        };
        for (online, offline) in [(1, 0), (2, 0), (3, 0), (3, 1), (5, 2)] {
            assert!(
                check_quorum("c9", &cluster(online, offline)).is_ok(),
                "{online} {offline}"
            );
        }
        for (online, offline) in [(2, 1), (3, 2)] {
            let failure = check_quorum("c9", &cluster(online, offline)).unwrap_err();
            assert!(failure.help.contains("controller remove"), "{failure:?}");
        }
    }

    #[test]
    fn only_an_interrupted_join_of_the_same_controller_is_resumed() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(interrupted_join_id(dir.path(), "c4"), None);
        for (text, found) in [
            (r#"{"format":1,"complete":false,"id":7,"name":"c4"}"#, Some(7)),
            (r#"{"format":1,"complete":false,"id":7,"name":"c5"}"#, None),
            (r#"{"format":1,"complete":true,"id":7,"name":"c4"}"#, None),
            ("{", None),
        ] {
            std::fs::write(dir.path().join("controller.json"), text).unwrap();
            assert_eq!(interrupted_join_id(dir.path(), "c4"), found, "{text}");
        }
    }

    #[test]
    fn loopback_addresses_are_recognised() {
        for address in [
            "127.0.0.1:3369",
            "https://127.0.0.5:1",
            "localhost:3369",
            "[::1]:3369",
        ] {
            assert!(is_loopback(address), "{address}");
        }
        for address in [
            "172.20.0.11:3369",
            "https://c1.example:3369",
            "[fd00::1]:3369",
            "0.0.0.0:1",
        ] {
            assert!(!is_loopback(address), "{address}");
        }
    }
}
