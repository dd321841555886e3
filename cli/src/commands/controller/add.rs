//! `storctl controller add`: makes a controller on this machine and has the cluster take it in, with
//! `stor-controller join`.

use std::ffi::OsStr;
use std::net::IpAddr;
use std::path::Path;

use serde::{Deserialize, Serialize};
use stor_api::objects::{Controller, ControllerRole, JoinTokenSpec, MemberRole, Plan};

use super::subprocess::{self, Here};
use crate::context::Context;
use crate::duration;
use crate::error::{Exit, Failure};
use crate::parse;
use crate::wait::{self, Look};

/// Of `controller add`.
#[derive(Debug, clap::Args)]
pub(crate) struct AddArgs {
    /// Its name
    #[arg(value_parser = parse::controller_name)]
    name: String,
    #[command(flatten)]
    here: Here,
}

#[derive(Debug, Serialize)]
struct Added<'a> {
    kind: &'static str,
    name: &'a str,
    dir: &'a Path,
    result: &'static str,
}

pub(super) async fn add(context: &Context, args: AddArgs) -> Result<(), Failure> {
    let AddArgs { name, here } = args;
    let mut all = context.client.controllers().await?;
    if let Some(at) = all.iter().position(|controller| controller.name == name) {
        let known = all.remove(at);
        if unfinished(&here.dir, &name) != Some(known.id) {
            return Err(
                Failure::new(Exit::Conflict, format!("there is a controller {name}")).help(format!(
                    "give another name; if its host is lost, take it out first: storctl controller remove {name}"
                )),
            );
        }
    }
    refuse_unreachable(&here, &all)?;
    refuse_standstill(&name, &all)?;
    if context.dry_run {
        let names: Vec<&str> = all.iter().map(|controller| controller.name.as_str()).collect();
        return context.out.plan(&Plan {
            steps: vec![
                format!(
                    "make controller {name} on this machine, in {}",
                    here.dir.display()
                ),
                format!("have the cluster take it in, beside {}", names.join(", ")),
            ],
            placement: Vec::new(),
        });
    }
    let seeds = all.iter().filter(|controller| controller.online);
    let seeds = seeds.flat_map(|controller| ["--seed", &controller.peer_address]);
    let words: Vec<&OsStr> = ["join"].into_iter().chain(seeds).map(OsStr::new).collect();
    let spec = JoinTokenSpec {
        role: MemberRole::Controller,
        name: name.clone(),
    };
    let token = context.client.create_join_token(&spec).await?;
    let joining = subprocess::run(
        &here,
        &name,
        &words,
        Some(&token.token),
        "no controller was added",
    );
    let left = context
        .deadline
        .saturating_duration_since(std::time::Instant::now());
    tokio::time::timeout(left, joining).await.map_err(|_| {
        let waited = duration::seconds(context.timeout);
        Failure::new(
            Exit::TimedOut,
            format!("controller {name} was not taken in after {waited}"),
        )
        .help("say the same again: it goes on where it was; --timeout waits longer")
    })??;
    let until_it_runs = if can_spare_one(&all) {
        // What was asked may be a follower that has not heard of it yet.
        wait::until(context, &format!("controller {name}"), || async {
            let all = context.client.controllers().await?;
            let found = all.iter().find(|controller| controller.name == name);
            Ok(match found {
                Some(controller) if controller.role != ControllerRole::Learner => Look::Done(()),
                _ => Look::Pending("has no vote yet".to_owned(), None),
            })
        })
        .await?;
        "it counts as one that is away"
    } else {
        "nothing can be changed, for the other one alone is no majority"
    };
    let added = Added {
        kind: "controller",
        name: &name,
        dir: &here.dir,
        result: "added",
    };
    context.out.object(&added, |_| {
        format!(
            "controller {name} is a member and has a vote; until it runs, {until_it_runs}\n\
             start it:  stor-controller run --dir {}\n\
             then give its address to satellites (--controller) and to storctl (STOR_URL)\n",
            here.dir.display()
        )
    })
}

/// What counts here of a controller's `controller.json`.
#[derive(Debug, Deserialize)]
struct Begun {
    complete: bool,
    id: u64,
    name: String,
}

/// The id of the controller `name` whose joining was begun in `dir` and cut off. A file that can't be read is none to go on with.
fn unfinished(dir: &Path, name: &str) -> Option<u64> {
    let text = std::fs::read(dir.join("controller.json")).ok()?;
    let begun: Begun = serde_json::from_slice(&text).ok()?;
    (!begun.complete && begun.name == name).then_some(begun.id)
}

/// The default is for a cluster on one machine. Elsewhere nobody would reach the new one, and it would wait in vain.
fn refuse_unreachable(here: &Here, all: &[Controller]) -> Result<(), Failure> {
    let address = here.peer_address.as_ref().or(here.peer_listen.as_ref());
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
    Err(
        Failure::new(Exit::Usage, "the other controllers would not reach this one")
            .why(format!(
                "it would listen on loopback only, and {} is {}",
                other.name, other.peer_address
            ))
            .help("say where they reach this machine: --peer-listen ADDRESS:3369 --api-listen ADDRESS:3370"),
    )
}

/// Whether those that answer decide also while there is one more that does not.
fn can_spare_one(all: &[Controller]) -> bool {
    let voters = || all.iter().filter(|one| one.role != ControllerRole::Learner);
    voters().filter(|one| one.online).count() * 2 > voters().count() + 1
}

/// It has a vote before it runs. Nobody could take out who is lost then.
fn refuse_standstill(name: &str, all: &[Controller]) -> Result<(), Failure> {
    let away: Vec<&str> = all
        .iter()
        .filter(|one| one.role != ControllerRole::Learner && !one.online)
        .map(|one| one.name.as_str())
        .collect();
    if away.is_empty() || can_spare_one(all) {
        return Ok(());
    }
    let away = away.join(", ");
    Err(Failure::new(
        Exit::Conflict,
        format!("until controller {name} runs, there would be no majority, and nothing could be changed"),
    )
    .why(format!("These are away: {away}."))
    .help("take out first who is lost for good (storctl controller remove NAME), or bring them back"))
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
    fn another_one_is_refused_while_it_would_stop_the_others() {
        let cluster = |online: u64, away: u64| -> Vec<Controller> {
            let one = |id: u64| Controller {
                name: format!("c{id}"),
                id,
                api_address: String::new(),
                peer_address: String::new(),
                role: ControllerRole::Follower,
                online: id <= online,
                lag: None,
            };
            (1..=online + away).map(one).collect()
        };
        for (online, away) in [(1, 0), (2, 0), (3, 0), (3, 1), (5, 2)] {
            assert!(
                refuse_standstill("c9", &cluster(online, away)).is_ok(),
                "{online} {away}"
            );
        }
        for (online, away) in [(2, 1), (3, 2)] {
            let refused = refuse_standstill("c9", &cluster(online, away)).unwrap_err();
            assert!(refused.help.contains("controller remove"), "{refused:?}");
        }
    }

    #[test]
    fn only_what_was_cut_off_here_is_gone_on_with() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(unfinished(dir.path(), "c4"), None);
        for (text, found) in [
            (r#"{"format":1,"complete":false,"id":7,"name":"c4"}"#, Some(7)),
            (r#"{"format":1,"complete":false,"id":7,"name":"c5"}"#, None),
            (r#"{"format":1,"complete":true,"id":7,"name":"c4"}"#, None),
            ("{", None),
        ] {
            std::fs::write(dir.path().join("controller.json"), text).unwrap();
            assert_eq!(unfinished(dir.path(), "c4"), found, "{text}");
        }
    }

    #[test]
    fn addresses_of_this_machine_alone() {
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
